"""Watches over a node: damaged or diverged state, stalled disks and lag. Start with `health.py`."""
