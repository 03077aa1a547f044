"""The write-ahead log. Start with `wal.py`; `record_format.py` describes its files, and `sync.py` schedules fsyncs."""
