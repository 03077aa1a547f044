"""Prints a folder for the temporary files of the quick tests: one in memory, if the system has one with enough room.

Most of these tests open a store, and none of them can tell whether its files reach a disk. The clusters use a real one.
"""

from __future__ import annotations

import os
import tempfile

_IN_MEMORY = "/dev/shm"  # pytest makes a private folder in it
# Four workers have some stores open at a time, and the files of failed tests stay. Containers often have only 64 MiB.
_FREE_BYTES_MIN = 4 * 1024**3
_SEGMENT_BYTES = 1024 * 1024
# The table of a full-size cache takes megabytes until the garbage collector finds the closed store.
_BLOCK_CACHE_BYTES = 4 * 1024 * 1024


def folder() -> str:
    """Return the folder. `TMPDIR` goes first."""
    if "TMPDIR" not in os.environ and os.access(_IN_MEMORY, os.W_OK):
        found = os.statvfs(_IN_MEMORY)
        if found.f_bavail * found.f_frsize >= _FREE_BYTES_MIN and not found.f_flag & os.ST_NOEXEC:
            return _IN_MEMORY
    return tempfile.gettempdir()


def use_small_stores() -> None:
    """Let the stores of this process reserve little room for their logs and caches, if their files are in memory.
    There, to reserve 64 MiB takes longer than most tests."""
    from kvstore.raft.log.wal import Wal
    from kvstore.server import identity
    from kvstore.state.storage import storage

    if tempfile.gettempdir() == _IN_MEMORY:
        vars(identity)["SEGMENT_BYTES"] = vars(Wal)["open"].__func__.__kwdefaults__["segment_bytes"] = _SEGMENT_BYTES
        vars(storage)["_BLOCK_CACHE_BYTES"] = _BLOCK_CACHE_BYTES


if __name__ == "__main__":
    print(folder())
