"""The outbox: holding messages until a sync, merging appends, and backpressure from peers."""

from __future__ import annotations

from typing import Any

from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, AppendReply, Message, ReadProbe, TermNotice, VoteReply
from kvstore.raft.wire.outbox import PEER_ITERATION_BYTES_MAX, Outbox
from tests.kvstore.raft.fixtures import data


class Sent:
    def __init__(self) -> None:
        self.bodies: list[tuple[str, bytes]] = []
        self.full: set[str] = set()
        self.outbox = Outbox(self._send)

    def _send(self, peer: str, body: bytes) -> bool:
        if peer in self.full:
            return False
        self.bodies.append((peer, body))
        return True

    @property
    def messages(self) -> list[tuple[str, Message]]:
        return [(peer, messages.decode(body)) for peer, body in self.bodies]


def engine_append(previous: int, *entries: bytes, commit: int = 1, term: int = 3) -> dict[str, Any]:
    """Return an append in pysyncobj's format."""
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "prevLogIdx": previous,
        "prevLogTerm": 2,
        "entries": [(payload, previous + 1 + at, term) for at, payload in enumerate(entries)],
    }


def test_a_message_waits_for_the_position_that_it_needs() -> None:
    sent = Sent()
    sent.outbox.add("a", AppendReply(3, 5, True), 100)
    sent.outbox.add("a", TermNotice(3), 0)
    sent.outbox.send_ready(99)
    assert sent.messages == [("a", TermNotice(3))]
    assert len(sent.outbox) == 1
    sent.outbox.send_ready(100)
    assert sent.messages == [("a", TermNotice(3)), ("a", AppendReply(3, 5, True))]
    assert len(sent.outbox) == 0


def test_messages_to_one_peer_keep_their_order() -> None:
    sent = Sent()
    for number in range(5):
        sent.outbox.add("a", AppendReply(3, number, True), number)
    sent.outbox.send_ready(2)
    sent.outbox.send_ready(9)
    assert [message for _, message in sent.messages] == [AppendReply(3, number, True) for number in range(5)]


def test_an_append_goes_out_in_our_form() -> None:
    sent = Sent()
    assert sent.outbox.add_append("a", engine_append(7, data("x"), data("y"), commit=6), 0)
    sent.outbox.send_ready(0)
    assert sent.messages == [("a", AppendEntries(3, 6, 7, 2, ((3, data("x")), (3, data("y")))))]


def test_of_two_appends_the_empty_one_is_dropped() -> None:
    full, empty = engine_append(7, data("x")), engine_append(8)
    for first, second in [(full, empty), (empty, full)]:
        sent = Sent()
        sent.outbox.add_append("a", first, 0)
        sent.outbox.add_append("a", second, 0)
        sent.outbox.send_ready(0)
        ((_, message),) = sent.messages
        assert isinstance(message, AppendEntries)
        assert message.entries


def test_appends_to_other_peers_do_not_replace_a_heartbeat() -> None:
    sent = Sent()
    sent.outbox.add_append("a", engine_append(7, data("x")), 0)
    sent.outbox.add_append("b", engine_append(8), 0)
    sent.outbox.send_ready(0)
    assert [peer for peer, _ in sent.messages] == ["a", "b"]


def test_an_append_to_several_peers_is_encoded_once() -> None:
    sent = Sent()
    for peer in "abc":
        sent.outbox.add_append(peer, engine_append(7, data("x")), 0)
    sent.outbox.send_ready(0)
    first, *others = [body for _, body in sent.bodies]
    assert all(body is first for body in others)


def test_an_append_that_begins_elsewhere_is_encoded_separately() -> None:
    sent = Sent()
    sent.outbox.add_append("a", engine_append(7, data("x")), 0)
    sent.outbox.add_append("b", engine_append(8, data("y")), 0)
    sent.outbox.add_append("c", engine_append(8, data("y"), commit=2), 0)
    sent.outbox.send_ready(0)
    assert len({body for _, body in sent.bodies}) == 3


def test_the_data_for_one_peer_in_a_turn_is_bounded() -> None:
    sent = Sent()
    big = bytes(PEER_ITERATION_BYTES_MAX // 2)
    assert sent.outbox.add_append("a", engine_append(7, big), 0)
    assert not sent.outbox.add_append("a", engine_append(8, big), 0)
    assert sent.outbox.add_append("b", engine_append(7, big), 0)
    sent.outbox.send_ready(0)
    assert len(sent.bodies) == 3
    sent.outbox.end_iteration()
    assert sent.outbox.add_append("a", engine_append(9, big), 0)


def test_the_first_entry_that_a_full_peer_refuses_is_reported() -> None:
    sent = Sent()
    sent.full.add("a")
    sent.outbox.add_append("a", engine_append(7, data("x")), 0)
    sent.outbox.add_append("a", engine_append(8, data("y")), 0)
    sent.outbox.add_append("b", engine_append(7, data("x")), 0)
    assert sent.outbox.send_ready(0) == {"a": 8}
    assert [peer for peer, _ in sent.bodies] == ["b"]
    assert len(sent.outbox) == 0


def test_after_a_refused_append_later_ones_are_not_sent_either() -> None:
    sent = Sent()
    sent.full.add("a")
    sent.outbox.add_append("a", engine_append(7, data("x")), 0)
    sent.outbox.add_append("a", engine_append(8, data("y")), 50)
    assert sent.outbox.send_ready(0) == {"a": 8}
    sent.full.clear()
    sent.outbox.send_ready(99)
    assert [m.prev_index for _, m in sent.messages if isinstance(m, AppendEntries)] == [8]


def test_a_reply_that_a_full_peer_refuses_is_dropped() -> None:
    sent = Sent()
    sent.full.add("a")
    sent.outbox.add("a", AppendReply(3, 5, True), 0)
    assert sent.outbox.send_ready(0) == {}
    assert len(sent.outbox) == 0


def test_promises_of_an_earlier_term_are_not_sent() -> None:
    sent = Sent()
    sent.outbox.add("a", AppendReply(3, 5, True), 100)
    sent.outbox.add("a", VoteReply(4), 100)
    sent.outbox.add_append("a", engine_append(7, data("x"), term=3), 100)
    sent.outbox.add("a", ReadProbe(4, 1), 100)
    sent.outbox.drop_other_terms(4)
    sent.outbox.send_ready(100)
    assert sent.messages == [("a", VoteReply(4)), ("a", ReadProbe(4, 1))]


def test_dropped_messages_are_not_sent() -> None:
    sent = Sent()
    sent.outbox.add("a", VoteReply(4), 0)
    sent.outbox.add_append("a", engine_append(7), 0)
    sent.outbox.clear()
    sent.outbox.send_ready(0)
    assert sent.bodies == []
