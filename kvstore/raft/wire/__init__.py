"""Connections and messages between nodes. Start with `transport.py`."""
