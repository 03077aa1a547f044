"""The connections of Redis clients. Begin with `connection.py`; `backend.py` holds the state that they share."""
