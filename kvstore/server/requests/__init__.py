"""Shared by reads and writes: the way of a response to its client (`replies.py`), and the log of slow requests."""
