"""Makes files durable, and reserves space for them, with the calls that this system has.

On macOS, `fsync` only hands the data to the drive, which may keep it in its cache and lose it with the power. The
`fcntl` command `F_FULLFSYNC` also empties that cache. macOS has neither `fdatasync` nor `posix_fallocate`.

All functions raise OSError, and may be called from any thread.
"""

from __future__ import annotations

import errno
import os

_FULL_SYNC: int | None
try:
    import fcntl
except ModuleNotFoundError:  # Windows, where the client needs this module for its cluster file
    _FULL_SYNC = None
else:
    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)
# The errors of a file system that does not know the command, such as a network share. After any other error the data
# may be lost, and an `fsync` that succeeds would hide that.
_NOT_SUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})


def sync(fd: int) -> None:
    """Make an open file or directory durable."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Make the content and the size of an open file durable. Its times may be lost, which saves a write on Linux."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def sync_directory(path: str) -> None:
    """Make the names in a directory durable. An empty path is the working directory."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory
        return
    fd = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def complete_fsyncs(directory: str) -> None:
    """Make durable what a library has synced in this directory with a plain `fsync`. On Linux it is durable already."""
    if _FULL_SYNC is not None:
        sync_directory(directory)  # this empties the whole cache of the drive


def evict(path: str) -> None:
    """Drop a file from the page cache, so that the next read comes from the disk. Does nothing on macOS."""
    if hasattr(os, "posix_fadvise"):
        with open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def allocate(fd: int, size_bytes: int) -> None:
    """Let an open file grow to `size_bytes`, with zeroes. Raises ENOSPC if the disk has no room for that.

    Without `posix_fallocate` the space is checked, but not reserved. So a later write may still find the disk full.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size_bytes)
    elif (missing_bytes := size_bytes - os.fstat(fd).st_size) > 0:
        system = os.fstatvfs(fd)
        if system.f_bavail * system.f_frsize < missing_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.ftruncate(fd, size_bytes)
