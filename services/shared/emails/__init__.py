"""Emails: `writing.py` renders the `templates/`, and `mailers.py` sends them. docs/shop/emails.md is the guide."""
