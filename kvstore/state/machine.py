"""The state machine, which implements `kvstore/raft/model/fsm.py`. It opens, flushes, copies and replaces the state.

`committed.py` holds the open state, `applier.py` applies entries to it, and `reader.py` serves reads from it.

Reads run on the same thread as `apply`. `flush`, `checkpoint` and `inspect` may run in another thread, concurrently
with `apply` and reads, but never with `restore` or `close`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from traceback import walk_tb

from kvstore.protocol.errors import InternalError, StartupError
from kvstore.protocol.model import (
    Checkpoint,
    RangeResult,
)
from kvstore.state.access.keys import (
    Access,
)
from kvstore.state.applier import Applier
from kvstore.state.backup_notes import BackupNotes
from kvstore.state.committed import CommittedState, read_position
from kvstore.state.entries import ProposedEntries
from kvstore.state.extension import Extension
from kvstore.state.mvcc import Retention
from kvstore.state.ranges import point_result
from kvstore.state.reader import Reader
from kvstore.state.scrub_schedule import ScrubSchedule
from kvstore.state.storage.storage import OpenStorage, StorageFailed
from kvstore.system.shortage import exhausted_resource
from kvstore.work import Slices

# Log entry kinds, duplicated from `raft/model/fsm.py` because `state` does not import `raft`. A test keeps them equal.
NOOP = 1
DATA = 16
MEMBERS = 17

# How often an idle leader records the log time while leases exist. After a full restart or a leader change, a lease may
# expire late by this much. One entry every five seconds is a negligible load.
LOG_TIME_INTERVAL_MS = 5_000


class Machine:
    """The replicated state stored in one directory. It opens at the last durable write batch.

    Do not keep a reference to `state`, `applier` or `reader`, because `restore` replaces them.
    """

    __slots__ = (
        "_open_storage",
        "_retention",
        "_stop_reason",
        "applier",
        "extension",
        "is_applying",
        "is_stopping",
        "paused_read",
        "proposed",
        "reader",
        "scrub",
        "state",
    )

    def __init__(
        self, open_storage: OpenStorage, path: str, extension: Extension, retention: Retention, scrub_ms: int = 0
    ) -> None:
        """Open the state. A scrub starts at each multiple of `scrub_ms` in log time, and 0 disables scrubs.

        Raises `StartupError` (`data_dir_in_use`, `state_damaged`, `data_format_newer`, `data_format_older`) or
        `StorageFailed`.
        """
        self.scrub = ScrubSchedule(scrub_ms)
        self.is_stopping = False  # set to cancel checkpoint verification, which can take minutes
        self.paused_read = Slices()
        """Runs the current pausable read. `restore` and `close` cancel it."""
        self.proposed = ProposedEntries()
        self._open_storage = open_storage
        self._retention = retention
        self.extension = extension
        self._open(path)

    def _open(self, path: str) -> None:
        self.state = state = CommittedState(self._open_storage(path), path, self.extension, self._retention)
        self.applier = Applier(state, self.extension, self.proposed, self.scrub)
        self.reader = Reader(state, self.extension)
        self.scrub.on_state_loaded(state.position.log_time_ms)
        self.is_applying = False
        """True while an entry is being applied. The in-memory sessions may already reflect part of it."""
        self._stop_reason = ""

    def apply(self, index: int, term: int, kind: int, payload: bytes | memoryview) -> list[bytes]:
        """Apply the next entry, and return the encoded result of each request in it. Only DATA entries have results.

        Raises `InternalError`, `StorageFailed`, or `StartupError` (`data_format_newer`, `data_format_older`). Once an
        entry has failed, no further entries are accepted.
        """
        if self._stop_reason:
            raise InternalError(f"this node has stopped applying entries: {self._stop_reason}")
        position = self.state.position
        if index != position.index + 1:
            raise InternalError(f"entry {index} cannot be applied after entry {position.index}")
        self.is_applying = True
        try:
            if kind == DATA:
                return self.applier.apply_batch(index, term, payload)
            if kind not in (NOOP, MEMBERS):
                raise InternalError(f"entry {index} has unknown kind {kind}")
            self.applier.apply_other(index, term, bytes(payload) if kind == MEMBERS else None)
            return []
        except BaseException as error:
            self._stop_reason = f"entry {index} failed with {type(error).__name__}: {error}"
            raise
        finally:
            self.is_applying = False

    def peek(self, key: bytes, is_on_loop: bool) -> RangeResult | None:
        """Read one key from any thread. Return None if an entry was being applied meanwhile, or if the read failed."""
        state = self.state
        position = state.position
        if self.is_applying:
            return None
        try:
            packed = state.records.get(key) if is_on_loop else state.records.peek(key)
        except Exception as error:
            if _is_from_signal_handler(error):
                raise
            return None  # a request repeats the read, and reports the error
        if self.is_applying or state.position is not position:
            return None
        return point_result(position.revision, key, packed)

    # --- position and summaries ---------------------------------------------------------------------------------------

    @property
    def applied_index(self) -> int:
        return self.state.position.index

    @property
    def applied_term(self) -> int:
        return self.state.position.term

    @property
    def previous_term(self) -> int:
        """The term of the entry before the last applied one, or 0 if there is none."""
        return self.state.position.previous_term

    @property
    def revision(self) -> int:
        return self.state.position.revision

    @property
    def compacted_revision(self) -> int:
        """The oldest revision that can be read, or 0 if nothing was compacted."""
        return self.state.position.compacted_revision

    @property
    def log_time_ms(self) -> int:
        return self.state.position.log_time_ms

    @property
    def command_time(self) -> object:
        """The time used to expire the extension's keys (`extension.py`)."""
        return self.state.position.command_time

    @property
    def stamped_index(self) -> int:
        """The index of the last entry that carried a log time. Initially the applied index."""
        return self.applier.stamped_index

    @property
    def members(self) -> bytes:
        return self.state.members

    @property
    def checksum(self) -> int:
        """The checksum of the effects of all applied entries (`checksum.py`)."""
        return self.state.position.checksum

    @property
    def damage(self) -> str:
        return self.state.storage.damage

    @property
    def version(self) -> int:
        """The cluster version (`versions.py`)."""
        return self.state.version

    @property
    def access(self) -> Access:
        return self.state.access

    @property
    def has_leases(self) -> bool:
        return bool(self.state.leases.by_id)

    @property
    def backups(self) -> BackupNotes:
        return self.state.backups

    def describe(self, digest: bool) -> dict[str, int | str]:
        """Return the position and sizes as a dict. With `digest`, also count and hash all records, which is slow."""
        position = self.state.position
        summary: dict[str, int | str] = {
            "applied_index": position.index,
            "applied_term": position.term,
            "revision": position.revision,
            "compacted_revision": position.compacted_revision,
            "log_time_ms": position.log_time_ms,
            "sessions": len(self.state.sessions.by_id),
            "leases": len(self.state.leases.by_id),
            "records_bytes": self.state.records.records_bytes,
            "history_bytes": self.state.records.history_bytes,
        }
        if digest:
            summary["records"] = sum(1 for _ in self.state.records.scan(b"", b""))
            summary["digest"] = self.digest()
        return summary

    def digest(self) -> str:
        """Return `CommittedState.digest`. Call this only while `is_applying` is false."""
        assert not self.is_applying, "cannot compute a digest while an entry is partially applied"
        return self.state.digest()

    # --- entries that the leader should propose -----------------------------------------------------------------------

    def lease_expiry_due(self, log_time_ms: int) -> bool:
        """Return whether an ExpireLeases at `log_time_ms` would expire any lease. Cheap enough to poll."""
        return self.state.leases.expiry_due(log_time_ms) or bool(
            self.state.leases.abandoned_ids(self.state.access.is_removed)
        )

    def log_time_due(self, log_time_ms: int) -> bool:
        """Return whether an idle leader should propose an entry just to record the log time.

        This is needed to start a scrub, and while leases or commands are in use. Otherwise a restarted node would
        resume from a stale log time, and leases and the extension's keys would expire late.
        """
        if log_time_ms >= self.scrub.due_ms > 0:
            return True
        is_due = log_time_ms - self.state.position.log_time_ms >= LOG_TIME_INTERVAL_MS
        return is_due and bool(self.state.leases.by_id or self.reader.command_reads)

    def expiry_due(self, log_time_ms: int) -> bool:
        """Return whether an ExpireSessions at `log_time_ms` would expire any session. Cheap enough to poll."""
        return self.state.sessions.expiry_due(log_time_ms) or bool(
            self.state.sessions.abandoned_ids(self.state.access.is_removed)
        )

    def compaction_due(self, log_time_ms: int) -> int | None:
        """Return the revision for an automatic Compact at `log_time_ms`, or None if there is nothing to compact."""
        return self.state.records.compaction_due(max(log_time_ms, self.state.position.log_time_ms))

    # --- durability ---------------------------------------------------------------------------------------------------

    def flush_due(self, share: float = 1.0) -> bool:
        return self.applier.replay_cost.is_flush_due(share)

    def flush(self) -> int:
        """Flush the state, and return an index up to which it is guaranteed to be durable.

        May run in a thread, concurrently with `apply`. Raises `StorageFailed`.
        """
        index = self.state.position.index
        self.applier.replay_cost.reset()
        self.state.storage.flush()
        return index

    def is_compacting(self) -> bool:
        return self.state.storage.is_compacting()

    def checkpoint(self, path: str) -> Checkpoint:
        """Flush, then write a consistent, durable and verified copy into the new directory `path`.

        Returns its position. Raises `StorageFailed` and `StartupError`. May run concurrently with `apply`.
        """
        if self.damage:
            raise StorageFailed(self.damage)
        return self._verified_copy(path, lambda: self.is_stopping)

    def verify(self, scratch_path: str, is_cancelled: Callable[[], bool]) -> None:
        """Verify all files on disk, and set or clear `damage`. Errors and thread safety are as for `checkpoint`."""
        self._verified_copy(scratch_path, is_cancelled)
        self.state.storage.damage = ""

    def _verified_copy(self, path: str, is_cancelled: Callable[[], bool]) -> Checkpoint:
        try:
            flushed_index = self.flush()
            self.state.storage.checkpoint(path)
            copy = inspect_checkpoint(self._open_storage, path, is_cancelled)
            if copy.index < flushed_index:
                raise StorageFailed(f"the state is damaged: its files end at entry {copy.index}, not {flushed_index}")
        except (StartupError, StorageFailed) as error:
            if not (exhausted_resource(error) or is_cancelled()):  # the copy is hard-linked to the live files
                self.state.storage.damage = str(error)
            raise
        return copy

    def inspect(self, path: str) -> Checkpoint:
        return inspect_checkpoint(self._open_storage, path, lambda: self.is_stopping)

    def restore(self, path: str) -> None:
        """Replace the state with the checkpoint in `path`, which becomes the machine's directory.

        If the checkpoint cannot be opened, the error propagates and the machine stays closed.
        """
        self._close_readers()
        self.state.storage.close()
        self._open(path)

    def _close_readers(self) -> None:
        """Close all exports and cancel paused reads, because the storage cannot be closed while a scan is open."""
        self.paused_read.cancel()
        self.reader.close_change_readers()
        self.state.close_exports()

    def close(self) -> None:
        """Try to flush, then release all resources. A failed flush loses nothing, because the log has every entry."""
        self._stop_reason = self._stop_reason or "the machine is closed"
        self._close_readers()
        for step in (self.state.storage.flush, self.state.storage.close):
            try:
                step()
            except StorageFailed as error:
                self._stop_reason += f"; during shutdown, {error}"


def _is_from_signal_handler(error: Exception) -> bool:
    """Return whether code outside this package raised the error, although none was called."""
    return any(not frame.f_globals["__name__"].startswith("kvstore.") for frame, _ in walk_tb(error.__traceback__))


def inspect_checkpoint(open_storage: OpenStorage, path: str, is_cancelled: Callable[[], bool]) -> Checkpoint:
    """Verify a whole checkpoint and return its position. May run in a thread.

    Raises `StartupError` if it is damaged or too new, and `StorageFailed` on other failures or on cancellation.
    """
    with closing(open_storage(path, True)) as storage:
        try:
            storage.verify(is_cancelled)
            position, members, _ = read_position(storage, path)
        except StorageFailed as error:
            if storage.damage:
                raise StartupError(storage.damage, code="state_damaged") from error
            raise
    return Checkpoint(position.index, position.term, members)
