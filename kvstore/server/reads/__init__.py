"""The read path: reads (`reads.py`), watches (`watch.py`) and backup exports (`exports.py`)."""
