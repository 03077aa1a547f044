"""Tests that kill, partition and upgrade real node processes. Start with `faults/test_processes.py`."""
