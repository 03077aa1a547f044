"""Serves reads (`reads.py`), watches (`watch.py`) and backup exports. Begin with `reads.py`."""
