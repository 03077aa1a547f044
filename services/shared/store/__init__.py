"""How services use the store: records, ids, idempotent commands, encryption of personal data, and the audit log. Begin
with `records.py` and `idempotency.py`.
"""
