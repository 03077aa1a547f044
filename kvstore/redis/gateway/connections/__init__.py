"""The connections of Redis clients. Begin with `connection.py`; `backend.py` has what all connections share."""
