"""Replication flow control: decides which peers receive appends, and which need a snapshot.

The engine sends only to peers that are marked as connected. A peer is marked as disconnected while its send queue is
full, so that a slow peer cannot pull the whole log into memory (fault 20). The same applies while it needs a snapshot,
because it would reject every append. This module then sends it heartbeats, to keep it from starting an election.

The entries after a snapshot are retained until the peer has received them, up to 1.5 times the snapshot's size plus a
margin. For example, if 3 GB are written while a 1 GB snapshot is sent, the peer's link is slower than the write rate,
and it can never catch up. The leader then drops the entries and raises an alarm.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from msgspec import Struct

from kvstore.protocol.alarms import ENTRIES_LOST, FOLLOWER_STALLED, FOLLOWER_TOO_SLOW, SNAPSHOT_FAILED, STATE_DAMAGED
from kvstore.protocol.errors import KvError
from kvstore.raft.engine import Engine
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.wire.messages import Message, ReadProbe
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Environment, Log

# The backoff after a failed snapshot. Each attempt costs a flush, and a peer with a full disk would only fail again.
SNAPSHOT_BACKOFF_S = 5.0
# While a peer catches up, the log may grow to this multiple of its snapshot's size, plus `LOG_MARGIN_BYTES`. The slack
# covers the usual log tail, write bursts, and the time that the peer takes to verify the snapshot.
LOG_TO_SNAPSHOT_RATIO_MAX = 1.5
LOG_MARGIN_BYTES = 512 * 1024 * 1024
# How long entries are retained for a peer that disconnects while catching up; long enough for a restart.
RECONNECT_GRACE_S = 60.0
# A peer has caught up when it lags by at most this many entries plus 1% of the log. Under load, some entries are always
# in flight.
_IN_FLIGHT_ALLOWANCE = 16
# Lost entries are resent almost immediately, so keep the alarm active long enough for an operator to be alerted.
ENTRIES_LOST_ALARM_TTL_S = 600.0
# A node under repair renews this alarm every few seconds. Afterwards, it reports the alarm itself.
DAMAGE_ALARM_TTL_S = 5.0


class _CatchUp(Struct):
    """A peer that needs the entries after a snapshot, which it is receiving or has installed."""

    connected_at: float
    index: int = 0  # the snapshot's last index, or 0 until the snapshot is written
    snapshot_bytes: int = 0


class Replicas:
    """The replication state of each peer.

    `send(peer, message)` must send without waiting for a sync. `wake()` schedules a loop iteration.
    """

    def __init__(
        self,
        engine: Engine,
        env: Environment,
        transport: Transport,
        snapshots: Snapshots,
        send: Callable[[str, Message], None],
        wake: Callable[[], None],
        log: Log,
        *,
        heartbeat_s: float,
    ) -> None:
        self._engine = engine
        self._env = env
        self._transport = transport
        self._snapshots = snapshots
        self._send = send
        self._wake = wake
        self._log = log
        self._heartbeat_s = heartbeat_s
        self._congested_peers: set[str] = set()  # peers whose send queue is full
        self._need_snapshot: set[str] = set()  # peers whose snapshot has not started yet
        self._receiving: set[str] = set()
        self._repairing: set[str] = set()  # peers receiving a repair snapshot, which may still accept appends
        self._catching_up: dict[str, _CatchUp] = {}
        self._alarms: dict[str, str] = {}  # by peer
        self._temporary_alarms: dict[str, dict[str, float]] = {}  # peer -> temporary alarm -> expiry time
        self._stalled_peers: list[str] = []
        self._next_heartbeat_at = 0.0
        self._retry_at: dict[str, float] = {}  # when each member's failed snapshot may be retried

    def update_connected(self, peer: str) -> None:
        is_ready = peer not in self._congested_peers and peer not in self._receiving and peer not in self._need_snapshot
        self._engine.set_connected(peer, is_ready and self._transport.connected(peer))

    def peer_up(self, peer: str) -> None:
        self._congested_peers.discard(peer)
        self.update_connected(peer)

    def peer_down(self, peer: str) -> None:
        if peer not in self._alarms:  # a peer reconnects after its repair, and should not face a backoff
            self._retry_at.pop(peer, None)
        self._congested_peers.discard(peer)
        self._engine.set_connected(peer, False)

    def on_append_dropped(self, peer: str, first_unsent: int) -> None:
        """Pause a peer whose send queue is full, and resume from `first_unsent` once it drains."""
        if self._transport.connected(peer):
            self._congested_peers.add(peer)
        self._engine.set_connected(peer, False)
        self._engine.set_next_index(peer, min(first_unsent, self._engine.next_index(peer)))

    def pause(self, peer: str) -> None:
        """Stop sending to a peer until the next iteration."""
        self._engine.set_connected(peer, False)
        self._env.scheduler.call_soon(self._resume, peer)

    def _resume(self, peer: str) -> None:
        self.update_connected(peer)
        self._wake()

    def schedule_snapshot(self, peer: str) -> None:
        """Mark a peer as needing a snapshot. This is called from inside the engine, so `step` starts the transfer."""
        self._need_snapshot.add(peer)
        if peer not in self._receiving:
            self._catching_up.pop(peer, None)  # the entries that it needs have been compacted
        self._engine.set_connected(peer, False)

    def lowest_needed(self, flushed_index: int) -> int:
        """Return the lowest log index that peers still need after a flush at `flushed_index`.

        Dropping the entries that follow a peer's snapshot would force it to fetch another snapshot.
        """
        now = self._env.clock.monotonic()
        lowest = flushed_index
        for peer, catch_up in list(self._catching_up.items()):
            if self._transport.connected(peer):
                catch_up.connected_at = now
            # Keep the peer's last entry too, because an append carries the term of the preceding entry.
            match = 0 if peer in self._receiving else self._engine.match_index(peer)
            peer_index = max(catch_up.index, match)
            log_bytes = self._engine.wal.bytes_from(peer_index) if peer_index else 0
            if match >= flushed_index or now > catch_up.connected_at + RECONNECT_GRACE_S:
                del self._catching_up[peer]
            elif log_bytes > catch_up.snapshot_bytes * LOG_TO_SNAPSHOT_RATIO_MAX + LOG_MARGIN_BYTES:
                del self._catching_up[peer]
                self._raise_alarm(
                    peer,
                    FOLLOWER_TOO_SLOW,
                    f"it lags by {log_bytes} bytes after a snapshot of {catch_up.snapshot_bytes} bytes: its network "
                    "or disk cannot keep up; upgrade them, or reduce the write rate",
                )
            else:
                lowest = min(lowest, peer_index)
        return lowest

    @property
    def alarms(self) -> tuple[str, ...]:
        """The alarms about peers, each as `alarm:peer`."""
        now = self._env.clock.monotonic()
        return (
            *(f"{alarm}:{peer}" for peer, alarm in sorted(self._alarms.items())),
            *(f"{FOLLOWER_STALLED}:{peer}" for peer in self._stalled_peers),
            *(
                f"{alarm}:{peer}"
                for peer, expiries in self._temporary_alarms.items()
                for alarm, expires_at in expiries.items()
                if expires_at > now
            ),
        )

    def on_entries_lost(self, peer: str) -> None:
        self._log.error("peer has lost entries", peer=peer, acknowledged=self._engine.match_index(peer))
        self._temporary_alarms.setdefault(peer, {})[ENTRIES_LOST] = (
            self._env.clock.monotonic() + ENTRIES_LOST_ALARM_TTL_S
        )
        self._engine.forget_acks(peer)

    def set_stalled(self, peers: list[str]) -> None:
        """Set the stalled peers, ignoring those that are receiving a snapshot or already have an alarm."""
        previous = self._stalled_peers
        self._stalled_peers = [peer for peer in peers if peer not in (*self._receiving, *self._alarms)]
        for peer in self._stalled_peers:
            if peer not in previous:
                self._log.warning("peer is not making progress", peer=peer, alarm=FOLLOWER_STALLED)

    def report_damage(self, peer: str, now: float) -> None:
        self._temporary_alarms.setdefault(peer, {})[STATE_DAMAGED] = now + DAMAGE_ALARM_TTL_S

    def repair(self, peer: str, now: float) -> None:
        """Send a snapshot to a peer that must replace its state. Also used by followers."""
        if peer not in self._receiving | self._repairing and now >= self._retry_at.get(peer, now):
            self._log.info("peer needs a snapshot", peer=peer)
            self._repairing.add(peer)
            self._snapshots.send(peer, partial(self._on_repair_sent, peer))

    def _on_repair_sent(self, peer: str, error: KvError | None, _checkpoint: Checkpoint | None) -> None:
        self._repairing.discard(peer)
        if error is not None:
            self._on_snapshot_sent(peer, error, None)

    def _raise_alarm(self, peer: str, alarm: str, reason: str) -> None:
        if self._alarms.get(peer) != alarm:
            self._alarms[peer] = alarm
            self._log.error("peer cannot catch up", peer=peer, alarm=alarm, reason=reason)

    @property
    def due(self) -> float | None:
        """The deadline for the next call to `step`, or None."""
        return self._next_heartbeat_at if self._receiving or self._need_snapshot else None

    def step(self, now: float) -> None:
        """Start any snapshots that are due, and send heartbeats. The leader calls this once per loop iteration."""
        if self._alarms:
            for peer in [peer for peer in self._alarms if self._is_up_to_date(peer)]:
                del self._alarms[peer]
                self._log.info("peer has caught up", peer=peer)
        if not (self._need_snapshot or self._receiving):
            return
        self._need_snapshot -= self._receiving
        due = {peer for peer in self._need_snapshot - self._repairing if now >= self._retry_at.get(peer, now)}
        self._need_snapshot -= due
        for peer in sorted(due):
            self._catching_up[peer] = _CatchUp(now)
            self._log.info("peer needs a snapshot", peer=peer)
            self._receiving.add(peer)
            self._snapshots.send(peer, partial(self._on_snapshot_sent, peer))
        if now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + self._heartbeat_s
            for peer, catch_up in self._catching_up.items():
                if not catch_up.index and (offer := self._snapshots.offer_to(peer)) is not None:
                    catch_up.index, catch_up.snapshot_bytes = offer.index, sum(file.size_bytes for file in offer.files)
            for peer in sorted(self._receiving | self._need_snapshot):
                self._send(peer, ReadProbe(self._engine.term, 0))

    def _is_up_to_date(self, peer: str) -> bool:
        wal = self._engine.wal
        in_flight = _IN_FLIGHT_ALLOWANCE + len(wal.entries) // 100
        return self._engine.match_index(peer) >= max(wal.first_index, wal.last_index - in_flight)

    def _on_snapshot_sent(self, peer: str, error: KvError | None, checkpoint: Checkpoint | None) -> None:
        self._receiving.discard(peer)
        if checkpoint is not None:
            self._retry_at.pop(peer, None)
            if peer in self._catching_up:
                self._catching_up[peer].index = checkpoint.index
            self._engine.set_next_index(peer, checkpoint.index + 1)
            self._log.info("snapshot sent", peer=peer, index=checkpoint.index)
        else:
            self._log.warning("snapshot not sent", peer=peer, error=str(error))
            self._catching_up.pop(peer, None)
            # "closed" means that this node cancelled the snapshot, so the peer is not at fault.
            if error is not None and error.code != "closed":
                self._retry_at[peer] = self._env.clock.monotonic() + SNAPSHOT_BACKOFF_S
                if error.code != "snapshot_declined" and self._engine.is_leader and self._transport.connected(peer):
                    self._raise_alarm(peer, SNAPSHOT_FAILED, str(error))
        self.update_connected(peer)
        self._wake()

    def set_members(self, names: Collection[str]) -> None:
        self._need_snapshot.intersection_update(names)
        for by_peer in (self._catching_up, self._alarms, self._retry_at, self._temporary_alarms):
            for peer in by_peer.keys() - set(names):
                del by_peer[peer]
        for peer in (self._receiving | self._repairing) - set(names):
            self._snapshots.cancel(peer)

    def leadership_lost(self) -> None:
        self._need_snapshot.clear()
        self._catching_up.clear()
        self._alarms.clear()
        self._stalled_peers.clear()
        self._snapshots.cancel_all()
