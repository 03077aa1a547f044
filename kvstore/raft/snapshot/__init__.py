"""Sends a copy of the state to a peer that needs entries older than the log. Begin with `snapshots.py`."""
