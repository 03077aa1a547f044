"""Decides whether a running node accepts a snapshot, and installs it.

A snapshot either brings a lagging follower up to date, or replaces a damaged state (`health/health.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.errors import InternalError, KvError, Refused, Unavailable
from kvstore.raft.applier import Applier
from kvstore.raft.conflicts import Conflicts
from kvstore.raft.health.health import StateHealth
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.storage import NodeStorage
from kvstore.raft.wire import messages
from kvstore.system.env import Environment, Log


class SnapshotInstaller:
    """The `SnapshotHandler` of a running node.

    `on_installed()` must rebuild everything that depends on the log and the state. `acknowledge(peer, index)` tells the
    sender that this node has the entries up to `index`. `on_failure(error)` must take the node out of consensus.
    """

    def __init__(
        self,
        node: Consensus,
        env: Environment,
        storage: NodeStorage,
        roster: Roster,
        snapshots: Snapshots,
        health: StateHealth,
        conflicts: Conflicts,
        applier: Applier,
        log: Log,
        *,
        on_installed: Callable[[], None],
        acknowledge: Callable[[str, int], None],
        on_failure: Callable[[KvError], None],
    ) -> None:
        self._node = node
        self._env = env
        self._storage = storage
        self._roster = roster
        self._snapshots = snapshots
        self._health = health
        self._conflicts = conflicts
        self._applier = applier
        self._log = log
        self._on_installed = on_installed
        self._acknowledge = acknowledge
        self._on_failure = on_failure

    def snapshot_offered(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        if self._health.awaits_replacement and self._node.is_active:
            rejection = self._validate_snapshot(peer, checkpoint)
            return rejection or self._health.check_replacement(peer, checkpoint)
        if not self._node.is_active or self._node.is_leader:
            return Unavailable("this node cannot accept a snapshot now", code="unavailable")
        if rejection := self._validate_snapshot(peer, checkpoint):
            return rejection
        if not self._log_covers(checkpoint) and self._roster.is_outdated(checkpoint.members):
            reason = f"the leader {peer} has offered a later snapshot with an earlier configuration"
            self._env.scheduler.call_soon(self._conflicts.on_contradicted, peer, reason)
            return Refused(reason, code="log_conflict")
        return None

    def _validate_snapshot(self, peer: str, checkpoint: Checkpoint) -> KvError | None:
        if not self._roster.may_lead(peer, self._node.leader):
            return Refused(f"{peer} is not a known voter, so it cannot send a snapshot", code="not_voter")
        return messages.check_snapshot_position(checkpoint, self._storage.wal.term, self._env.clock.wall_ms())

    def is_snapshot_redundant(self, checkpoint: Checkpoint) -> bool:
        if not self._node.is_active or self._node.is_leader or self._health.awaits_replacement:
            return False
        return self._log_covers(checkpoint)

    def snapshot_received(
        self, peer: str, checkpoint: Checkpoint, path: str, finish: Callable[[KvError | None], None]
    ) -> None:
        """Install the verified checkpoint in `path`, unless the log has caught up in the meantime."""
        if self._health.awaits_replacement:
            if rejection := self.snapshot_offered(peer, checkpoint):
                finish(rejection)
            else:
                self._health.replace_state(path, finish)
            return
        busy = self._storage.sync.running or self._storage.flusher.running or self._snapshots.is_using_machine
        if not self._node.is_active or self._node.is_leader or busy:
            finish(Unavailable("this node cannot accept a snapshot now", code="unavailable"))
            return
        if rejection := self._validate_snapshot(peer, checkpoint):  # the peer may since have been removed
            finish(rejection)
            return
        if not self._log_covers(checkpoint):
            if failure := self._install(peer, checkpoint, path):
                self._on_failure(failure)
                finish(failure)
                return
            self._snapshots.installed_count += 1
            self._snapshots.cancel_all()  # a follower may be serving a repair
            self._on_installed()
        finish(None)
        self._acknowledge(peer, checkpoint.index)

    def _install(self, peer: str, checkpoint: Checkpoint, path: str) -> KvError | None:
        """Replace the state and the log. Return the error with which the node must leave consensus, or None."""
        self._log.info("installing a snapshot", index=checkpoint.index, term=checkpoint.term, sender=peer)
        self._applier.cancel()
        try:
            self._health.keep_disputed_state(peer)
            self._health.integrity.confirm_suspected_damage()
            self._storage.install(path, checkpoint)
        except (OSError, MemoryError) as error:
            return self._storage.diagnose(error)
        except Exception as error:
            # The state may be closed now, so nothing can be applied or read here until a restart.
            return InternalError(f"could not open the snapshot from {peer}: {error!r}", code="state_damaged")
        return None

    def _log_covers(self, checkpoint: Checkpoint) -> bool:
        """Return whether the log already covers the checkpoint, so that installing it could lose entries."""
        return (
            self._node.committed >= checkpoint.index or self._storage.wal.term_at(checkpoint.index) == checkpoint.term
        )
