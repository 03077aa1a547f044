"""Storage errors, and a probe for whether the log and the state can be reopened."""

from __future__ import annotations

import contextlib
import errno

from kvstore.protocol.errors import Unavailable
from kvstore.system.env import Files
from kvstore.system.shortage import DISK_FULL_ERRNOS, exhausted_resource, is_io_error

# Enough for the next log segment and one state flush. With less, the node would soon fail again.
HEADROOM_BYTES = 128 * 1024 * 1024
# Opening the log and the state takes about ten descriptors. The first flush and peer connections need more.
SPARE_DESCRIPTORS = 24
# Leftover files in this directory are removed at startup.
_PROBE_PATH = "state/room.tmp"
# Network storage usually fails over within this time. After that, an I/O error is treated as a bad sector.
IO_ERROR_GRACE_S = 10.0


def is_damage_confirmed(damage: str, failing_s: float) -> bool:
    """Return whether `damage`, which has recurred for `failing_s` seconds, justifies replacing the files."""
    return bool(damage) and (not is_io_error(damage) or failing_s >= IO_ERROR_GRACE_S)


class StorageFailure(Unavailable):
    """This node's storage failed.

    - `missing_resource`: the exhausted resource, such as disk space, or "" if the disk is faulty.
    - `required_bytes`: the free disk space needed to resume, or 0 if space is not the problem.
    """

    default_code = "storage_failed"

    def __init__(self, error: BaseException) -> None:
        self.missing_resource = exhausted_resource(error)
        self.required_bytes = HEADROOM_BYTES if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS else 0
        if self.missing_resource:
            message = (
                f"this node is out of {self.missing_resource} and cannot accept writes: {error}. It will resume "
                "automatically once enough is available"
            )
        else:
            message = (
                f"this node's disk failed and it cannot accept writes: {error}. It will rejoin automatically when the "
                "disk recovers. If the disk is faulty, replace it and restart the node"
            )
        super().__init__(message)


class DiskUnresponsive(StorageFailure):
    """A sync is hanging. The node reopens its log once the sync returns."""

    def __init__(self, seconds: float) -> None:
        self.missing_resource = "a responsive disk"
        self.required_bytes = 0
        Unavailable.__init__(
            self,
            f"this node's disk is not responding: a sync has been blocked for {seconds:.0f} s. Check the disk; the "
            "node will rejoin automatically when the sync returns",
        )


class StateDamaged(StorageFailure):
    """The node cannot continue with its damaged state, or has received a verified `replacement` (a path) for it."""

    def __init__(self, damage: str, replacement: str = "") -> None:
        self.replacement = replacement
        self.missing_resource = "an intact state"
        self.required_bytes = 0
        self.damage = damage
        Unavailable.__init__(self, f"this node has stopped serving: {damage}")


def check_headroom(files: Files, data_dir: str, required_bytes: int = HEADROOM_BYTES) -> None:
    """Raise OSError unless the log and the state could be opened, and `required_bytes` written.

    The space is briefly allocated, because that is the only way to detect quotas and file size limits.
    """
    path = f"{data_dir}/{_PROBE_PATH}"
    with contextlib.ExitStack() as stack:
        if files.exists(path):
            files.remove(path)  # left over from a crash
        probe = files.open(path, create=True)
        stack.callback(files.remove, path)
        stack.callback(probe.close)
        probe.sync()
        if required_bytes:
            if files.space(path)[0] < required_bytes:
                raise OSError(errno.ENOSPC, "No space left on device", path)
            probe.allocate(required_bytes)
        for _ in range(SPARE_DESCRIPTORS):
            stack.callback(files.open(path).close)
