"""Property tests of the guard, engine and log, with valid Raft histories on a faulty network and disk, and with junk
messages.

`World` generates the histories. The other members are simple models that elect leaders, append, replicate and commit
according to Raft. Their messages to the follower under test may be delayed, duplicated, reordered or lost.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import NamedTuple

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.raft.guard import SafetyViolation
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import (
    AppendEntries,
    AppendReply,
    MalformedMessage,
    Message,
    PreVote,
    PreVoteReply,
    ReadAck,
    ReadProbe,
    ReadReply,
    ReadRequest,
    RequestVote,
    TermNotice,
    TimeoutNow,
    VoteReply,
)
from tests.kvstore.raft.fixtures import ELECTION_MAX_S, NOOP, LoneNode, data
from tests.support.fakes.files import FaultyFiles, keep_random
from tests.support.length import length

pytestmark = pytest.mark.integration


class Entry(NamedTuple):
    term: int
    payload: bytes


class ModelPeer:
    """A simulated member. `log[0]` is entry 1."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.log = [Entry(0, NOOP)]
        self.term = 0
        self.is_leader = False
        self.commit_index = 1
        self.matched: dict[str, int] = {}

    @property
    def position(self) -> tuple[int, int]:
        return self.log[-1].term, len(self.log)


class SentMessage(NamedTuple):
    sender: ModelPeer
    message: AppendEntries


