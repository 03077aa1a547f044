"""Classifies operating system errors that may be transient: shortages and I/O errors.

A *shortage* is resource exhaustion, such as a full disk, and does not imply damaged data. An I/O error may be a brief
storage outage or a bad sector, which can only be distinguished by whether it persists.
"""

from __future__ import annotations

import errno
import os

_RESOURCE_BY_ERRNO = {
    errno.ENOSPC: "disk space",
    errno.EDQUOT: "disk quota",
    errno.EFBIG: "file size allowed to this process (ulimit -f)",
    errno.EMFILE: "file descriptors allowed to this process (ulimit -n)",
    errno.ENFILE: "system-wide file descriptors",
    errno.ENOMEM: "memory",
    errno.EAGAIN: "threads or memory",
}


DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def exhausted_resource(error: BaseException) -> str:
    """Return the resource that ran out, such as "disk space", or "" if `error` is not a shortage."""
    if isinstance(error, MemoryError):
        return "memory"
    if isinstance(error, RuntimeError) and "can't start new thread" in str(error):
        return "threads"
    return _RESOURCE_BY_ERRNO.get(error.errno or 0, "") if isinstance(error, OSError) else ""


def is_io_error(message: str) -> bool:
    """Return whether a message reports that the storage did not respond, as opposed to returning wrong data."""
    return any(os.strerror(number) in message for number in (errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN))


def errno_from_message(message: str) -> int:
    """Return the errno of the shortage described in an error message, such as RocksDB's, or EIO if there is none."""
    return next((number for number in _RESOURCE_BY_ERRNO if os.strerror(number) in message), errno.EIO)
