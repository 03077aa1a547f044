"""Parses RESP: the commands of a client (`requests.py`), and a sequence of replies (`replies.py`)."""
