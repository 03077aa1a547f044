"""Files on disk: fsync and preallocation (`disk.py`), permissions (`private.py`), absolute paths (`paths.py`)."""