class World:
    """A cluster of five: the real follower `f` and the simulated members `a` to `d`.

    Each step takes a seed that determines its random choices.
    """

    def __init__(self) -> None:
        self.rng = random.Random(0)
        self.files = FaultyFiles(self.rng)
        self.others = [ModelPeer(name) for name in "abcd"]
        self.node = self.open()
        self.leader_logs: dict[int, list[Entry]] = {}  # term -> the latest log of that term's leader
        self.committed = [Entry(0, NOOP)]
        self.in_flight: list[SentMessage] = []
        self.acknowledged: dict[int, tuple[Entry, int]] = {}  # index -> the entry, and the term of the acknowledgement
        self.commit_index = 1
        self.proposal_count = 0
        self.event_counts: Counter[str] = Counter()  # to verify that the histories cover each kind of event

    def open(self, applied_index: int = 0) -> LoneNode:
        return LoneNode("f", voters="abcdf", files=self.files, applied_index=applied_index)

    def step(self, name: str, seed: int) -> None:
        self.rng.seed(seed)
        getattr(self, name)()
        self.check_invariants()

    # --- the other members --------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        candidate = self.rng.choice(self.others)
        reachable = [other for other in self.others if other is not candidate and self.rng.random() < 0.8]
        term = candidate.term = 1 + max([candidate.term, *(other.term for other in reachable)])
        candidate.is_leader = False
        votes = 1
        for voter in reachable:
            if voter.term < term:
                voter.term = term
                voter.is_leader = False
                votes += voter.position <= candidate.position
        if self.rng.random() < 0.5:
            self.node.clock.now_s += 2 * ELECTION_MAX_S  # let leader stickiness expire
            last_term, last_index = candidate.position
            replies = self.node.receive(candidate.name, RequestVote(term, last_index, last_term))
            votes += VoteReply(term) in replies
            self.event_counts["vote"] += VoteReply(term) in replies
        if votes >= 3:
            assert term not in self.leader_logs, "invalid history: two leaders in one term"
            candidate.is_leader = True
            candidate.matched = {}
            candidate.log.append(Entry(term, NOOP))
            self.leader_logs[term] = list(candidate.log)
            self.event_counts["leader"] += 1

    def any_leader(self) -> ModelPeer | None:
        leaders = [other for other in self.others if other.is_leader]
        return self.rng.choice(leaders) if leaders else None

    def propose(self) -> None:
        leader = self.any_leader()
        if leader is None:
            return
        for _ in range(self.rng.randint(1, 3)):
            self.proposal_count += 1
            leader.log.append(Entry(leader.term, data(self.proposal_count)))
        self.leader_logs[leader.term] = list(leader.log)

    def replicate(self) -> None:
        """Replicate entries from a leader to a random subset of the simulated members."""
        leader = self.any_leader()
        for other in self.others:
            if leader is None or other is leader or other.term > leader.term or self.rng.random() < 0.4:
                continue
            other.term = leader.term
            other.is_leader = False
            prefix_length = common_prefix_length(leader.log, other.log)
            end = min(len(leader.log), prefix_length + self.rng.randint(0, 8))
            if other.log[prefix_length:end] != leader.log[prefix_length:end]:
                other.log[prefix_length:] = leader.log[prefix_length:end]
            self.advance_match_index(leader, other.name, end)

    def advance_match_index(self, leader: ModelPeer, name: str, index: int) -> None:
        leader.matched[name] = max(leader.matched.get(name, 0), index)
        match_indexes = sorted(leader.matched.values(), reverse=True)
        if (
            len(match_indexes) >= 2
            and match_indexes[1] > leader.commit_index
            and leader.log[match_indexes[1] - 1].term == leader.term
        ):
            leader.commit_index = match_indexes[1]
            committed_prefix = leader.log[: leader.commit_index]
            min_length = min(len(committed_prefix), len(self.committed))
            assert committed_prefix[:min_length] == self.committed[:min_length], (
                "members disagree about what is committed"
            )
            self.committed = max(committed_prefix, self.committed, key=len)

    def send(self) -> None:
        leader = self.any_leader()
        if leader is None:
            return
        # Pick a start from just below the follower's commit index onwards, where the logs may differ.
        end = len(leader.log)
        previous = self.rng.randint(min(end, max(1, self.commit_index - 2)), end)
        count = self.rng.randint(0, 12)
        entries = tuple(leader.log[previous : previous + count])
        term = leader.log[previous - 1].term
        message = AppendEntries(leader.term, leader.commit_index, previous, term, entries)
        self.in_flight.append(SentMessage(leader, message))
        if self.rng.random() < 0.5:
            self.receive(self.in_flight[-1])

    # --- the follower -------------------------------------------------------------------------------------------------

    def deliver(self) -> None:
        if self.in_flight:
            # Prefer recent messages, because old ones would only get a term notice.
            position = -min(len(self.in_flight), 1 + int(self.rng.expovariate(0.2)))
            self.receive(self.in_flight[position] if self.rng.random() < 0.5 else self.in_flight.pop(position))

    def receive(self, sent: SentMessage) -> None:
        before = self.log
        message = sent.message
        replies = self.node.receive(sent.sender.name, message)
        self.check_truncation(before, message)
        for reply in replies:
            if not isinstance(reply, AppendReply):
                continue
            if not reply.success:
                self.event_counts["refusal"] += 1
                continue
            self.check_acknowledgement(reply, message)
            if sent.sender.is_leader and sent.sender.term == reply.term:
                self.advance_match_index(sent.sender, "f", reply.next_index - 1)

    @property
    def log(self) -> list[Entry]:
        return [Entry(term, payload) for payload, _, term in self.node.wal.entries]

    def check_acknowledgement(self, reply: AppendReply, message: AppendEntries) -> None:
        index = reply.next_index - 1
        log = self.log
        assert reply.term == message.term
        assert index <= message.prev_index + len(message.entries), "acknowledged unverified entries"
        assert index <= self.node.wal.durable_index, "acknowledged unsynced entries"
        assert log[:index] == self.leader_logs[reply.term][:index], "acknowledged entries that differ from the leader's"
        for entry_index in range(1, index + 1):
            self.acknowledged[entry_index] = (log[entry_index - 1], reply.term)
        self.event_counts["acknowledgement"] += 1

    def check_truncation(self, before: list[Entry], message: AppendEntries) -> None:
        prefix_length = common_prefix_length(before, self.log)
        for index in range(prefix_length + 1, len(before) + 1):
            assert index > self.commit_index, "truncated a committed entry"
            entry, term = self.acknowledged.pop(index, (None, 0))
            if entry is None:
                continue
            self.event_counts["legal loss"] += 1
            assert entry not in self.committed, "lost a committed entry"
            assert message.term > term, "lost an acknowledged entry without a term change"
            leader_log = self.leader_logs[message.term]
            assert len(leader_log) < index or leader_log[index - 1] != entry, "lost an entry that the leader has"
        if prefix_length < len(before):
            self.event_counts["truncation"] += 1
            offset = prefix_length - message.prev_index
            assert 0 <= offset < len(message.entries), "truncated without a conflict"
            assert message.entries[offset][0] != before[prefix_length].term, "truncated a matching entry"

    def notify_term(self) -> None:
        """Deliver a term notice from a member that lost an election."""
        highest_term = max([self.node.engine.term, *(other.term for other in self.others)])
        self.node.receive("a", TermNotice(min(highest_term, self.node.engine.term + self.rng.randint(0, 2))))

    def tick(self) -> None:
        self.node.engine.tick()
        self.node.sync()

    def crash(self) -> None:
        """Simulate a power loss, sometimes after handling a message but before syncing and replying."""
        applied_index = self.rng.choice([0, self.commit_index])
        if self.in_flight and self.rng.random() < 0.7:
            sent = self.in_flight[-1]
            before = self.log
            self.node.receive(sent.sender.name, sent.message, sync=False)
            self.files.crash(keep_random(self.rng))
            self.node = self.open(applied_index)
            self.check_truncation(before, sent.message)
        else:
            self.files.crash()
            self.node = self.open(applied_index)
        self.commit_index = self.node.engine.commit_index
        self.event_counts["crash"] += 1

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check_invariants(self) -> None:
        log = self.log
        commit_index = self.node.engine.commit_index
        assert commit_index >= self.commit_index, "the commit index decreased"
        self.event_counts["commit"] += commit_index > self.commit_index
        self.commit_index = commit_index
        assert commit_index <= len(self.committed), "committed entries that no leader has committed"
        assert log[:commit_index] == self.committed[:commit_index], "committed a different entry"
        for index, (entry, _) in self.acknowledged.items():
            assert log[index - 1] == entry, "lost an acknowledged entry"
        terms = [entry.term for entry in log]
        assert terms == sorted(terms)
        assert self.node.wal.term >= terms[-1]


