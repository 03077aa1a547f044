"""Decides what a running node does when its state, or a peer's, is damaged or differs from the other replicas'.

- If its files are damaged (`integrity.py`), the node keeps serving, gives up any leadership, and asks the voters for a
  snapshot. Once one arrives, the node leaves consensus, and the server reopens it with that state.
- If it is outvoted (`divergence.py`), the node leaves consensus immediately, and the server starts a `Repair`
  (`snapshot/repair.py`). With `repairs_divergence` disabled, it only raises an alarm.
- If a peer asks for a snapshot, the node sends one, provided that its own state is intact and recent enough.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from kvstore.protocol.alarms import REPLICAS_DIFFER, STATE_DAMAGED
from kvstore.protocol.errors import KvError, StartupError
from kvstore.raft.flush import StateFlusher
from kvstore.raft.health.divergence import DivergenceDetector
from kvstore.raft.health.integrity import IntegrityChecker
from kvstore.raft.log.storage_failure import StateDamaged
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.raft.model.members import Configuration
from kvstore.raft.replicas import Replicas
from kvstore.raft.snapshot.repair import (
    REPAIRS_MAX,
    REQUEST_TIMEOUT_MIN_S,
    RETAINED_LOG_BYTES,
    SnapshotRequester,
    recurrence_advice,
)
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.snapshot.state_directory import DIVERGED_NOTE, StateDirectory
from kvstore.raft.wire.messages import SnapshotRequest, StateReport
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Environment, Files, Log
from kvstore.system.rate_limited_log import RateLimitedLog


def check_not_outvoted(config: RaftConfig, files: Files, directory: StateDirectory) -> None:
    """Raise `StartupError` if the state is marked as outvoted. If repairs are disabled, remove the mark instead."""
    if reason := directory.read_note(DIVERGED_NOTE):
        if config.repairs_divergence:
            raise StartupError(reason.decode(errors="replace"), code="state_damaged")  # the server starts a repair
        files.remove(f"{directory.current()}/{DIVERGED_NOTE}")  # the operator has accepted this state


class StateHealth:
    """The checks and repairs of one running node. `on_failure(error)` must take the node out of consensus.

    Do not keep a reference to `divergence`, because `on_state_loaded` replaces it.
    """

    def __init__(
        self,
        node: Consensus,
        config: RaftConfig,
        env: Environment,
        data_dir: str,
        wal: Wal,
        machine: StateMachine,
        directory: StateDirectory,
        flusher: StateFlusher,
        snapshots: Snapshots,
        roster: Roster,
        transport: Transport,
        log: Log,
        on_failure: Callable[[KvError], None],
    ) -> None:
        self._node = node
        self._name = config.name
        self._repairs_divergence = config.repairs_divergence
        self._wal = wal
        self._machine = machine
        self._directory = directory
        self._flusher = flusher
        self._transport = transport
        self._log = log
        self._limited_log = RateLimitedLog(log, env.clock)
        self._on_failure = on_failure
        self.integrity = IntegrityChecker(env, data_dir, wal, machine, flusher, snapshots, directory, log)
        self.divergence: DivergenceDetector
        self._requests = SnapshotRequester(roster, transport, snapshots.receiver)
        self._request_at = -math.inf
        self._min_index = 0  # minimum index of a replacement snapshot, or 0 if none is needed

    def on_state_loaded(self) -> None:
        """Start comparing the state with the peers'. Call this at startup, and after each snapshot install."""
        self.divergence = DivergenceDetector(
            self._name, self._machine, self._directory, self._flusher, self._transport, self._log
        )

    def check(self, now: float, members: Configuration, replicas: Replicas, *, is_syncing: bool) -> None:
        """Look for damage and divergence, and start or continue a repair. Raises OSError."""
        self.integrity.step(now, is_syncing=is_syncing)
        if not self.integrity.needs_replacement:
            self._min_index = 0
        elif now >= self._request_at:
            self._request_repair(now, members, replicas)
        self.divergence.step(now, members)
        if (reason := self.divergence.outvoted_reason) and self._repairs_divergence:
            self._machine.flush()  # after the note is written, no restart replays the log into this state
            self._directory.write_note(DIVERGED_NOTE, reason.encode())
            self._on_failure(StateDamaged(reason))

    def alarms(self) -> list[str]:
        """Return the alarms about differing replicas and about this node's files, each as `alarm:node`."""
        directory = self._directory
        if directory.has_damaged or directory.has_diverged:
            with suppress(OSError):  # the alarms stay on
                directory.quarantined()  # an operator clears them by deleting the quarantined files
        suspects = self.divergence.suspects
        if directory.has_diverged:
            suspects.add(self._name)
        alarms = [f"{REPLICAS_DIFFER}:{name}" for name in sorted(suspects)]
        if self._machine.damage or self._wal.damage or directory.has_damaged or self.integrity.record.keeps_alarm:
            alarms.append(f"{STATE_DAMAGED}:{self._name}")
        return alarms

    # --- peers --------------------------------------------------------------------------------------------------------

    def peer_up(self, peer: str, now: float, members: Configuration) -> None:
        self.divergence.peer_up(peer, now, members)
        self._requests.reset_backoff()

    def receive(self, peer: str, message: SnapshotRequest | StateReport, now: float, replicas: Replicas) -> None:
        if isinstance(message, StateReport):
            self.divergence.on_report(peer, message)
            return
        if peer not in self.divergence.suspects:  # an outvoted peer has intact files, and another alarm
            replicas.report_damage(peer, now)
        is_intact = not self._machine.damage and not self.divergence.outvoted_reason
        if is_intact and self._machine.applied_index >= message.min_index:
            replicas.repair(peer, now)

    def keep_disputed_state(self, sender: str) -> None:
        """Prevent a snapshot from discarding a state that differs from a peer's, and the alarm with it."""
        is_disputed = bool({self._name, sender} & self.divergence.suspects)
        if is_disputed and self._directory.completed_repairs() < REPAIRS_MAX:
            reason = f"the state of {self._name} differed from another replica's when {sender} sent a snapshot"
            self._directory.write_note(DIVERGED_NOTE, reason.encode())

    # --- replacing a damaged state ------------------------------------------------------------------------------------

    @property
    def awaits_replacement(self) -> bool:
        return self._min_index > 0

    def _request_repair(self, now: float, members: Configuration, replicas: Replicas) -> None:
        """Request a snapshot to replace the damaged state, and transfer leadership to an intact voter if possible."""
        self._request_at = now + REQUEST_TIMEOUT_MIN_S
        may_repair = self._directory.completed_repairs() < REPAIRS_MAX
        if not may_repair:
            advice = recurrence_advice(self._directory)
            self._limited_log.warning(f"the damage recurs after {REPAIRS_MAX} repairs", "repair", advice=advice)
        elif members.voters != {self._name}:
            self._min_index = max(self._min_index or self._machine.applied_index, self._wal.first_index)
        self._requests.send(now, self._min_index, wants_snapshot=may_repair)
        node = self._node
        for peer in sorted(members.voters & node.alive() - {self._name}):
            is_intact = f"{STATE_DAMAGED}:{peer}" not in replicas.alarms
            if node.accepting and is_intact and node.match_index(peer) >= node.committed:
                node.transfer(peer, lambda _error: None)  # the next round tries again

    def lowest_needed(self, index: int) -> int:
        """Return the lowest log index to retain: `index`, or less if the replacement may need earlier entries."""
        is_retained = self._min_index and self._wal.cost_bytes < RETAINED_LOG_BYTES
        return min(index, self._min_index) if is_retained else index

    def check_replacement(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        """Return why the snapshot cannot replace the damaged state, or None."""
        return self._requests.check_offer(peer, checkpoint, max(self._min_index, self._wal.first_index))

    def replace_state(self, path: str, finish: Callable[[KvError | None], None]) -> None:
        """Stop, so that the server reopens this node with the snapshot, which may be older than the damaged state."""
        self._directory.retain(path)
        finish(None)
        self._on_failure(StateDamaged(self._machine.damage, replacement=path))
