"""The user service's HTTP endpoints and their bodies (`bodies.py`). Start with `accounts.py`."""
