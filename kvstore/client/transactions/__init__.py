"""Optimistic transactions (`transaction.py`), and retries under write intents (`intents.py`)."""
