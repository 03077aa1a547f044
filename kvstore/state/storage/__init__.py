"""The state on disk. `storage.py` is the ordered map over RocksDB, and `layout.py` defines its keys and values."""
