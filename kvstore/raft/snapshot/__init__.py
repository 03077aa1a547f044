"""Sends a copy of the state to a peer that needs compacted entries. Start with `snapshots.py`."""
