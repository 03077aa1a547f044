"""Accounts: registration, profile, addresses, roles, and recovery by email. Start with `accounts.py`."""
