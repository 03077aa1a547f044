"""Shared helpers for the consensus tests. For complete nodes and clusters, see `cluster.py`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member
from kvstore.raft import guard as actions
from kvstore.raft.elections import Elections
from kvstore.raft.engine import Engine
from kvstore.raft.guard import Guard
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, AppendReply, Message
from kvstore.raft.wire.outbox import Outbox
from kvstore.raft.wire.transport import Identity
from tests.support.fakes.files import FaultyFiles

M = TypeVar("M")

ELECTION_MIN_S = 0.5
ELECTION_MAX_S = 1.0
NOOP = bytes([EntryKind.NOOP])
# Small, because fake disks hold each preallocated segment in memory.
SEGMENT_BYTES = 64 * 1024


def data(text: str | int) -> bytes:
    return bytes([EntryKind.DATA]) + str(text).encode()


def configuration(voters: Iterable[str], learners: Iterable[str] = ()) -> Configuration:
    return Configuration.of(
        [Member(name, f"{name}:1", "", "", True) for name in voters]
        + [Member(name, f"{name}:1", "", "", False) for name in learners]
    )


class FixedRandom:
    def __init__(self, value: float = 0.5) -> None:
        self.value = value

    def random(self) -> float:
        return self.value

    def getrandbits(self, bits: int, /) -> int:
        return 1


class ManualClock:
    def __init__(self, now_s: float = 100.0) -> None:
        self.now_s = now_s

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + int(self.now_s * 1000)

    def cpu_wait_s(self) -> float:
        return 0.0


class FakeEngine:
    def __init__(self) -> None:
        self.term = 5
        self.is_leader = False
        self.is_candidate = False
        self.commit_index = 1
        self.matched: dict[str, int] = {}

    def match_index(self, peer: str) -> int:
        return self.matched.get(peer, 0)


class FakeLog:
    """`terms[i]` is the term of entry `first_index + i`. All entries are no-ops."""

    def __init__(self, terms: Sequence[int] = (0,), first_index: int = 1) -> None:
        self.terms = list(terms)
        self.first_index = first_index
        self.durable: int | None = None  # None: all entries are durable

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.terms) - 1

    @property
    def last_term(self) -> int:
        return self.terms[-1]

    @property
    def durable_index(self) -> int:
        return self.last_index if self.durable is None else self.durable

    @property
    def entries(self) -> list[tuple[bytes, int, int]]:
        return [(NOOP, index, term) for index, term in enumerate(self.terms, self.first_index)]

    def load_payloads(self, entries: list[tuple[bytes, int, int]]) -> list[tuple[bytes, int, int]]:
        return entries

    def term_at(self, index: int) -> int | None:
        offset = index - self.first_index
        return self.terms[offset] if 0 <= offset < len(self.terms) else None


class LoneNode:
    """One node's real engine, guard and write-ahead log, without a network.

    It handles messages as `RaftNode` does. `sent` records each outgoing (peer, message) pair once the state that it
    depends on is durable.
    """

    def __init__(
        self,
        name: str = "b",
        voters: Iterable[str] = "abc",
        learners: Iterable[str] = (),
        *,
        files: FaultyFiles | None = None,
        entries: Iterable[tuple[bytes, int, int]] = (),
        applied_index: int = 0,
        clock: ManualClock | None = None,
        members: Configuration | None = None,
    ) -> None:
        self.clock = clock or ManualClock()
        self.files = files or FaultyFiles()
        self.wal = Wal.open(self.files, "/wal", node_id="1", segment_bytes=SEGMENT_BYTES)
        for entry in entries:
            self.wal.append(*entry)
        self.wal.set_term(max(self.wal.term, self.wal.last_term), self.wal.voted_for)
        self.wal.sync()
        self.sent: list[tuple[str, Message]] = []
        self.snapshot_requests: list[str] = []
        self.engine_messages: list[tuple[str, dict[str, Any]]] = []
        self._outbox = Outbox(self._transmit)
        self.engine = Engine(
            name,
            self.wal,
            applied_index,
            clock=self.clock,
            heartbeat_s=0.1,
            quorum_timeout_s=ELECTION_MAX_S,
            emit=self._emit,
            members_changed=lambda: None,
        )
        # Backdate the start, so that the initial period of leader stickiness has passed.
        started_at = self.clock.now_s - 10 * ELECTION_MAX_S
        self.elections = Elections(FixedRandom(), ELECTION_MIN_S, ELECTION_MAX_S, started_at)
        self.guard = Guard(name, self.engine, self.wal, self.elections)
        self.set_members(members or configuration(voters, learners))
        self._term = self.engine.term
        self.sync()

    def set_members(self, members: Configuration) -> None:
        self.guard.members = self.guard.applied_members = members
        self.engine.set_members(members.voters, members.learners)
        for peer in (members.voters | members.learners) - {self.guard.name}:
            self.engine.set_connected(peer, True)

    def receive(self, peer: str, message: Message, *, sync: bool = True) -> list[Message]:
        """Handle an incoming message and return the messages sent in response."""
        before = len(self.sent)
        self.run_actions(self.guard.receive(peer, messages.decode(messages.encode(message)), self.clock.now_s))
        if sync:
            self.sync()
        return [reply for _, reply in self.sent[before:]]

    def run_actions(self, pending_actions: Iterable[actions.Action]) -> None:
        for action in pending_actions:
            if isinstance(action, actions.DeliverAck):
                self.engine.deliver_ack(action.peer, action.next_index, action.success, action.is_fresh)
            elif isinstance(action, actions.Deliver):
                self.engine.deliver(action.peer, action.message)
            elif isinstance(action, actions.Send):
                self._outbox.add(action.peer, action.message, self.wal.position)
            elif isinstance(action, actions.AdoptTerm):
                self.engine.adopt_term(action.term)
            elif isinstance(action, actions.Campaign):
                self.engine.tick(campaign=True)
            if self.engine.term != self._term:
                self._term = self.engine.term
                self.guard.term_changed()
                self._outbox.drop_other_terms(self.engine.term)

    def tick(self, *, sync: bool = True) -> None:
        """Run one loop iteration with no incoming message."""
        self.run_actions(self.guard.tick(self.clock.now_s))
        self.engine.tick()
        if sync:
            self.sync()

    def sync(self) -> None:
        self.flush()
        self.wal.sync()
        self.run_actions(self.guard.replay_capped_acks())
        self.flush()

    def flush(self) -> None:
        """Send the messages that are not waiting for a sync."""
        self._outbox.send_ready(self.wal.synced_position)
        self._outbox.end_iteration()

    def make_leader(self, voters: Iterable[str] | None = None) -> None:
        """Win an election with votes from `voters`, which defaults to the other voters."""
        self.run_actions([actions.Campaign()])
        for voter in sorted(voters if voters is not None else self.guard.members.voters - {self.guard.name}):
            if not self.engine.is_leader:
                self.receive(voter, messages.VoteReply(self.engine.term))
        assert self.engine.is_leader
        self.sync()

    def propose(self, *entries: bytes, sync: bool = True) -> None:
        for entry in entries:
            self.engine.queue_proposal(entry)
        self.engine.tick()
        if sync:
            self.sync()

    def sent_messages(self, kind: type[M], peer: str | None = None) -> list[M]:
        return [message for to, message in self.sent if isinstance(message, kind) and peer in (None, to)]

    def log_terms(self) -> list[int]:
        return [term for _, _, term in self.wal.entries]

    def _transmit(self, peer: str, body: bytes) -> bool:
        self.sent.append((peer, messages.decode(body)))
        return True

    def _emit(self, peer: str, message: dict[str, Any]) -> None:
        self.engine_messages.append((peer, message))
        kind = message["type"]
        if kind == "append_entries":
            if "prevLogIdx" in message:
                self._outbox.add_append(peer, message, 0)
            else:
                self.snapshot_requests.append(peer)
                # Otherwise the engine would repeat the request until its clock advances.
                self.engine.set_connected(peer, False)
        elif kind == "request_vote":
            vote = messages.RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
            self._outbox.add(peer, vote, self.wal.position)
        elif kind == "response_vote":
            self._outbox.add(peer, messages.VoteReply(message["term"]), self.wal.position)


class NullPeerHandler:
    """A transport handler that accepts every peer and ignores every event."""

    def accept(self, identity: Identity) -> tuple[str, str] | None:
        return None

    check_peer = accept

    def peer_up(self, name: str) -> None: ...

    def peer_down(self, name: str) -> None: ...

    def peer_drained(self, name: str) -> None: ...

    def received(self, name: str, body: bytes) -> None: ...


class LogRecorder:
    def __init__(self) -> None:
        self.lines: list[tuple[str, dict[str, Any]]] = []

    def info(self, event: str, /, **fields: Any) -> None:
        self.lines.append((event, fields))

    warning = error = info


class Outcome:
    """A callback that records the outcome of a request. `result` and `error` are valid once `is_done` is set."""

    def __init__(self) -> None:
        self.is_done = False
        self.result: Any = None
        self.error: KvError | None = None

    def with_result(self, result: Any, error: KvError | None) -> None:
        assert not self.is_done, "callback invoked twice"
        self.is_done = True
        self.result = result
        self.error = error

    def __call__(self, error: KvError | None) -> None:
        self.with_result(None, error)

    @property
    def is_ok(self) -> bool:
        return self.is_done and self.error is None


def append(term: int, previous: tuple[int, int], *entries: tuple[int, bytes], commit: int = 1) -> AppendEntries:
    """Return an append that follows the entry `previous`, given as (index, term)."""
    return AppendEntries(term, commit, previous[0], previous[1], entries)


def acked_index(replies: Iterable[Message]) -> int:
    """Assert that `replies` is a single successful reply, and return the index that it acknowledges."""
    (reply,) = replies
    assert isinstance(reply, AppendReply), reply
    assert reply.success, reply
    return reply.next_index - 1
