"""Classifies errors of the operating system that may end by themselves: shortages and I/O errors.

A *shortage* is resource exhaustion, such as a full disk, and says nothing about the data. An I/O error may be a brief
outage of the storage or a bad sector, and only time can tell which.
"""

from __future__ import annotations

import errno
import os

_LACKED = {
    errno.ENOSPC: "disk space",
    errno.EDQUOT: "disk quota",
    errno.EFBIG: "file size allowed to this process (ulimit -f)",
    errno.EMFILE: "file descriptors allowed to this process (ulimit -n)",
    errno.ENFILE: "file descriptors of the system",
    errno.ENOMEM: "memory",
    errno.EAGAIN: "threads or memory",
}


# The shortages that only concern the disk.
OF_DISK = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def lacked_by(error: BaseException) -> str:
    """Return what the system lacked, such as "disk space". Returns "" for an error of any other kind."""
    if isinstance(error, MemoryError):
        return "memory"
    if isinstance(error, RuntimeError) and "can't start new thread" in str(error):
        return "threads"
    return _LACKED.get(error.errno or 0, "") if isinstance(error, OSError) else ""


def is_io_error(message: str) -> bool:
    """Return whether a message reports that the storage did not respond, as opposed to returning wrong data."""
    return any(os.strerror(number) in message for number in (errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN))


def errno_in(text: str) -> int:
    """Return the errno of a shortage that a library reports in words, as RocksDB does. Returns EIO for any other
    text."""
    return next((number for number in _LACKED if os.strerror(number) in text), errno.EIO)
