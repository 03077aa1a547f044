"""Replicated access keys (`keys.py`) and permission checks (`rights.py`)."""
