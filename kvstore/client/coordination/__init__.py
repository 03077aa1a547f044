"""Watches (`watch.py`), leases (`lease.py`), and the locks and elections that are built on both (`lock.py`)."""
