"""Incidents: failures that the owner must repair, which are reported for as long as they last. See `tracker.py`."""
