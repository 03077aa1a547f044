"""Emails about orders. `rules/notifications.py` decides which change causes an email, `following.py` finds it in the
event log, and `sending.py` sends it. `owner.py` writes the summaries for the shop's owner. The templates are in
`shared/emails/`.
"""
