"""Emails: `writing.py` renders the `templates/`, and `mailers.py` sends the result. docs/shop/emails.md is the guide."""
