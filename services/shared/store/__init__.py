"""Storage helpers for the services. Start with `records.py` and `idempotency.py`."""
