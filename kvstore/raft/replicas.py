"""Decides which peers the engine may send to, and which peers get a snapshot.

The engine sends only to peers that it believes to be connected. It is told so only if the connection has room and no
snapshot is on its way. So a slow peer cannot put the whole log in memory (fault 20). And a peer that needs entries
older than our log gets no appends, which it could only refuse.

While a peer receives a snapshot, this module sends it signs of life. Otherwise the peer would start an election.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from kvstore.errors import KvError
from kvstore.raft.engine import Engine
from kvstore.raft.fsm import Checkpoint
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.wire.messages import Message, ReadProbe
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Environment, Log

# The wait after a failed snapshot. A peer whose disk is full cannot take the next one either, and each
# costs a flush here.
RETRY_S = 5.0


class Replicas:
    """The peers of a leader. `send(peer, message)` sends without waiting for the log. `wake()` asks for a turn."""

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
        self._catching_up: set[str] = set()  # they have installed a snapshot, and still need the entries after it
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
        self._no_room.discard(peer)
        self._engine.set_connected(peer, False)

    def append_not_sent(self, peer: str, first_unsent: int) -> None:
        """Note that the connection had no room for an append. Continue from `first_unsent` once there is room."""
        if self._transport.connected(peer):
            self._no_room.add(peer)
        self._engine.set_connected(peer, False)
        self._engine.set_next_index(peer, min(first_unsent, self._engine.next_index(peer)))

    def pause(self, peer: str) -> None:
        """Stop sending to a peer for this turn, because it was sent enough. Continue in the next turn."""
        self._engine.set_connected(peer, False)
        self._env.scheduler.call_soon(self._resume, peer)

    def _resume(self, peer: str) -> None:
        self.connect(peer)
        self._wake()

    def needs_snapshot(self, peer: str) -> None:
        """Note that a peer needs entries older than our log. The engine calls this, so `step` starts the snapshot."""
        self._need_snapshot.add(peer)
        self._catching_up.discard(peer)  # the log no longer holds the entries that it needs
        self._engine.set_connected(peer, False)

    def lowest_needed(self, flushed: int) -> int:
        """Return the lowest log index to keep after a flush at `flushed`, for peers that are catching up.

        If the entries after a snapshot were dropped before the peer has installed it, the peer would need another
        snapshot. The log does not wait for a peer that is not connected.
        """
        if self._receiving:
            return 0
        self._catching_up = {
            peer
            for peer in self._catching_up
            if self._engine.match_index(peer) < flushed and self._transport.connected(peer)
        }
        # Keep also the last entry that the peer holds: an append names the term of the entry before it.
        return min([flushed, *map(self._engine.match_index, self._catching_up)])

    @property
    def due(self) -> float | None:
        """When to call `step` next even if nothing else happens; None if there is no need."""
        return self._alive_due if self._receiving or self._need_snapshot else None

    def step(self, now: float) -> None:
        """Start the snapshots that are due, and send signs of life. A leader calls this once a turn."""
        if not (self._need_snapshot or self._receiving):
            return
        self._need_snapshot -= self._receiving
        due = {peer for peer in self._need_snapshot if now >= self._retry_at.get(peer, now)}
        self._need_snapshot -= due
        for peer in sorted(due):
            self._log.info("peer needs a snapshot", peer=peer)
            self._receiving.add(peer)
            self._snapshots.send(peer, partial(self._sent, peer))
        if now >= self._alive_due:
            self._alive_due = now + self._heartbeat_s
            for peer in sorted(self._receiving | self._need_snapshot):
                self._send(peer, ReadProbe(self._engine.term, 0))

    def _sent(self, peer: str, error: KvError | None, sent: Checkpoint | None) -> None:
        self._receiving.discard(peer)
        if sent is not None:
            self._retry_at.pop(peer, None)
            self._catching_up.add(peer)
            self._engine.set_next_index(peer, sent.index + 1)
            self._log.info("snapshot sent", peer=peer, index=sent.index)
        else:
            self._log.warning("snapshot not sent", peer=peer, error=str(error))
            # "closed" says nothing about the peer: this node cancelled the snapshot itself.
            if error is not None and error.code != "closed":
                self._retry_at[peer] = self._env.clock.monotonic() + RETRY_S
        self.connect(peer)
        self._wake()

    def set_members(self, names: Collection[str]) -> None:
        """Replace the members. Cancel the snapshots of all others."""
        self._need_snapshot.intersection_update(names)
        self._catching_up.intersection_update(names)
        for peer in self._retry_at.keys() - set(names):
            del self._retry_at[peer]
        for peer in self._receiving - set(names):
            self._snapshots.cancel(peer)

    def leadership_lost(self) -> None:
        self._need_snapshot.clear()
        self._catching_up.clear()
        self._snapshots.cancel_all()
