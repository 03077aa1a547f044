"""Print a temporary directory for the quick tests, preferring a RAM disk if one has enough space.

Most of these tests open a store, but none depends on its files reaching a disk. Cluster tests use a real disk.
"""

from __future__ import annotations

import os
import tempfile
from typing import Any

_RAM_DISK = "/dev/shm"  # pytest creates a private subdirectory
# The workers keep several stores open, and failed tests leave their files behind. Containers often have only 64 MiB.
_FREE_BYTES_MIN = 4 * 1024**3
_SEGMENT_BYTES = 1024 * 1024
# A full-size cache's table occupies several megabytes until the closed store is garbage collected.
_BLOCK_CACHE_BYTES = 4 * 1024 * 1024


def choose_temp_dir() -> str:
    if "TMPDIR" not in os.environ and os.access(_RAM_DISK, os.W_OK):
        stats = os.statvfs(_RAM_DISK)
        if stats.f_bavail * stats.f_frsize >= _FREE_BYTES_MIN and not stats.f_flag & os.ST_NOEXEC:
            return _RAM_DISK
    return tempfile.gettempdir()


def use_small_stores() -> None:
    """Shrink log segments and caches when on the RAM disk, where allocating them takes longer than most tests."""
    from kvstore.raft.log.wal import Wal
    from kvstore.state.storage import storage

    if tempfile.gettempdir() == _RAM_DISK:
        vars(Wal)["open"].__func__.__kwdefaults__["segment_bytes"] = _SEGMENT_BYTES
        vars(storage)["_BLOCK_CACHE_BYTES"] = _BLOCK_CACHE_BYTES
        default_options = storage._options

        def options_without_threads(open_files_max: int) -> Any:
            options = default_options(open_files_max)
            options.set_max_file_opening_threads(1)  # RocksDB starts 15 threads by default, even if it has no files
            return options

        vars(storage)["_options"] = options_without_threads


if __name__ == "__main__":
    print(choose_temp_dir())
