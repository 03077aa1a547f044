"""The write-ahead log. Begin with `wal.py`; `record_format.py` describes its files, and `sync.py` schedules fsyncs."""