def common_prefix_length(left: list[Entry], right: list[Entry]) -> int:
    min_length = min(len(left), len(right))
    return next((offset for offset in range(min_length) if left[offset] != right[offset]), min_length)


WEIGHTS = {
    "send": 16, "deliver": 6, "replicate": 3, "propose": 3, "campaign": 2, "tick": 1, "crash": 1, "notify_term": 1,
}  # fmt: skip
# Long histories, because bugs need a rare combination: two leaders, a conflict, a repeated message.
STEP_NAMES = [name for name, weight in WEIGHTS.items() for _ in range(weight)]
HISTORIES = st.lists(st.tuples(st.sampled_from(STEP_NAMES), st.integers(0, 2**16)), min_size=100, max_size=250)


@settings(max_examples=length(short=25, long=50), deadline=None, suppress_health_check=list(HealthCheck))
@given(history=HISTORIES)
def test_follower_invariants_hold_in_any_valid_history(history: list[tuple[str, int]]) -> None:
    world = World()
    for name, seed in history:
        world.step(name, seed)


def test_random_histories_contain_all_important_events() -> None:
    event_counts: Counter[str] = Counter()
    rng = random.Random(7)
    for _ in range(20):
        world = World()
        for name in rng.choices(STEP_NAMES, k=150):
            world.step(name, rng.getrandbits(16))
        event_counts += world.event_counts
    minimums = {
        "acknowledgement": 200,
        "refusal": 100,
        "leader": 50,
        "vote": 30,
        "legal loss": 30,
        "commit": 20,
        "crash": 20,
    }
    assert {
        event: event_counts[event]
        for event, minimum in (minimums | {"truncation": 10}).items()
        if event_counts[event] < minimum
    } == {}


# --- junk -------------------------------------------------------------------------------------------------------------

