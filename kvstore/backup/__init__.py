"""Backup and restore. Start with `take.py`, which writes a backup file, and `format.py`, which defines its format.

`follow.py` implements continuous backup, which saves every change (`changes.py`) to a directory (`directory.py`).
`restore.py` builds a new state from either kind of backup, and `access.py` selects the access keys to restore. Given
write keys, backups are encrypted (`encryption.py`) and signed (`authentication.py`).
"""
