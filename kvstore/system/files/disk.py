"""Portable file syncing and preallocation.

On macOS, `fsync` only hands data to the drive, whose cache may be lost in a power failure, so we use `F_FULLFSYNC` to
flush that cache too. macOS also lacks `fdatasync` and `posix_fallocate`.

All functions are thread-safe and raise OSError on failure.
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
# Errors from file systems without `F_FULLFSYNC`, such as network shares. Any other error may mean data loss, which
# falling back to `fsync` would hide.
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
    """Make a file's contents and size durable. Timestamps are not synced, which saves a write on Linux."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Make a directory's entries durable. An empty path means the working directory."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory
        return
    fd = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def flush_drive_cache(directory: str) -> None:
    """Make durable any data in `directory` that a library synced with a plain `fsync`. Does nothing on Linux."""
    if _FULL_SYNC is not None:
        sync_directory(directory)  # flushes the drive's entire cache


def evict(path: str) -> None:
    """Drop a file from the page cache, so that the next read comes from the disk. Does nothing on macOS."""
    if hasattr(os, "posix_fadvise"):
        with open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def allocate(fd: int, size_bytes: int) -> None:
    """Extend a file to `size_bytes` with zeroes. Raises OSError (ENOSPC) if the disk is full.

    Without `posix_fallocate`, the space is checked but not reserved, so a later write may still fail.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size_bytes)
    elif (missing_bytes := size_bytes - os.fstat(fd).st_size) > 0:
        stats = os.fstatvfs(fd)
        if stats.f_bavail * stats.f_frsize < missing_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.ftruncate(fd, size_bytes)
