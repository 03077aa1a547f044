"""Outgoing email: `writing.py` renders the `templates/`, and `mailers.py` sends the result. See docs/shop/emails.md."""
