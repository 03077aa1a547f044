"""Backup and restore. Begin with `take.py`, which writes a backup file, and `format.py`, which describes it.

`follow.py` implements continuous backup, which saves all changes (`changes.py`) in a directory (`directory.py`).
`restore.py` builds a new state from either, and `access.py` decides which access keys that state gets. With keys,
backups are encrypted (`encryption.py`) and signed (`authentication.py`).
"""
