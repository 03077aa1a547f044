"""A node's log and state: opening them so that they agree, replacing them with a snapshot, and closing them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from kvstore.raft.flush import StateFlusher, background_remover
from kvstore.raft.health.health import check_not_outvoted
from kvstore.raft.log.storage_failure import HEADROOM_BYTES, StateDamaged, StorageFailure
from kvstore.raft.log.sync import LogSync
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.saved import SavedMembers
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.system.env import Environment, Log
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.shortage import exhausted_resource
from kvstore.system.timing.meters import Meter


class NodeStorage:
    """The open files of one node, and the threads that sync and flush them.

    `on_error(error)` is called if a sync or a flush fails. `StateFlusher` describes `lowest_needed`.
    """

    def __init__(
        self,
        config: RaftConfig,
        env: Environment,
        data_dir: str,
        open_machine: Callable[[str], StateMachine],
        log: Log,
        *,
        wake: Callable[[], None],
        on_error: Callable[[BaseException], None],
        lowest_needed: Callable[[int], int],
        is_snapshot_active: Callable[[], bool],
    ) -> None:
        """Open the state and the log. Raises `StartupError` or OSError after cleaning up."""
        self._files = files = env.files
        self._log = log
        self._limited_log = RateLimitedLog(log, env.clock)
        self._is_snapshot_active = is_snapshot_active
        self.data_dir = data_dir
        self.directory = StateDirectory(files, f"{data_dir}/state")
        self.directory.sweep()
        check_not_outvoted(config, files, self.directory)
        self._saved_members = SavedMembers(files, data_dir)
        self.machine = open_machine(self.directory.current())
        with ExitStack() as cleanup:
            cleanup.callback(self.machine.close)
            self.wal = open_log(env, f"{data_dir}/wal", self.machine, log, starts_small=not config.listen_address)
            cleanup.pop_all()
        self.sync_times = Meter()
        self.sync = LogSync(env, self.wal, wake, on_error, self.sync_times, self._is_busy)
        self.flusher = StateFlusher(env, config, self.wal, self._saved_members, lowest_needed, on_error)
        self._flush_unsaved_members()

    def _flush_unsaved_members(self) -> None:
        self.flusher.is_requested |= self.machine.members != self._saved_members.applied.members

    def _is_busy(self) -> bool:
        return self.flusher.running or self._is_snapshot_active() or self.machine.is_compacting()

    def install(self, path: str, checkpoint: Checkpoint) -> None:
        """Replace the state with the checkpoint in `path`, and reset the log to its position.

        The state is switched before the log is reset. A crash in between leaves the state ahead of the log, which
        `reconcile` repairs.
        """
        self.machine.restore(path)
        self.directory.switch(path)
        self.wal.reset(checkpoint.index, checkpoint.term)
        self.wal.sync()
        self.directory.quarantine_diverged()
        self._flush_unsaved_members()

    def has_headroom(self) -> bool:
        """Return whether the disk is known to have room for the next log segment and flush."""
        try:
            free_bytes, _ = self._files.space(self.data_dir)
        except OSError as error:  # stay in consensus, because the others may need this node's vote
            self._limited_log.warning("cannot read the free disk space", "disk_space", error=str(error))
            return False
        return free_bytes >= HEADROOM_BYTES

    def diagnose(self, error: BaseException) -> StorageFailure:
        """Return the failure to report for `error`, which decides whether the files are reopened or repaired."""
        is_damage = self.machine.damage and self.wal.failed is None and not exhausted_resource(error)
        return StateDamaged(str(error)) if is_damage else StorageFailure(error)

    async def finish(self) -> None:
        """Wait for a running sync or flush."""
        await self.sync.finish()
        await self.flusher.finish()

    def close(self, *, has_failed: bool) -> None:
        steps: list[Callable[[], None]] = [self.wal.close, self.machine.close]
        if has_failed:
            self.wal.release()  # discard the buffer, where a failed iteration may have left a partial record
        else:
            steps.insert(0, partial(self.flusher.shrink_log, self.machine))
        for step in steps:
            try:
                step()
            except OSError as error:
                self._log.error("the disk failed while stopping; unacknowledged writes may be lost", error=str(error))


def open_log(env: Environment, directory: str, machine: StateMachine, log: Log, *, starts_small: bool = False) -> Wal:
    """Open or create the log in `directory`. Raises `StartupError` or OSError after cleaning up."""
    node_id = f"{env.rng.getrandbits(64):016x}"
    in_thread = background_remover(env, log)
    applied = machine.applied_index
    wal = Wal.open(
        env.files,
        directory,
        node_id=node_id,
        starts_small=starts_small,
        log=log.warning,
        in_thread=in_thread,
        applied_index=applied,
    )
    try:
        reconcile(wal, machine, log)
    except BaseException:
        wal.release()
        raise
    return wal


def reconcile(wal: Wal, machine: StateMachine, log: Log) -> None:
    """Reset the log to the state's last applied entry if it does not contain that entry."""
    applied = machine.applied_index
    wal.check_no_gap(applied)
    if applied and wal.term_at(applied) != machine.applied_term:
        # Either a snapshot was just installed, or the log lost an unsynced tail that the state had already flushed.
        log.info("resetting the log to the applied index", applied=applied, log_end=wal.last_index)
        wal.reset(applied, machine.applied_term)
        wal.sync()
