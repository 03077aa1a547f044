"""The user service: `accounts/`, `authentication/`, `erasure/` and store credit (`credit.py`), exposed by `api/`.

Start with `records.py`, which lists the keys, and `service.py`, which wires the components together.
"""
