"""RESP parsing for client commands (`requests.py`) and concatenated replies (`replies.py`)."""
