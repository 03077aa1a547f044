"""Checks of recorded histories: linearizability, watches, leases, locks and money. Begin with `history.py`."""
