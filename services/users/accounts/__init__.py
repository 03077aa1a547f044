"""Accounts: registration, profile, addresses, roles, and recovery by email. Begin with `accounts.py`."""
