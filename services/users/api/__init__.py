"""The HTTP endpoints of the user service, and their bodies (`bodies.py`). Begin with `accounts.py`."""
