"""Passwords, the second factor, sessions, and the keys that sign access tokens. Begin with `sessions.py`."""
