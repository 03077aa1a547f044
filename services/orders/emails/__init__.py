"""Emails about orders. Begin with `sending.py`; `owner.py` writes the summaries for the shop's owner.
`rules/notifications.py` decides which change causes an email, and the templates are in `shared/emails/`.
"""
