"""Verifies the files of a running node, which keeps serving regardless of the result.

Verification runs on every scrub, and after a read of the state has failed. It bypasses caches.

- If the state is intact, the failure was transient, and the alarm is cleared. It stays if corruption had been
  confirmed earlier (`damage_record.py`).
- If the state is damaged, `needs_replacement` is set, and the node requests a snapshot (`health.py`).
- If the log or a metadata file is damaged, it is rewritten from memory.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from kvstore.protocol.alarms import STATE_DAMAGED
from kvstore.protocol.errors import StartupError
from kvstore.raft.flush import StateFlusher
from kvstore.raft.health.damage_record import DamageRecord
from kvstore.raft.log.storage_failure import HEADROOM_BYTES, is_damage_confirmed
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import StateMachine
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.system.env import Environment, Log
from kvstore.system.shortage import exhausted_resource, is_io_error

# The backoff after an I/O error. Each attempt flushes the state, and may read all of it.
BACKOFF_MIN_S = 1.0
BACKOFF_MAX_S = 300.0
_ADVICE = (
    "The state is repaired automatically from a healthy voter: start one, or promote a healthy learner. Until then, "
    "disk usage grows, and the node may not survive a restart. If no node is healthy, try `kvstore backup` now. If it "
    "fails, a continuous backup may have stalled too: see where it ends with `kvstore backup --check`, and save the "
    "later writes, which a restore loses. Then stop the node, move its directory aside, and restore the latest backup"
)


class IntegrityChecker:
    def __init__(
        self,
        env: Environment,
        data_dir: str,
        wal: Wal,
        machine: StateMachine,
        flusher: StateFlusher,
        snapshots: Snapshots,
        state_directory: StateDirectory,
        log: Log,
    ) -> None:
        """Load the identity files, so that they can be restored later. Raises OSError."""
        self._env = env
        self._data_dir = data_dir
        self._log = log
        self._wal = wal
        self._machine = machine
        self._flusher = flusher
        self._snapshots = snapshots
        self._state_directory = state_directory
        paths = filter(env.files.exists, (f"{data_dir}/META", f"{data_dir}/KEY"))
        self._identity_files = {path: env.files.read(path) for path in paths}
        self.record = DamageRecord(state_directory, env.clock, log)
        self.needs_replacement = self._is_running = False
        self._failing_since = self._verify_at = math.inf

    def step(self, now: float, *, is_syncing: bool) -> None:
        """Start a verification if one is due, and rewrite a damaged log. Raises OSError."""
        wal = self._wal
        self.record.step(now)
        if not self._machine.damage:  # an ordinary snapshot may have replaced the state
            self.needs_replacement = False
        if (self._machine.damage or self.record.unrepaired_damage) and not self.needs_replacement:
            self._verify_at = min(self._verify_at, now + self._backoff_s(now))
        if now >= self._verify_at and not self._is_running:
            self._verify()
        if wal.damage and not is_syncing and self._env.files.space(self._data_dir)[0] > wal.size_bytes + HEADROOM_BYTES:
            self._report_rewrite(wal.damage)
            wal.rewrite()

    def request(self) -> None:
        """Verify all files at the next step, unless a verification is running."""
        self._verify_at = -math.inf

    def confirm_suspected_damage(self) -> None:
        """Record damage without a further verification, before a snapshot replaces the evidence. Raises OSError."""
        damage = self._machine.damage
        if damage and (self.needs_replacement or not is_io_error(damage)):
            self.record.on_confirmed(damage)
        self.record.save()

    def _verify(self) -> None:
        self._is_running = True
        verify_log = self._wal.start_verification()
        was_suspect = bool(self._machine.damage)

        def work(scratch_path: str, is_cancelled: Callable[[], bool]) -> tuple[str, str]:
            log_damage = verify_log(is_cancelled)
            try:
                self._machine.verify(scratch_path, is_cancelled)
            except (OSError, StartupError) as error:
                if exhausted_resource(error):
                    raise
                return log_damage, str(error)
            return log_damage, ""

        def done(damage: tuple[str, str], error: BaseException | None) -> None:
            # A flush persists the result, and reveals whether the storage needs to be reopened.
            self._flusher.is_requested |= was_suspect or bool(self._machine.damage)
            self._is_running = False
            if error is None:
                self._on_verified(*damage)
            else:
                self._on_failure(str(error), retry=True)

        self._snapshots.run_in_background(work, done)

    def _on_verified(self, log_damage: str, state_damage: str) -> None:
        failing_s = self._env.clock.monotonic() - self._failing_since
        if not state_damage:
            self.record.on_intact()
        elif not is_io_error(state_damage):  # an I/O error may turn out to be transient, however long it has lasted
            self.record.on_confirmed(state_damage)
        self.needs_replacement = is_damage_confirmed(state_damage, failing_s)
        if self.needs_replacement:
            self._log.error("serving with a damaged state", alarm=STATE_DAMAGED, advice=_ADVICE)
        if is_damage_confirmed(log_damage, failing_s):
            self._wal.damage = log_damage
        errors = [damage for damage in (log_damage, state_damage) if damage]
        try:
            self._restore_metadata_files()
        except OSError as error:
            errors.append(str(error))
        if errors:
            self._on_failure("; ".join(errors), retry=any(map(is_io_error, errors)))
        else:
            self._failing_since = self._verify_at = math.inf
            self._log.info("scrub has verified all files")

    def _on_failure(self, error: str, *, retry: bool) -> None:
        self._log.error("scrub failed", error=error)
        now = self._env.clock.monotonic()
        self._failing_since = min(self._failing_since, now) if retry else math.inf
        self._verify_at = now + self._backoff_s(now) if retry else math.inf

    def _backoff_s(self, now: float) -> float:
        return min(max(BACKOFF_MIN_S, now - self._failing_since), BACKOFF_MAX_S)

    def _restore_metadata_files(self) -> None:
        files = self._env.files
        for path, content in (*self._identity_files.items(), self._state_directory.pointer()):
            if not files.exists(path) or files.read_uncached(path) != content:
                self._report_rewrite(f"{path} was damaged or missing")
                files.replace(path, content)

    def _report_rewrite(self, damage: str) -> None:
        self._log.error("rewriting a damaged file", alarm=STATE_DAMAGED, reason=damage)
        self._state_directory.record_rewrite(damage)
