"""Faults 8, 9 and 10 of pysyncobj 0.3.17: commands that raise, stale reads, and unpickling network data.

The `stock` tests reproduce each fault in the unmodified engine, and the `ours` tests verify the fix.
"""

from __future__ import annotations

import asyncio
import logging
import pickle
import socket
import struct
import zlib
from typing import Any

import pysyncobj.pickle
import pytest
from pysyncobj.poller import POLL_EVENT_TYPE
from pysyncobj.tcp_connection import CONNECTION_STATE, TcpConnection

from kvstore.protocol.errors import InternalError, OutcomeUnknown, StartupError
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendReply, MalformedMessage
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer, cluster_led_by, three_node_cluster
from tests.kvstore.raft.fixtures import ELECTION_MIN_S, Outcome, append, data
from tests.support.fakes.stock_engine import StockEngine

# --- 8: a command that raises -----------------------------------------------------------------------------------------


def test_fault_08_stock_stalls_permanently() -> None:
    stock = StockEngine("a", "")
    stock.campaign()
    stock.tick()
    responses: list[Any] = []
    stock.explode(callback=lambda result, error: responses.append((result, error)))
    stock.store("after", callback=lambda result, error: responses.append((result, error)))
    stock.tick()
    error_count = 0
    for _ in range(10):
        try:
            stock.tick()
        except ValueError:
            error_count += 1
    assert error_count == 10
    assert stock.raftCommitIndex == stock.end
    assert stock.stored == []
    assert responses == []


def test_fault_08_ours_stops_only_the_node_whose_command_raises() -> None:
    cluster, leader = cluster_led_by("a")
    cluster.machine("a").should_raise = lambda _index, payload: payload == b"poison"
    fatal_errors: list[Any] = []
    leader.on_fatal = fatal_errors.append
    poison = cluster.propose(leader, "poison")
    after = cluster.propose(leader, "after")
    cluster.wait(poison, after)
    for response in (poison, after):
        assert isinstance(response.error, OutcomeUnknown)
    assert isinstance(leader.failure, InternalError)
    assert fatal_errors == [leader.failure]
    index = cluster.machine("a").applied_index + 1
    assert f"entry {index} " in leader.failure.message
    (line,) = [fields for event, fields in cluster.logs["a"].lines if event == "raft stopped after a failure"]
    assert f"entry {index} " in line["reason"]
    # The node stopped before applying the entry, so its state has not diverged. The other nodes continue.
    cluster.until(lambda: cluster.leader is not None)
    response = cluster.propose(cluster.elect(), "the rest goes on")
    cluster.wait(response)
    assert response.is_ok
    cluster.time.advance(1.0)
    assert cluster.machine("b").payloads == cluster.machine("c").payloads == [b"poison", b"after", b"the rest goes on"]
    assert cluster.machine("a").payloads == []


def test_fault_08_ours_reports_newer_entry_as_data_format_newer() -> None:
    cluster = three_node_cluster()
    cluster.make_leader("a")

    def apply(*_entry: object) -> None:
        raise StartupError("entry 2 is of version 9: run a newer program", code="data_format_newer")

    cluster.machine("b").apply = apply  # type: ignore[method-assign]
    fatal_errors: list[Any] = []
    cluster.nodes["b"].on_fatal = fatal_errors.append
    cluster.wait(cluster.propose(cluster.nodes["a"], "new"))
    cluster.until(lambda: fatal_errors)
    assert fatal_errors == [cluster.nodes["b"].failure]
    assert (type(fatal_errors[0]), fatal_errors[0].code) == (StartupError, "data_format_newer")


# --- 9: no linearizable read ------------------------------------------------------------------------------------------


def deliver(nodes: dict[str, StockEngine], *links: tuple[str, str]) -> None:
    """Deliver the messages of stock nodes over these links until none are left."""
    while any(node.wire.sent for node in nodes.values()):
        for name, node in nodes.items():
            sent, node.wire.sent = node.wire.sent, []
            for to, message in sent:
                if (name, to) in links or (to, name) in links:
                    nodes[to].receive(name, **message)


def test_fault_09_stock_serves_stale_read() -> None:
    nodes = {name: StockEngine(name, set("abc") - {name}) for name in "abc"}
    for node in nodes.values():
        node.connect()
    all_links = [("a", "b"), ("a", "c"), ("b", "c")]
    nodes["a"].campaign()
    deliver(nodes, *all_links)
    nodes["a"].store("old")
    for _ in range(3):
        nodes["a"].heartbeat()
        deliver(nodes, *all_links)
    assert nodes["a"].stored == ["old"]
    # a is partitioned. b is elected and commits a newer value with c.
    nodes["b"].campaign()
    deliver(nodes, ("b", "c"))
    assert nodes["b"]._isLeader()
    nodes["b"].store("new")
    for _ in range(3):
        nodes["b"].heartbeat()
        deliver(nodes, ("b", "c"))
    assert nodes["b"].stored == ["old", "new"]
    nodes["a"].tick()
    assert nodes["a"]._isLeader()  # it would still serve reads
    assert nodes["a"].stored == ["old"]


