"""Shared by reads and writes: response delivery (`replies.py`) and the slow request log."""
