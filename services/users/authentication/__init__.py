"""Passwords, two-factor authentication, sessions and token signing keys. Start with `sessions.py`."""
