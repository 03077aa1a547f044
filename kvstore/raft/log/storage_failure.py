"""Describes a storage failure to people, and tells when log and state can be opened again."""

from __future__ import annotations

import contextlib
import errno

from kvstore.protocol.errors import Unavailable
from kvstore.raft.log.wal import SEGMENT_BYTES
from kvstore.system.env import Files
from kvstore.system.shortage import OF_DISK, is_io_error, lacked_by

# Room for the log's next segment and for one flush of the state. With less, the node would soon stop again.
ROOM_BYTES = 2 * SEGMENT_BYTES
# Opening log and state takes about ten descriptors. The first flush and the first peers need some more.
SPARE_DESCRIPTORS = 24
# Leftovers in this directory are removed at each start.
_PROBE = "state/room.tmp"
# Network storage usually fails over within this time. After that, an I/O error is treated as a bad sector.
IO_ERROR_S = 10.0


def is_confirmed(damage: str, failing_s: float) -> bool:
    """Return whether `damage`, which has recurred for `failing_s` seconds, justifies replacing the files."""
    return bool(damage) and (not is_io_error(damage) or failing_s >= IO_ERROR_S)


class StorageFailure(Unavailable):
    """This node's storage failed.

    - `lacks`: what the node has too little of, such as disk space; empty if the disk is broken.
    - `room_bytes`: the free disk space that the node waits for; 0 if it does not lack disk space.
    """

    default_code = "storage_failed"

    def __init__(self, error: BaseException) -> None:
        self.lacks = lacked_by(error)
        self.room_bytes = ROOM_BYTES if isinstance(error, OSError) and error.errno in OF_DISK else 0
        if self.lacks:
            message = f"this node lacks {self.lacks} and takes no writes: {error}. Free some, and it goes on by itself"
        else:
            message = (
                f"this node's disk failed and it takes no writes: {error}. It rejoins by itself when the disk works "
                "again. If the disk is broken, replace it and restart the node"
            )
        super().__init__(message)


class DiskHangs(StorageFailure):
    """A sync does not return. When it does, the node reopens its log, as after a shortage."""

    def __init__(self, seconds: float) -> None:
        self.lacks, self.room_bytes = "a disk that responds", 0
        Unavailable.__init__(
            self,
            f"this node's disk hangs: a sync has not returned for {seconds:.0f} s. Check the disk; the node rejoins by "
            "itself when the sync returns",
        )


class StateDamaged(StorageFailure):
    """The node cannot continue with its damaged state, or has received a verified `replacement` (a path) for it."""

    def __init__(self, damage: str, replacement: str = "") -> None:
        self.replacement = replacement
        self.lacks, self.room_bytes, self.damage = "an intact state", 0, damage
        Unavailable.__init__(self, f"this node has stopped serving: {damage}")


def check_room(files: Files, data_dir: str, room_bytes: int = ROOM_BYTES) -> None:
    """Check that log and state could be opened now, and that `room_bytes` could be written. Otherwise raise OSError.

    The space is taken for a moment, because quotas and limits on file sizes show only then.
    """
    path = f"{data_dir}/{_PROBE}"
    with contextlib.ExitStack() as stack:
        if files.exists(path):
            files.remove(path)  # left by a process that died here
        probe = files.open(path, create=True)
        stack.callback(files.remove, path)
        stack.callback(probe.close)
        probe.sync()
        if room_bytes:
            if files.space(path)[0] < room_bytes:
                raise OSError(errno.ENOSPC, "No space left on device", path)
            probe.allocate(room_bytes)
        for _ in range(SPARE_DESCRIPTORS):
            stack.callback(files.open(path).close)
