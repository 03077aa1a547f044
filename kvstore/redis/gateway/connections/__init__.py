"""Redis client connections. Start with `connection.py`; `backend.py` holds their shared state."""
