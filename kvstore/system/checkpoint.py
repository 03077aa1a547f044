"""Copies an open RocksDB database without blocking the event loop.

rocksdict's own checkpoint holds the GIL while it flushes and syncs, so it blocks the loop even from another thread.
Here, every call that waits for the disk releases the GIL.

A database consists of a manifest and the tables that it lists. The manifest is append-only, and every prefix of it
describes a consistent state. Tables are immutable and are synced before they are listed. A copy of the manifest plus a
hard link to each table is therefore a valid database.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable

from kvstore.system.env import SystemFiles
from kvstore.system.files import disk
from kvstore.system.files.private import private_opener

# A compaction may delete a table after the manifest is copied but before the table is linked. This is rare, because
# compactions are many seconds apart and a copy takes milliseconds.
_ATTEMPTS_MAX = 5
_LINK_UNSUPPORTED_ERRNOS = frozenset({errno.EXDEV, errno.EPERM, errno.ENOTSUP})
_TABLE_SUFFIX = ".sst"


class IncompleteCopy(Exception):
    """The copy lacks a file that its manifest lists."""


def copy_database(source: str, path: str, list_tables: Callable[[str], set[str]]) -> None:
    """Write a durable copy of the flushed data in `source` to the new directory `path`. Raises OSError.

    `list_tables(path)` opens the copy read-only and returns the table names in its manifest. It may raise
    `IncompleteCopy`.
    """
    files = SystemFiles()
    if files.exists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
    for attempt in range(1, _ATTEMPTS_MAX + 1):
        files.make_dirs(path)
        try:
            _copy(files, source, path, list_tables)
        except BaseException as error:
            files.remove_tree(path)
            if not isinstance(error, (FileNotFoundError, IncompleteCopy)):
                raise
            if attempt == _ATTEMPTS_MAX:
                raise OSError(
                    errno.EIO, f"a file in {source} was still missing after {attempt} attempts: {error}"
                ) from error
        else:
            files.sync_dir(path)
            files.sync_dir(os.path.dirname(path))
            return


def _copy(files: SystemFiles, source: str, path: str, list_tables: Callable[[str], set[str]]) -> None:
    current = files.read_uncached(f"{source}/CURRENT")
    manifest = current.decode().strip()
    files.replace(f"{path}/CURRENT", current)
    files.replace(f"{path}/{manifest}", files.read_uncached(f"{source}/{manifest}"))
    linked = {name for name in os.listdir(source) if name.endswith(_TABLE_SUFFIX)}
    for name in linked:
        try:
            os.link(f"{source}/{name}", f"{path}/{name}")
        except OSError as error:
            if error.errno not in _LINK_UNSUPPORTED_ERRNOS:
                raise
            with open(f"{source}/{name}", "rb") as table, open(f"{path}/{name}", "xb", opener=private_opener) as copy:
                shutil.copyfileobj(table, copy)
                copy.flush()
                disk.sync(copy.fileno())
    needed = list_tables(path)
    if not needed <= linked:
        raise IncompleteCopy(", ".join(sorted(needed - linked)))
    for name in linked - needed:  # these are newer than the manifest, and may still be growing
        os.remove(f"{path}/{name}")
