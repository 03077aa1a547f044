"""Authenticates clients (`authentication.py`), and creates admin keys for an operator (`admin_keys.py`).

`state/access` decides what a client may do.
"""
