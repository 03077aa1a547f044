"""ReadIndex: linearizable reads without a log entry (Ongaro's thesis, 6.4). The caller supplies the time.

In each *round*, the leader records its commit index and asks the voters to confirm its leadership. Once a quorum has
done so, reads that arrived before the round can be served by any node that has applied that index.

- A read that arrives during a round waits for the next one, because a newer leader may since have acknowledged a write.
- No round starts until the leader has committed an entry in its own term, because its commit index may be stale.

A follower requests the index from the leader, and serves the read itself once it has applied that far.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple

from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.engine import Engine
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import Message, ReadAck, ReadProbe, ReadReply, ReadRequest
from kvstore.system.env import RandomSource

# Maximum concurrent rounds. Further reads share the next round, so a higher limit would only add messages.
ROUNDS_MAX = 4

Done = Callable[[KvError | None], None]
IndexCallback = Callable[[int], None]
"""Called with the index to apply before reading, or with 0 if this node is no longer the leader."""


class _Round(NamedTuple):
    number: int
    commit_index: int
    acks: set[str]
    waiting: list[IndexCallback]


class _PendingRequest(NamedTuple):
    id: int
    deadline: float
    waiting: list[Done]


class ReadIndex:
    """A node's pending linearizable reads, whose number is bounded by the listeners.

    `send(peer, message)` must send without waiting for a sync. The node keeps `members` up to date.
    """

    def __init__(
        self,
        name: str,
        engine: Engine,
        rng: RandomSource,
        send: Callable[[str, Message], None],
        retry_s: float,
        timeout_s: float,
    ) -> None:
        self._name = name
        self._engine = engine
        self._send = send
        self._retry_s = retry_s
        self._timeout_s = timeout_s
        self.members = Configuration()
        self._applied = 0
        self._awaiting_apply: list[tuple[int, Done]] = []
        self._waiting: list[IndexCallback] = []  # for the leader's next round
        self._rounds: deque[_Round] = deque()
        self._round_number = 0
        self._next_probe_at = 0.0
        self._reads_to_forward: list[Done] = []  # for the follower's next request
        self._requests: deque[_PendingRequest] = deque()
        self._request_target = ""
        # Start at a random id, so that a reply from before a restart, whose index may be stale, matches no request.
        self._request_id = rng.getrandbits(48)

    def request(self, done: Done) -> None:
        """Call `done(None)` once this node has applied every write acknowledged so far. `step` sends the request."""
        if self._engine.is_leader:
            self._waiting.append(lambda index: self._wait_for(index, done))
        else:
            self._reads_to_forward.append(done)

    def on_applied(self, index: int) -> None:
        self._applied = index
        if not self._awaiting_apply:
            return
        ready = [done for read_index, done in self._awaiting_apply if read_index <= index]
        if ready:
            self._awaiting_apply = [
                (read_index, done) for read_index, done in self._awaiting_apply if read_index > index
            ]
            for done in ready:
                done(None)

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._rounds or self._reads_to_forward or self._requests)

    def step(self, now: float, commit_index: int, commit_term: int | None, can_reach: Callable[[str], bool]) -> None:
        """Send any probes and requests that are due. `commit_term` is the term of the entry at `commit_index`."""
        if self._engine.is_leader:
            if self._reads_to_forward:  # queued just before this node was elected
                queued, self._reads_to_forward = self._reads_to_forward, []
                for done in queued:
                    self.request(done)
            if self._waiting and len(self._rounds) < ROUNDS_MAX and commit_term == self._engine.term:
                self._round_number += 1
                self._rounds.append(_Round(self._round_number, commit_index, {self._name}, self._waiting))
                self._waiting = []
                self._send_probe(now)
            elif self._rounds and now >= self._next_probe_at:
                self._send_probe(now)  # the last probe may have been lost
            self._complete_rounds()
            return
        while self._requests and self._requests[0].deadline <= now:
            self._fail(self._requests.popleft().waiting, "the leader did not respond in time")
        if self._reads_to_forward:
            waiting, self._reads_to_forward = self._reads_to_forward, []
            leader = self._engine.leader
            if not leader or not can_reach(leader):
                self._fail(waiting, "no leader is reachable")
                return
            self._request_target = leader
            self._request_id += 1
            self._requests.append(_PendingRequest(self._request_id, now + self._timeout_s, waiting))
            self._send(leader, ReadRequest(self._engine.term, self._request_id))

    @property
    def is_awaiting_apply(self) -> bool:
        return bool(self._awaiting_apply)

    @property
    def due(self) -> float | None:
        """The deadline for the next call to `step`, or None."""
        if self._rounds:
            return self._next_probe_at
        return self._requests[0].deadline if self._requests else None

    def receive(self, peer: str, message: ReadAck | ReadRequest | ReadReply) -> None:
        if isinstance(message, ReadAck):
            for waiting_round in self._rounds:
                # A voter that confirms a round also confirms all earlier ones.
                if waiting_round.number <= message.round:
                    waiting_round.acks.add(peer)
            self._complete_rounds()
        elif isinstance(message, ReadRequest):
            if self._engine.is_leader:
                self._waiting.append(lambda index: self._respond(peer, message.id, index))
            else:
                self._respond(peer, message.id, 0)
        elif peer == self._request_target:
            for request in self._requests:
                if request.id == message.id:
                    self._requests.remove(request)
                    for done in request.waiting:
                        self._wait_for(message.index, done)
                    return

    def leadership_lost(self) -> None:
        """Fail the reads that are waiting for a round, so that their callers retry."""
        waiting = [callback for waiting_round in self._rounds for callback in waiting_round.waiting]
        waiting.extend(self._waiting)
        self._rounds.clear()
        self._waiting = []
        for callback in waiting:
            callback(0)

    def leader_lost(self, peer: str = "") -> None:
        """Fail the outstanding requests to `peer`, or to any leader if `peer` is empty."""
        if peer in ("", self._request_target):
            requests, self._requests = self._requests, deque()
            for request in requests:
                self._fail(request.waiting, "the leader changed")

    def fail_awaiting_apply(self, error: KvError) -> None:
        """Fail the reads that know their index, and are waiting for this node to apply it."""
        awaiting, self._awaiting_apply = self._awaiting_apply, []
        for _, done in awaiting:
            done(error)

    def fail_all(self) -> None:
        self.leadership_lost()
        self.leader_lost()
        self._fail(self._reads_to_forward, "this node stopped")
        self._reads_to_forward = []
        self.fail_awaiting_apply(Unavailable("this node stopped", code="no_leader"))

    def _wait_for(self, index: int, done: Done) -> None:
        if index == 0:
            self._fail([done], "leadership changed before the read could be served")
        elif index <= self._applied:
            done(None)
        else:
            self._awaiting_apply.append((index, done))

    def _respond(self, peer: str, request_id: int, index: int) -> None:
        self._engine.flush_commit_notice()
        self._send(peer, ReadReply(self._engine.term, request_id, index))

    def _send_probe(self, now: float) -> None:
        self._next_probe_at = now + self._retry_s
        probe = ReadProbe(self._engine.term, self._round_number)
        for voter in self.members.voters:
            if voter != self._name:
                self._send(voter, probe)

    def _complete_rounds(self) -> None:
        while self._rounds and self.members.has_quorum(self._rounds[0].acks):
            confirmed = self._rounds.popleft()
            for callback in confirmed.waiting:
                callback(confirmed.commit_index)

    @staticmethod
    def _fail(waiting: Collection[Done], reason: str) -> None:
        for done in waiting:
            done(Unavailable(reason, code="no_leader"))