NUMBERS = st.one_of(st.integers(0, 12), st.sampled_from([0, 1, 2**31, 2**62 - 100, 2**62, 2**63, 2**64 - 1]))
# Favour well-formed entries, so that an append may contain several of them.
PAYLOADS = st.one_of(
    st.just(data("z")),
    st.just(NOOP),
    st.sampled_from([b"", NOOP, data("x"), b"\x00x", b"\x02x", b"\x03x", b"\x11"]),
    st.binary(max_size=3),
)
APPENDS = st.builds(
    AppendEntries,
    NUMBERS,
    NUMBERS,
    NUMBERS,
    NUMBERS,
    st.lists(st.tuples(NUMBERS, PAYLOADS), min_size=1, max_size=5).map(tuple),
)
JUNK: st.SearchStrategy[Message] = st.one_of(
    APPENDS,
    st.builds(AppendReply, NUMBERS, NUMBERS, st.booleans()),
    st.builds(RequestVote, NUMBERS, NUMBERS, NUMBERS, st.booleans()),
    st.builds(VoteReply, NUMBERS),
    st.builds(PreVote, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(PreVoteReply, NUMBERS, NUMBERS, st.booleans(), st.booleans()),
    st.builds(TermNotice, NUMBERS),
    st.builds(TimeoutNow, NUMBERS),
    st.builds(ReadProbe, NUMBERS, NUMBERS),
    st.builds(ReadAck, NUMBERS, NUMBERS),
    st.builds(ReadRequest, NUMBERS, NUMBERS),
    st.builds(ReadReply, NUMBERS, NUMBERS, NUMBERS),
)


def plausible_append(rng: random.Random, node: LoneNode) -> AppendEntries:
    """Return junk that is likely to pass the first checks: in the current or next term, after an existing entry."""
    term = node.engine.term + (rng.random() < 0.1)
    previous = rng.randint(1, node.wal.last_index)
    entry_term = previous_term = node.wal.term_at(previous) or 0
    entries = []
    for _ in range(rng.randint(0, 4)):
        entry_term += rng.choice([0, 0, 0, 1, 1, -1])
        payload = rng.choice([data("z"), data("z"), NOOP, b"", b"\x00x", b"\x02x", b"\x03x", b"\x11", b"\x99"])
        entries.append((max(0, entry_term), payload))
    previous -= rng.random() < 0.05
    return AppendEntries(term, rng.randint(0, 20), previous, previous_term, tuple(entries))


@settings(max_examples=length(short=30, long=60), deadline=None, suppress_health_check=list(HealthCheck))
@given(
    role=st.sampled_from(["follower", "candidate", "leader"]),
    steps=st.lists(st.tuples(JUNK, st.integers(0, 2**32)), min_size=40, max_size=80),
)
def test_junk_raises_nothing_and_corrupts_nothing(role: str, steps: list[tuple[Message, int]]) -> None:
    entries = [(NOOP, 1, 0), *[(data(index), index, 1 + index // 4) for index in range(2, 8)]]
    node = LoneNode("b", voters="abc", learners="d", entries=entries)
    node.receive("a", AppendEntries(3, 4, 4, 2, ()))
    if role == "candidate":
        node.engine.tick(campaign=True)
    elif role == "leader":
        node.make_leader()
    for message, seed in steps:
        rng = random.Random(seed)
        if rng.random() < 0.6:
            message = plausible_append(rng, node)
        elif rng.random() < 0.5:
            message = msgspec.structs.replace(message, term=node.engine.term)
        peer = rng.choice(["a", "a", "a", "a", "c", "d", "stranger"])
        follow_up = rng.choice(["", "", "", "tick", "propose"] + ["later"] * (rng.random() < 0.2))
        before = list(node.wal.entries)
        commit_index = node.engine.commit_index
        term = node.wal.term
        voted_for = node.wal.voted_for
        try:
            node.receive(peer, message)
        except MalformedMessage:
            assert node.wal.entries == before
        except SafetyViolation:
            assert isinstance(message, AppendEntries)
            assert any(contradicts(message, entry) for entry in before[:commit_index])
            assert node.wal.entries == before
            assert node.engine.commit_index == commit_index
        if follow_up == "tick":
            node.tick()
        elif follow_up == "later":
            node.clock.now_s += ELECTION_MAX_S
            node.tick()
        elif follow_up == "propose" and node.engine.is_leader:
            node.propose(data("y"))
        assert commit_index <= node.engine.commit_index <= node.wal.last_index
        assert node.wal.entries[:commit_index] == before[:commit_index]
        assert [index for _, index, _ in node.wal.entries] == list(range(1, len(node.wal.entries) + 1))
        assert all(is_valid_entry(payload) for payload, _, _ in node.wal.entries)
        assert node.log_terms() == sorted(node.log_terms())
        assert node.wal.term >= max(term, node.wal.last_term)
        assert node.wal.term > term or voted_for in (None, node.wal.voted_for), "voted twice in one term"
    node.sync()
    node.files.crash()
    restarted = LoneNode("b", files=node.files)
    assert restarted.wal.entries == node.wal.entries
    assert (restarted.wal.term, restarted.wal.voted_for) == (node.wal.term, node.wal.voted_for)


def is_valid_entry(payload: bytes) -> bool:
    """Return whether the payload is of a known kind. Raise if it is an invalid configuration."""
    if payload[:1] == bytes([EntryKind.MEMBERS]):
        Configuration.decode(payload[1:])
    return payload[:1] in [bytes([kind]) for kind in EntryKind]


def contradicts(message: AppendEntries, committed: tuple[bytes, int, int]) -> bool:
    payload, index, term = committed
    entries = dict(enumerate(message.entries, message.prev_index + 1))
    terms = dict(enumerate([message.prev_term, *(entry_term for entry_term, _ in message.entries)], message.prev_index))
    return terms.get(index, term) != term or entries.get(index, (term, payload)) != (term, payload)


@given(body=st.binary(max_size=60))
def test_random_bytes_decode_or_raise_malformed_message(body: bytes) -> None:
    try:
        message = messages.decode(body)
    except MalformedMessage:
        return
    assert messages.decode(messages.encode(message)) == message


@given(message=JUNK)
def test_message_round_trip(message: Message) -> None:
    try:
        assert messages.decode(messages.encode(message)) == message
    except MalformedMessage:
        assert any(isinstance(number, int) and number >= 2**63 for number in field_values(message))


def field_values(message: Message) -> list[object]:
    """Return the message's field values, plus the term of each entry."""
    numbers: list[object] = [getattr(message, field) for field in message.__struct_fields__]
    if isinstance(message, AppendEntries):
        numbers += [term for term, _ in message.entries]
    return numbers
