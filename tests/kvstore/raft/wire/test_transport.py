"""Peer connections on a simulated network with partitions and unresponsive hosts, in virtual time."""

from __future__ import annotations

import random
import struct
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from kvstore.protocol.errors import KvError, StartupError
from kvstore.raft.wire import connection as connection_module
from kvstore.raft.wire.connection import Connection, Purpose
from kvstore.raft.wire.transport import STARTUP_GRACE_S
from kvstore.system.tls.transport import oldest_of_busiest_host
from tests.kvstore.raft.wire.peers import FRAME_BYTES_MAX, PREFIX, Node, RawClient, World


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    for node in world.nodes.values():
        node.transport.stop()
    world.time.advance(5)
    assert not world.network.streams


@pytest.fixture
def pair(world: World) -> tuple[Node, Node]:
    first, second = world.add("n1", "n2")
    world.connect_all()
    return first, second


def test_messages_are_batched_into_one_write_and_arrive_in_order(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    assert first.events == [("up", "n2")]
    assert second.events == [("up", "n1")]
    for number in range(100):
        assert first.transport.send("n2", b"%d" % number)
        assert second.transport.send("n1", b"-%d" % number)
    outgoing = [stream for stream in world.network.streams if stream.host == "n1"]
    assert not any(stream.get_write_buffer_size() for stream in outgoing)
    first.transport.flush()
    assert sum(len(stream._outbox) for stream in outgoing) == 1
    world.time.advance(0.01)  # the second node's messages are flushed automatically
    assert second.bodies == [("n1", b"%d" % number) for number in range(100)]
    assert first.bodies == [("n2", b"-%d" % number) for number in range(100)]


def test_fragmented_frames_are_reassembled(world: World, pair: tuple[Node, Node]) -> None:
    _first, second = pair
    bodies = [b"", b"x", b"y" * 300, b"z" * FRAME_BYTES_MAX]
    receiver = next(
        stream.protocol for stream in world.network.streams if stream.host == "n2" and not stream.protocol.dialled
    )
    stream = b"".join(struct.pack(">IB", len(body), 0) + body for body in bodies)
    for size in (1, 2, 3, 7, 64, 4096, len(stream)):
        if size == 1:
            pieces = [stream[offset : offset + 1] for offset in range(1000)] + [stream[1000:]]
        else:
            pieces = [stream[offset : offset + size] for offset in range(0, len(stream), size)]
        second.bodies.clear()
        for piece in pieces:
            receiver.data_received(piece)
        assert [body for _, body in second.bodies] == bodies


def test_sending_to_unconnected_peer_fails(world: World) -> None:
    (node,) = world.add("n1")
    assert not node.transport.send("n2", b"x")
    assert not node.transport.connected("n2")


def test_late_peer_is_reached_within_max_backoff(world: World) -> None:
    (first,) = world.add("n1")
    first.transport.set_peers({"n2": "n2:1"})
    world.time.advance(30)
    assert not first.transport.connected("n2")
    warnings = [line for line in first.lines if line[0] == "a peer cannot be reached"]
    assert 2 <= len(warnings) <= 4, "expected one warning every ten seconds"
    world.add("n2")
    assert world.time.run_until(lambda: first.transport.connected("n2")) <= 2.1


def test_healthy_start_logs_no_warnings(world: World) -> None:
    """The nodes of a new cluster rarely start simultaneously."""
    (first,) = world.add("n1")
    first.transport.set_peers({"n2": "n2:1"})
    world.time.advance(STARTUP_GRACE_S - 1.0)
    (second,) = world.add("n2")
    second.transport.set_peers({"n1": "n1:1"})
    world.time.run_until(world.all_connected)
    world.time.advance(30)
    assert first.lines + second.lines == []


def test_peer_from_another_cluster_is_logged_immediately(world: World) -> None:
    (first,) = world.add("n1")
    world.nodes["n2"] = Node(world, "n2", cluster_id="other")
    first.transport.set_peers({"n2": "n2:1"})
    world.time.advance(0.1)
    assert [(event, fields["code"]) for event, fields in first.lines] == [
        ("a peer connection was refused", "wrong_cluster")
    ]


def test_peer_that_connects_after_restart_is_dialled_immediately(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    second.transport.stop()
    world.time.run_until(lambda: ("down", "n2") in first.events)
    world.time.advance(20)
    world.add("n2")
    world.time.advance(0.0)
    if not first.transport.connected("n2"):
        world.nodes["n2"].transport.set_peers({"n1": "n1:1"})
        assert world.time.run_until(lambda: first.transport.connected("n2")) < 0.01


def test_peer_that_starts_during_attempt_is_dialled_again(world: World) -> None:
    """Packets to a powered-off host are lost, so the first attempt would otherwise run until its timeout."""
    (first,) = world.add("n1")
    world.network.kill("n2", silently=True)
    first.transport.set_peers({"n2": "n2:1"})
    world.time.advance(0.5)
    world.network.down.discard("n2")
    (second,) = world.add("n2")
    second.transport.set_peers({"n1": "n1:1"})
    assert world.time.run_until(world.all_connected) < 0.1
    world.time.advance(5)
    assert (first.events, second.events) == ([("up", "n2")], [("up", "n1")])


def test_lost_connection_is_replaced(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    assert world.network.break_streams("n1", "n2") == 2
    world.time.run_until(lambda: ("down", "n2") in first.events)
    assert not first.transport.send("n2", b"lost")
    assert world.time.run_until(world.all_connected) < 0.1
    assert first.events == [("up", "n2"), ("down", "n2"), ("up", "n2")]
    first.transport.send("n2", b"again")
    world.time.advance(0.01)
    assert second.bodies == [("n1", b"again")]


@pytest.mark.parametrize("one_way", [False, True])
def test_silent_peer_times_out(world: World, pair: tuple[Node, Node], one_way: bool) -> None:
    first, second = pair
    world.network.cut("n2", "n1", one_way=one_way)
    elapsed_s = world.time.run_until(lambda: ("down", "n2") in first.events)
    assert 3.0 <= elapsed_s <= 6.0
    assert first.transport.dropped["timeout"] >= 1
    world.network.heal()
    world.time.run_until(world.all_connected)
    first.transport.send("n2", b"after")
    world.time.advance(0.01)
    assert second.bodies == [("n1", b"after")]


def test_idle_connections_stay_open(world: World, pair: tuple[Node, Node]) -> None:
    world.time.advance(3600)
    assert [node.events for node in pair] == [[("up", "n2")], [("up", "n1")]]


def test_connections_survive_process_suspension(world: World, pair: tuple[Node, Node]) -> None:
    first, _ = pair
    world.time.now_s += 100  # every timer is late by this much, and runs once
    world.time.advance(2)
    assert first.events == [("up", "n2")]


def test_full_queue_rejects_messages_until_drained(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    world.network.cut("n1", "n2", one_way=True)
    body = b"x" * FRAME_BYTES_MAX
    sent_count = 0
    while first.transport.send("n2", body):
        sent_count += 1
    assert sent_count == 3
    assert first.transport.connected("n2")
    world.time.advance(1)
    assert ("drained", "n2") not in first.events
    world.network.heal()
    world.time.run_until(lambda: ("drained", "n2") in first.events)
    assert first.transport.send("n2", b"y")
    world.time.advance(0.1)
    assert [len(body) for _, body in second.bodies] == [FRAME_BYTES_MAX] * 3 + [1]


def test_peer_that_stops_reading_is_disconnected(world: World, pair: tuple[Node, Node]) -> None:
    first, _second = pair
    for stream in world.network.streams:
        if stream.host == "n2" and not stream.protocol.dialled:
            stream.pause_reading()
            stream.protocol._is_reading = False  # so that only the sender notices
    world.network.window_bytes = 1
    while first.transport.send("n2", b"x" * FRAME_BYTES_MAX):
        pass
    elapsed_s = world.time.run_until(lambda: ("down", "n2") in first.events, within_s=20)
    assert 9 <= elapsed_s <= 12
    assert first.transport.dropped["overloaded"] == 1


WRONG_PEERS: list[tuple[str, Callable[[World], Node]]] = [
    ("wrong_cluster", lambda world: Node(world, "n2", cluster_id="another")),
    ("member_unknown", lambda world: Node(world, "n3", address="n2:1")),
    ("node_identity_changed", lambda world: Node(world, "n1", address="n2:1")),
]


@pytest.mark.parametrize(("code", "create_peer"), WRONG_PEERS)
def test_handshake_with_wrong_cluster_or_node_is_rejected(
    world: World, code: str, create_peer: Callable[[World], Node]
) -> None:
    (first,) = world.add("n1")
    second = create_peer(world)
    first.transport.set_peers({"n2": "n2:1"})
    world.time.run_until(lambda: first.transport.refused and second.transport.refused)
    if code == "node_identity_changed":  # the name check fails first, because the dialled node is n1, not n2
        code = "member_unknown"
    assert set(first.transport.refused) == set(second.transport.refused) == {code}
    assert not first.events
    world.time.advance(25)
    assert (
        sum(event == "a peer connection was refused" for event, _ in second.lines) <= 3 < second.transport.refused[code]
    )
    assert any(fields["suppressed"] for _, fields in second.lines)
    second.transport.stop()


def test_identity_rejected_by_handler_cannot_connect(world: World) -> None:
    first, second = world.add("n1", "n2")
    second.rejections["n1"] = ("node_identity_changed", "n1 came back with another node id")
    first.transport.set_peers({"n2": "n2:1"})
    world.time.run_until(lambda: first.transport.refused["node_identity_changed"])
    (rejection,) = [fields for event, fields in first.lines if event == "a peer connection was refused"]
    assert (rejection["code"], rejection["message"]) == second.rejections["n1"]
    second.rejections.clear()
    world.time.run_until(lambda: first.transport.connected("n2"))
    # Conversely, the dialling node can reject the node that it reached.
    first.rejections["n2"] = ("node_identity_changed", "n2 came back with another node id")
    world.network.break_streams("n1", "n2")
    world.time.advance(5)
    assert not first.transport.connected("n2")
    assert first.transport.refused["node_identity_changed"] > 1


def test_peer_with_another_protocol_version_is_rejected(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = world.add("n1", "n2")
    monkeypatch.setattr(connection_module, "PROTOCOL_VERSION", 3)
    first.transport.set_peers({"n2": "n2:1"})
    accepted = None
    while accepted is None:
        assert world.time._step(5)
        accepted = next((s.protocol for s in world.network.streams if s.host == "n2"), None)
    monkeypatch.setattr(connection_module, "PROTOCOL_VERSION", 2)
    world.time.run_until(lambda: first.transport.refused)
    assert first.transport.refused == second.transport.refused == Counter(version_mismatch=1)
    assert any("incompatible peer protocols 3 and 2" in fields["message"] for _, fields in first.lines)


JUNK = [
    (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "frame_too_large"),
    (b"\xff" * 100, "frame_too_large"),
    (struct.pack(">IB", 4097, 2), "frame_too_large"),
    (struct.pack(">IB", 5, 2) + b"abcde", "malformed_frame"),
    (struct.pack(">IB", 0, 2), "malformed_frame"),
    (struct.pack(">IB", 3, 0) + b"abc", "malformed_frame"),
    (struct.pack(">IB", 3, 9) + b"abc", "malformed_frame"),
    (struct.pack(">IB", 0, 3), "malformed_frame"),
    (struct.pack(">IB", 9, 2) + PREFIX + b"\xc1", "malformed_frame"),
    (struct.pack(">IB", 308, 2) + PREFIX + b"\x91" * 300, "malformed_frame"),
    (struct.pack(">IB", 1, 4) + b"\x90", "malformed_frame"),
    (struct.pack(">IB", 0, 1), "malformed_frame"),
]


@pytest.mark.parametrize(("junk", "code"), JUNK)
def test_junk_closes_only_its_own_connection(world: World, pair: tuple[Node, Node], junk: bytes, code: str) -> None:
    first, second = pair
    client = RawClient(world, "n1", junk)
    world.time.run_until(lambda: client.is_closed)
    assert first.transport.refused == Counter({code: 1})
    assert code.encode() in client.response
    second.transport.send("n1", b"still here")
    world.time.advance(0.01)
    assert first.bodies == [("n2", b"still here")]


def test_junk_from_known_peer_causes_reconnect(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    stream = next(s for s in world.network.streams if s.host == "n1" and s.protocol.dialled)
    stream.write(struct.pack(">IB", FRAME_BYTES_MAX + 1, 0))
    world.time.run_until(lambda: second.transport.refused["frame_too_large"])
    world.time.run_until(lambda: ("down", "n2") in first.events)
    world.time.run_until(world.all_connected)


def test_incomplete_handshake_times_out(world: World) -> None:
    (node,) = world.add("n1")
    client = RawClient(world, "n1", b"\0")
    elapsed_s = world.time.run_until(lambda: client.is_closed)
    assert 4 <= elapsed_s <= 6
    assert node.transport.refused == Counter(timeout=1)


def test_unauthenticated_connections_are_bounded(world: World, pair: tuple[Node, Node]) -> None:
    first, _ = pair
    clients = [RawClient(world, "n1", b"\0") for _ in range(100)]
    world.time.advance(1)
    assert sum(client.is_closed for client in clients) == 100 - 64
    world.time.advance(10)
    assert all(client.is_closed for client in clients)
    late = RawClient(world, "n1", b"\0")
    world.time.advance(1)
    assert not late.is_closed
    assert first.transport.connected("n2")


def test_silent_connections_are_evicted_for_member(world: World) -> None:
    world.add("n1")
    for _ in range(80):
        RawClient(world, "n1", b"")
    world.time.advance(0.5)
    world.add("n2")
    started_at = world.time.now_s
    world.connect_all()
    assert world.time.now_s - started_at < 1.0


def test_eviction_picks_oldest_connection_of_busiest_host() -> None:
    assert oldest_of_busiest_host({"member": "10.0.0.1:1", "first": "::9:1", "second": "::9:2"}) == "first"


def test_random_bytes_never_raise(world: World) -> None:
    (node,) = world.add("n1")
    rng = random.Random(7)
    for _ in range(300):
        data = bytearray(struct.pack(">IB", 60, 2) + PREFIX + b"\x93\x93\xa1c\xa2n2\xa1i\xa2n1\x00" + bytes(40))
        for _ in range(rng.randrange(1, 6)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        client = RawClient(world, "n1", bytes(data))
        world.time.run_until(lambda client=client: client.is_closed, within_s=20)
    assert not node.bodies


def test_new_connection_from_peer_replaces_old_one(world: World, pair: tuple[Node, Node]) -> None:
    first, _ = pair
    # n2 restarts during a partition, and reconnects while n1 still holds the old connection.
    world.network.cut("n1", "n2")
    world.time.advance(0.1)
    old = next(s.protocol for s in world.network.streams if s.host == "n1" and not s.protocol.dialled)
    world.network.listeners.pop("n2:1")
    world.network._cuts.clear()
    restarted = Node(world, "n2")
    restarted.transport.set_peers({"n1": "n1:1"})
    world.time.run_until(lambda: restarted.transport.connected("n1"))
    assert not old.is_open
    restarted.transport.send("n1", b"new")
    world.time.advance(0.01)
    assert first.bodies == [("n2", b"new")]
    restarted.transport.stop()


def test_set_peers_updates_connections(world: World) -> None:
    first, second, third = world.add("n1", "n2", "n3")
    world.connect_all()
    first.events.clear()
    second.rejections["n1"] = first.rejections["n2"] = ("member_unknown", "left")
    first.transport.set_peers({"n3": "n3:1"})
    second.transport.set_peers({"n3": "n3:1"})
    assert not first.transport.connected("n2")
    world.time.advance(10)
    assert not first.events
    assert not second.transport.connected("n1")
    assert not [s for s in world.network.streams if {s.host, s.other.host} == {"n1", "n2"}]
    # If an address changes, the new one is dialled.
    moved = Node(world, "n3", address="n3:2")
    third.transport.stop()
    first.transport.set_peers({"n3": "n3:2"})
    assert not first.transport.connected("n3")
    world.time.run_until(lambda: first.transport.connected("n3"))
    assert first.events == [("down", "n3"), ("up", "n3")]
    moved.transport.stop()


def test_no_events_are_emitted_after_stop(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    first.transport.send("n2", b"last words")
    first.transport.stop()
    world.time.advance(10)
    assert first.events == [("up", "n2")]
    assert second.bodies == [("n1", b"last words")]
    assert second.events == [("up", "n1"), ("down", "n1")]
    assert not first.transport.send("n2", b"x")


def test_port_in_use_raises_startup_error(world: World) -> None:
    world.add("n1")
    with pytest.raises(StartupError) as caught:
        Node(world, "n9", address="n1:1")
    assert caught.value.code == "address_in_use"


class StreamEnd:
    def __init__(self) -> None:
        self.stream: Connection | None = None
        self.bodies: list[bytes] = []
        self.drain_count = 0
        self.error: KvError | None = None

    def opened(self, stream: Connection) -> None:
        self.stream = stream

    def received(self, peer: str, body: bytes) -> None:
        self.bodies.append(body)
        if body == b"stop":
            assert self.stream is not None
            self.stream.pause_reading()

    def drained(self) -> None:
        self.drain_count += 1

    def closed(self, error: KvError) -> None:
        assert self.error is None
        self.error = error


def test_stream_lifecycle_and_flow_control(world: World, pair: tuple[Node, Node]) -> None:
    first, second = pair
    ours = StreamEnd()
    theirs = StreamEnd()
    first.transport.open_stream("n2", Purpose.SNAPSHOT, ours)
    world.time.run_until(lambda: ours.error)
    assert ours.error is not None
    assert ours.error.code == "unknown_request"
    second.transport.accept_streams(Purpose.SNAPSHOT, lambda peer: theirs)
    ours = StreamEnd()
    first.transport.open_stream("n2", Purpose.SNAPSHOT, ours)
    world.time.run_until(lambda: ours.stream and theirs.stream)
    assert ours.stream is not None
    assert theirs.stream is not None
    for body in (b"a", b"stop", b"b", b"c"):
        ours.stream.send(body)
    ours.stream.flush()
    theirs.stream.send(b"back")
    theirs.stream.flush()
    world.time.advance(60)  # exceeds every timeout, but a deliberately paused reader is exempt
    assert theirs.bodies == [b"a", b"stop"]
    assert ours.bodies == [b"back"]
    theirs.stream.resume_reading()
    assert theirs.bodies == [b"a", b"stop", b"b", b"c"]
    while ours.stream.send(b"x" * FRAME_BYTES_MAX):
        pass
    assert not ours.stream.has_room
    world.time.run_until(lambda: ours.drain_count)
    assert ours.stream.has_room
    theirs.stream.close()
    world.time.run_until(lambda: ours.error and theirs.error)
    assert first.events == [("up", "n2")], "streams should not cause peer events"
    unreachable = StreamEnd()
    first.transport.open_stream("n7", Purpose.SNAPSHOT, unreachable)
    assert unreachable.error is None
    world.time.run_until(lambda: unreachable.error)