def test_fault_09_ours_partitioned_leader_serves_no_reads() -> None:
    cluster, old_leader = cluster_led_by("a")
    cluster.commit("old")
    cluster.isolate("a")
    # Keep sending reads until long after the old leader has stepped down.
    responses: list[Outcome] = []
    while cluster.time.now_s < 20.0:
        responses.append(Outcome())
        old_leader.read_index(responses[-1])
        cluster.time.advance(ELECTION_MIN_S / 10)
        new_leader = cluster.leader
        if (
            new_leader is not None
            and new_leader is not old_leader
            and len(cluster.machine(new_leader.config.name).payloads) == 1
        ):
            cluster.propose(new_leader, "new")
    assert cluster.leader is not old_leader
    assert [response.is_ok for response in responses] == [False] * len(responses)
    assert all(response.error and response.error.code == "no_leader" for response in responses[:-50])
    assert cluster.machine("a").payloads == [b"old"]


@pytest.mark.parametrize("reader", ["a", "b", "c"])
def test_fault_09_ours_sees_every_acknowledged_write_at_every_node(reader: str) -> None:
    cluster, leader = cluster_led_by("a")
    for number in range(20):
        write, read = cluster.propose(leader, number), Outcome()
        cluster.wait(write)
        cluster.nodes[reader].read_index(read)
        cluster.wait(read)
        assert read.is_ok
        assert cluster.machine(reader).payloads[-1] == str(number).encode()


# --- 10: pickle from the network --------------------------------------------------------------------------------------

executed_markers: list[str] = []


def run_by_pickle(marker: str) -> str:
    executed_markers.append(marker)
    return marker


class MaliciousPayload:
    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return run_by_pickle, ("code of a stranger",)


class FakePoller:
    def __init__(self) -> None:
        self.callback: Any = None

    def subscribe(self, _fd: int, callback: Any, _events: int) -> None:
        self.callback = callback

    def unsubscribe(self, _fd: int) -> None:
        return


@pytest.fixture(autouse=True)
def reset_executed() -> None:
    executed_markers.clear()


def test_fault_10_stock_executes_code_from_unauthenticated_peer() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        poller = FakePoller()
        connection = TcpConnection(poller, onMessageReceived=lambda _message: None, socket=ours)
        body = zlib.compress(pickle.dumps(MaliciousPayload()))
        theirs.sendall(struct.pack("i", len(body)) + body)
        poller.callback(ours.fileno(), POLL_EVENT_TYPE.READ)
        assert executed_markers == ["code of a stranger"]
        # It also buffers a message of any announced size, here 2 GiB.
        theirs.sendall(struct.pack("i", 2**31 - 1))
        for _ in range(20):
            theirs.sendall(bytes(64 * 1024))
            poller.callback(ours.fileno(), POLL_EVENT_TYPE.READ)
        assert connection.state == CONNECTION_STATE.CONNECTED
        assert len(connection._TcpConnection__readBuffer) > 2**20
        connection.disconnect()


def test_fault_10_stock_runs_code_in_log_entry() -> None:
    stock = StockEngine("b", "ac")
    entry = b"\x02" + pysyncobj.pickle.dumps(MaliciousPayload())
    try:
        stock.append("a", 1, (1, 0), (entry, 2, 1))
    except Exception:
        logging.getLogger(__name__).debug("the engine raised after unpickling the entry", exc_info=True)
    assert executed_markers == ["code of a stranger"]


class Attacker(asyncio.Protocol):
    def __init__(self) -> None:
        self.is_lost = False
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True


@pytest.mark.parametrize(
    "sent",
    [
        struct.pack("i", 40) + zlib.compress(pickle.dumps(MaliciousPayload())),
        pickle.dumps(MaliciousPayload()),
        struct.pack(">IB", 2**31, 0) + bytes(2**16),
        bytes(range(256)),
    ],
)
def test_fault_10_ours_disconnects_unauthenticated_peer(sent: bytes) -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    attacker = Attacker()
    cluster.network.host("x").connect("b:1", lambda: attacker, lambda error: None, 1.0)
    cluster.time.advance(0.01)
    attacker.transport.write(sent)
    cluster.time.advance(0.01)
    assert attacker.is_lost
    assert executed_markers == []
    assert sum(node.peers.transport.refused.values()) == 1
    assert node.failure is None


def test_fault_10_ours_never_unpickles_messages() -> None:
    with pytest.raises(MalformedMessage):
        messages.decode(pickle.dumps(MaliciousPayload()))
    assert executed_markers == []


@pytest.mark.parametrize("kind", [0, 2, 3])
def test_fault_10_ours_never_unpickles_entries(kind: int) -> None:
    """A malicious member sends and commits entries of pysyncobj's internal kinds."""
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    entry = bytes([kind]) + pickle.dumps(MaliciousPayload())
    leader.send("b", append(1, (1, 0), (1, data("x")), (1, entry), commit=3))
    cluster.time.advance(0.1)
    leader.send("b", append(1, (1, 0), (1, data("x")), (1, entry), commit=3))
    cluster.time.advance(0.1)
    assert executed_markers == []
    assert leader.received_messages(AppendReply) == []
    assert node.failure is None
