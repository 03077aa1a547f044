"""Storage helpers: records, ids, idempotent commands, personal data encryption and the audit log.

Start with `records.py` and `idempotency.py`.
"""
