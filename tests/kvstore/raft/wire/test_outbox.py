from __future__ import annotations

from typing import Any

import pytest

from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, AppendReply, Message, ReadProbe, TermNotice, VoteReply
from kvstore.raft.wire.outbox import PEER_ITERATION_BYTES_MAX, Outbox
from tests.kvstore.raft.fixtures import data


class FakeWire:
    def __init__(self) -> None:
        self.bodies: list[tuple[str, bytes]] = []
        self.full_peers: set[str] = set()
        self.outbox = Outbox(self._send)

    def _send(self, peer: str, body: bytes) -> bool:
        if peer in self.full_peers:
            return False
        self.bodies.append((peer, body))
        return True

    @property
    def messages(self) -> list[tuple[str, Message]]:
        return [(peer, messages.decode(body)) for peer, body in self.bodies]


@pytest.fixture
def wire() -> FakeWire:
    return FakeWire()


def engine_append(previous: int, *entries: bytes, commit: int = 1, term: int = 3) -> dict[str, Any]:
    """Return an append in pysyncobj's format."""
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "prevLogIdx": previous,
        "prevLogTerm": 2,
        "entries": [(payload, previous + 1 + offset, term) for offset, payload in enumerate(entries)],
    }


def test_message_is_held_until_its_log_position_is_synced(wire: FakeWire) -> None:
    wire.outbox.add("a", AppendReply(3, 5, True), 100)
    wire.outbox.add("a", TermNotice(3), 0)
    wire.outbox.send_ready(99)
    assert wire.messages == [("a", TermNotice(3))]
    assert len(wire.outbox) == 1
    wire.outbox.send_ready(100)
    assert wire.messages == [("a", TermNotice(3)), ("a", AppendReply(3, 5, True))]
    assert len(wire.outbox) == 0


def test_messages_to_one_peer_keep_their_order(wire: FakeWire) -> None:
    for number in range(5):
        wire.outbox.add("a", AppendReply(3, number, True), number)
    wire.outbox.send_ready(2)
    wire.outbox.send_ready(9)
    assert [message for _, message in wire.messages] == [AppendReply(3, number, True) for number in range(5)]


def test_engine_append_is_converted_to_wire_format(wire: FakeWire) -> None:
    assert wire.outbox.add_append("a", engine_append(7, data("x"), data("y"), commit=6), 0)
    wire.outbox.send_ready(0)
    assert wire.messages == [("a", AppendEntries(3, 6, 7, 2, ((3, data("x")), (3, data("y")))))]


def test_append_with_entries_supersedes_heartbeat() -> None:
    full = engine_append(7, data("x"))
    empty = engine_append(8)
    for first, second in [(full, empty), (empty, full)]:
        wire = FakeWire()
        wire.outbox.add_append("a", first, 0)
        wire.outbox.add_append("a", second, 0)
        wire.outbox.send_ready(0)
        ((_, message),) = wire.messages
        assert isinstance(message, AppendEntries)
        assert message.entries


def test_appends_to_other_peers_do_not_replace_heartbeat(wire: FakeWire) -> None:
    wire.outbox.add_append("a", engine_append(7, data("x")), 0)
    wire.outbox.add_append("b", engine_append(8), 0)
    wire.outbox.send_ready(0)
    assert [peer for peer, _ in wire.messages] == ["a", "b"]


def test_append_to_several_peers_is_encoded_once(wire: FakeWire) -> None:
    for peer in "abc":
        wire.outbox.add_append(peer, engine_append(7, data("x")), 0)
    wire.outbox.send_ready(0)
    first, *others = [body for _, body in wire.bodies]
    assert all(body is first for body in others)


def test_different_appends_are_encoded_separately(wire: FakeWire) -> None:
    wire.outbox.add_append("a", engine_append(7, data("x")), 0)
    wire.outbox.add_append("b", engine_append(8, data("y")), 0)
    wire.outbox.add_append("c", engine_append(8, data("y"), commit=2), 0)
    wire.outbox.send_ready(0)
    assert len({body for _, body in wire.bodies}) == 3


def test_bytes_per_peer_per_iteration_are_bounded(wire: FakeWire) -> None:
    large_entry = bytes(PEER_ITERATION_BYTES_MAX // 2)
    assert wire.outbox.add_append("a", engine_append(7, large_entry), 0)
    assert not wire.outbox.add_append("a", engine_append(8, large_entry), 0)
    assert wire.outbox.add_append("b", engine_append(7, large_entry), 0)
    wire.outbox.send_ready(0)
    assert len(wire.bodies) == 3
    wire.outbox.end_iteration()
    assert wire.outbox.add_append("a", engine_append(9, large_entry), 0)


def test_first_unsent_index_is_reported_if_peer_queue_is_full(wire: FakeWire) -> None:
    wire.full_peers.add("a")
    wire.outbox.add_append("a", engine_append(7, data("x")), 0)
    wire.outbox.add_append("a", engine_append(8, data("y")), 0)
    wire.outbox.add_append("b", engine_append(7, data("x")), 0)
    assert wire.outbox.send_ready(0) == {"a": 8}
    assert [peer for peer, _ in wire.bodies] == ["b"]
    assert len(wire.outbox) == 0


def test_full_queue_drops_ready_append_but_not_held_one(wire: FakeWire) -> None:
    wire.full_peers.add("a")
    wire.outbox.add_append("a", engine_append(7, data("x")), 0)
    wire.outbox.add_append("a", engine_append(8, data("y")), 50)
    assert wire.outbox.send_ready(0) == {"a": 8}
    wire.full_peers.clear()
    wire.outbox.send_ready(99)
    assert [message.prev_index for _, message in wire.messages if isinstance(message, AppendEntries)] == [8]


def test_reply_is_dropped_if_peer_queue_is_full(wire: FakeWire) -> None:
    wire.full_peers.add("a")
    wire.outbox.add("a", AppendReply(3, 5, True), 0)
    assert wire.outbox.send_ready(0) == {}
    assert len(wire.outbox) == 0


def test_messages_from_earlier_term_are_dropped(wire: FakeWire) -> None:
    wire.outbox.add("a", AppendReply(3, 5, True), 100)
    wire.outbox.add("a", VoteReply(4), 100)
    wire.outbox.add_append("a", engine_append(7, data("x"), term=3), 100)
    wire.outbox.add("a", ReadProbe(4, 1), 100)
    wire.outbox.drop_other_terms(4)
    wire.outbox.send_ready(100)
    assert wire.messages == [("a", VoteReply(4)), ("a", ReadProbe(4, 1))]


def test_clear_discards_all_messages(wire: FakeWire) -> None:
    wire.outbox.add("a", VoteReply(4), 0)
    wire.outbox.add_append("a", engine_append(7), 0)
    wire.outbox.clear()
    wire.outbox.send_ready(0)
    assert wire.bodies == []
