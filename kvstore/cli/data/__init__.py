"""The commands that read and write data: records, history, leases and locks. Begin with `records.py`."""
