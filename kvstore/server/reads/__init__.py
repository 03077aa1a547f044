"""Serves reads (`reads.py`), watches (`watch.py`) and the exports of backups. Begin with `reads.py`."""
