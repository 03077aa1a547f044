"""Order emails.

`rules/notifications.py` decides which changes trigger an email, `follower.py` picks them up from the event log, and
`sending.py` sends them. `owner.py` builds the shop owner's digests. The templates are in `shared/emails/`.
"""
