"""Optimistic transactions. Begin with `transaction.py`; `intents.py` retries them with write intents."""
