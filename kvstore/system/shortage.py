"""Tells resource exhaustion (a *shortage*, such as a full disk) from a broken disk.

A shortage of disk space, memory, threads or file descriptors ends at some time, and the disk is sound. A node then
stops taking part, and comes back by itself (`server/recovery.py`). After any other failure, the disk may have lost what
was written, so a person has to look at it.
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


def errno_in(text: str) -> int:
    """Return the errno of a shortage that a library reports in words, as RocksDB does. Returns EIO for any other
    text."""
    return next((number for number in _LACKED if os.strerror(number) in text), errno.EIO)
