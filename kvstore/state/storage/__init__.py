"""The state on disk. `storage.py` is the ordered map over RocksDB, and `layout.py` has the keys and values in it."""
