"""Decides which peers the engine may send to, and which peers get a snapshot.

The engine sends only to peers that it believes to be connected. It is told so only if the connection has room and no
snapshot is on its way. So a slow peer cannot put the whole log in memory (fault 20). And a peer that needs entries
older than our log gets no appends, which it could only refuse.

While a peer receives a snapshot, this module sends it heartbeats. Otherwise the peer would start an election.

The log keeps the entries after a snapshot until the peer has them. For this, the log may grow by the size of the
snapshot, plus a margin. Example: if 3 GB are written while a snapshot of 1 GB is sent, the peer's link is slower than
the writes, and it can never catch up. The leader then drops the entries, and raises an alarm.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from msgspec import Struct

from kvstore.protocol.alarms import ENTRIES_LOST, FOLLOWER_STALLED, SNAPSHOT_FAILED, STATE_DAMAGED, TOO_SLOW
from kvstore.protocol.errors import KvError
from kvstore.raft.engine import Engine
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.wire.messages import Message, ReadProbe
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Environment, Log

# The wait after a failed snapshot. A peer whose disk is full cannot take the next one either, and each
# costs a flush here.
RETRY_S = 5.0
# For a peer that catches up, the log may grow to this many times the size of its snapshot, plus `LOG_MARGIN_BYTES`. The
# margins are for the usual tail of the log, for bursts, and for the time in which the peer checks the snapshot.
LOG_PER_SNAPSHOT_BYTE = 1.5
LOG_MARGIN_BYTES = 512 * 1024 * 1024
# The log waits this long for a peer that catches up and is not connected. In this time a peer can restart.
AWAY_S = 60.0
# An alarm ends when the peer lacks at most this many entries, plus a hundredth of the log. Under load, even a fast peer
# always lacks some.
_UNDER_WAY_MIN = 16
# Lost entries are resent within moments, so the alarm stays on long enough for a person to be told.
LOST_ALARM_S = 600.0
# A node that is being repaired says so every few seconds. Afterwards it raises the alarm itself.
DAMAGED_ALARM_S = 5.0


class _CatchUp(Struct):
    """A peer that needs the entries after a snapshot, which it is receiving or has installed."""

    connected_at: float
    index: int = 0  # of the snapshot's last entry; 0 until the snapshot is written
    snapshot_bytes: int = 0


class Replicas:
    """The peers of a leader. `send(peer, message)` sends without waiting for the log. `wake()` asks for an
    iteration."""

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
        self._no_room: set[str] = set()  # their connection has no room, until the transport reports that it was drained
        self._need_snapshot: set[str] = set()  # they need a snapshot, and it has not begun yet
        self._receiving: set[str] = set()
        self._repairing: set[str] = set()  # they receive a snapshot too, but may still be appending entries
        self._catching_up: dict[str, _CatchUp] = {}
        self._alarms: dict[str, str] = {}  # by peer
        self._expiring: dict[str, dict[str, float]] = {}  # by peer: alarms that end by themselves, and when
        self._stalled: list[str] = []
        self._alive_due = 0.0
        self._retry_at: dict[str, float] = {}  # when a peer gets its next snapshot after one failed; only members

    def connect(self, peer: str) -> None:
        """Tell the engine whether it may send to a peer now."""
        free = peer not in self._no_room and peer not in self._receiving and peer not in self._need_snapshot
        self._engine.set_connected(peer, free and self._transport.connected(peer))

    def up(self, peer: str) -> None:
        self._no_room.discard(peer)
        self.connect(peer)

    def down(self, peer: str) -> None:
        if peer not in self._alarms:  # a peer reconnects after its repair, and must not wait for a retry then
            self._retry_at.pop(peer, None)
        self._no_room.discard(peer)
        self._engine.set_connected(peer, False)

    def append_not_sent(self, peer: str, first_unsent: int) -> None:
        """Note that the connection had no room for an append. Continue from `first_unsent` once there is room."""
        if self._transport.connected(peer):
            self._no_room.add(peer)
        self._engine.set_connected(peer, False)
        self._engine.set_next_index(peer, min(first_unsent, self._engine.next_index(peer)))

    def pause(self, peer: str) -> None:
        """Stop sending to a peer for this iteration, because it was sent enough. Continue in the next iteration."""
        self._engine.set_connected(peer, False)
        self._env.scheduler.call_soon(self._resume, peer)

    def _resume(self, peer: str) -> None:
        self.connect(peer)
        self._wake()

    def needs_snapshot(self, peer: str) -> None:
        """Note that a peer needs entries older than our log. The engine calls this, so `step` starts the snapshot."""
        self._need_snapshot.add(peer)
        if peer not in self._receiving:
            self._catching_up.pop(peer, None)  # the log no longer holds the entries that it needs
        self._engine.set_connected(peer, False)

    def lowest_needed(self, flushed: int) -> int:
        """Return the lowest log index to keep after a flush at `flushed`, for peers that are catching up.

        If the entries after a snapshot were dropped before the peer has installed it, the peer would need another
        snapshot.
        """
        now, lowest = self._env.clock.monotonic(), flushed
        for peer, catch_up in list(self._catching_up.items()):
            if self._transport.connected(peer):
                catch_up.connected_at = now
            # Keep also the last entry that the peer holds: an append names the term of the entry before it.
            match = 0 if peer in self._receiving else self._engine.match_index(peer)
            held = max(catch_up.index, match)
            log_bytes = self._engine.wal.bytes_from(held) if held else 0
            if match >= flushed or now > catch_up.connected_at + AWAY_S:
                del self._catching_up[peer]
            elif log_bytes > catch_up.snapshot_bytes * LOG_PER_SNAPSHOT_BYTE + LOG_MARGIN_BYTES:
                del self._catching_up[peer]
                self._raise_alarm(
                    peer,
                    TOO_SLOW,
                    f"it lacks {log_bytes} bytes of the log after a snapshot of {catch_up.snapshot_bytes} bytes: its "
                    "link or its disk is slower than the writes; make them faster, or write less",
                )
            else:
                lowest = min(lowest, held)
        return lowest

    @property
    def alarms(self) -> tuple[str, ...]:
        """The alarms about peers, each as `alarm:peer`."""
        now = self._env.clock.monotonic()
        return (
            *(f"{alarm}:{peer}" for peer, alarm in sorted(self._alarms.items())),
            *(f"{FOLLOWER_STALLED}:{peer}" for peer in self._stalled),
            *(f"{alarm}:{peer}" for peer, ends in self._expiring.items() for alarm, end in ends.items() if end > now),
        )

    def lost_entries(self, peer: str) -> None:
        """Stop counting the acknowledgements of a peer whose disk has lost entries, and raise an alarm."""
        self._log.error("peer has lost entries", peer=peer, acknowledged=self._engine.match_index(peer))
        self._expiring.setdefault(peer, {})[ENTRIES_LOST] = self._env.clock.monotonic() + LOST_ALARM_S
        self._engine.forget_acks(peer)

    def set_stalled(self, peers: list[str]) -> None:
        """Raise an alarm for these peers, except for those that receive a snapshot or have an alarm already."""
        before, self._stalled = self._stalled, [one for one in peers if one not in (*self._receiving, *self._alarms)]
        for peer in self._stalled:
            if peer not in before:
                self._log.warning("peer makes no progress", peer=peer, alarm=FOLLOWER_STALLED)

    def repair(self, peer: str, now: float, *, sends_snapshot: bool) -> None:
        """Raise an alarm for a peer whose state is damaged, and perhaps send it a snapshot. Followers do this too."""
        self._expiring.setdefault(peer, {})[STATE_DAMAGED] = now + DAMAGED_ALARM_S
        if sends_snapshot and peer not in self._receiving | self._repairing and now >= self._retry_at.get(peer, now):
            self._log.info("peer needs a snapshot", peer=peer)
            self._repairing.add(peer)
            self._snapshots.send(peer, partial(self._repair_sent, peer))

    def _repair_sent(self, peer: str, error: KvError | None, _sent: Checkpoint | None) -> None:
        self._repairing.discard(peer)
        if error is not None:
            self._sent(peer, error, None)

    def _raise_alarm(self, peer: str, alarm: str, reason: str) -> None:
        if self._alarms.get(peer) != alarm:
            self._alarms[peer] = alarm
            self._log.error("peer cannot catch up", peer=peer, alarm=alarm, reason=reason)

    @property
    def due(self) -> float | None:
        """When to call `step` next even if nothing else happens; None if there is no need."""
        return self._alive_due if self._receiving or self._need_snapshot else None

    def step(self, now: float) -> None:
        """Start the snapshots that are due, and send heartbeats. A leader calls this once in each loop iteration."""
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
            self._snapshots.send(peer, partial(self._sent, peer))
        if now >= self._alive_due:
            self._alive_due = now + self._heartbeat_s
            for peer, catch_up in self._catching_up.items():
                if not catch_up.index and (offer := self._snapshots.offer_to(peer)) is not None:
                    catch_up.index, catch_up.snapshot_bytes = offer.index, sum(file.size_bytes for file in offer.files)
            for peer in sorted(self._receiving | self._need_snapshot):
                self._send(peer, ReadProbe(self._engine.term, 0))

    def _is_up_to_date(self, peer: str) -> bool:
        """Return whether a peer lacks no more than the entries that may be on their way to it."""
        wal = self._engine.wal
        on_their_way = _UNDER_WAY_MIN + len(wal.entries) // 100
        return self._engine.match_index(peer) >= max(wal.first_index, wal.last_index - on_their_way)

    def _sent(self, peer: str, error: KvError | None, sent: Checkpoint | None) -> None:
        self._receiving.discard(peer)
        if sent is not None:
            self._retry_at.pop(peer, None)
            if peer in self._catching_up:
                self._catching_up[peer].index = sent.index
            self._engine.set_next_index(peer, sent.index + 1)
            self._log.info("snapshot sent", peer=peer, index=sent.index)
        else:
            self._log.warning("snapshot not sent", peer=peer, error=str(error))
            self._catching_up.pop(peer, None)
            # "closed" says nothing about the peer: this node cancelled the snapshot itself.
            if error is not None and error.code != "closed":
                self._retry_at[peer] = self._env.clock.monotonic() + RETRY_S
                if error.code != "snapshot_declined" and self._engine.is_leader and self._transport.connected(peer):
                    self._raise_alarm(peer, SNAPSHOT_FAILED, str(error))
        self.connect(peer)
        self._wake()

    def set_members(self, names: Collection[str]) -> None:
        """Replace the members. Cancel the snapshots of all others."""
        self._need_snapshot.intersection_update(names)
        for by_peer in (self._catching_up, self._alarms, self._retry_at, self._expiring):
            for peer in by_peer.keys() - set(names):
                del by_peer[peer]
        for peer in (self._receiving | self._repairing) - set(names):
            self._snapshots.cancel(peer)

    def leadership_lost(self) -> None:
        self._need_snapshot.clear()
        self._catching_up.clear()
        self._alarms.clear()
        self._stalled.clear()
        self._snapshots.cancel_all()
