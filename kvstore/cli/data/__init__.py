"""The commands that read and write data: records, history, leases and locks. Start with `records.py`."""
