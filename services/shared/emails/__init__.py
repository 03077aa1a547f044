"""Outgoing email: `rendering.py` fills in the `templates/`, and `mailers.py` sends them. See docs/shop/emails.md."""
