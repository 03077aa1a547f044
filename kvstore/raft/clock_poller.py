"""Exchanges wall clock readings with the other voters, from which `clocks.py` estimates the real time.

Consensus does not depend on these messages, so they bypass the guard and never wait for a sync.
"""

from __future__ import annotations

from kvstore.raft.clocks import Bounds, Clocks
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import ClockReply, ClockRequest
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Clock

# A `ClockReply` with this round id announces that the sender has connected and can now reply.
_CONNECTED_ROUND = messages.NUMBER_MAX - 1


class ClockPoller:
    """Polls the voters' clocks, and responds to the peers' polls."""

    def __init__(self, node: Consensus, clock: Clock, roster: Roster, transport: Transport) -> None:
        self._name = roster.own.name
        self._node = node
        self._clock = clock
        self._roster = roster
        self._transport = transport
        self._readings = Clocks(self._name)
        self._other_voters: list[str] = []

    def set_members(self, members: Configuration) -> None:
        if members.voters == self._readings.voters:
            return
        self._readings.voters = members.voters
        self._other_voters = [member.name for member in members.members if member.voter and member.name != self._name]
        self._readings.discard_estimate()  # it may rest on the clock of a former sole voter alone
        self.poll()

    def real_time(self) -> Bounds | None:
        """Return bounds on the real time as confirmed by a majority, or None if unknown."""
        clock = self._clock
        return self._readings.bounds(clock.monotonic(), clock.wall_ms())

    def poll(self) -> None:
        """Poll the other voters' wall clocks. Call this regularly to keep `real_time` accurate."""
        if not self._node.is_active or self._readings.voters == {self._name}:
            return
        round_id = self._readings.start_round(self._clock.monotonic(), self._clock.wall_ms())
        request = ClockRequest(self._node.term, round_id)
        for voter in self._other_voters:
            self._send(voter, request)

    def peer_up(self, peer: str) -> None:
        # Each direction has its own connection. Starting a round on both nodes as each one opens ensures that a node
        # knows its voters' clocks before they can elect it.
        self._send(peer, ClockReply(self._node.term, _CONNECTED_ROUND, 0))
        self.poll()

    def receive(self, peer: str, message: ClockRequest | ClockReply, now: float) -> None:
        if isinstance(message, ClockRequest):
            self._send(peer, ClockReply(self._node.term, message.round, self._clock.wall_ms()))
        elif message.round != _CONNECTED_ROUND:
            self._readings.record_reply(peer, message.round, message.wall_ms, now)
        elif peer in self._roster.voters:
            self.poll()

    def _send(self, peer: str, message: ClockRequest | ClockReply) -> None:
        if self._node.is_active:
            self._transport.send(peer, messages.encode(message))
