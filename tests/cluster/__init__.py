"""Tests with real node processes, which are killed, partitioned and upgraded. Begin with `test_processes.py`."""
