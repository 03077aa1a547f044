"""Faults 14, 15 and 20 of pysyncobj 0.3.17: snapshots, lagging peers and miscellaneous faults.

The `stock` tests reproduce each fault in the unmodified engine, and the `ours` tests verify the fix.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pysyncobj.journal import FileJournal
from pysyncobj.node import Node

from kvstore.protocol.errors import OutcomeUnknown
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.wire.messages import AppendReply
from kvstore.raft.wire.outbox import PEER_ITERATION_BYTES_MAX
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer, cluster_led_by, encode_image, three_node_cluster
from tests.kvstore.raft.fixtures import NOOP, LoneNode, Outcome, acked_index, append, configuration, data
from tests.support.fakes.stock_engine import NOOP as STOCK_NOOP
from tests.support.fakes.stock_engine import StockEngine

MEMBERS = [Node(name) for name in "abc"]

pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")


def dump_settings(path: Path, index: int, **conf: Any) -> dict[str, Any]:
    """Return settings for a stock engine whose dumps all end at this index."""

    def load(_path: str) -> Any:
        return (STOCK_NOOP, index, 1), (STOCK_NOOP, index - 1, 1), MEMBERS

    def save(path: str, _data: Any) -> None:
        Path(path).write_bytes(b"x")

    return {
        "fullDumpFile": str(path / "dump"),
        "serializer": save,
        "deserializer": load,
        "serializeChecker": lambda: 0,
    } | conf


def install(stock: StockEngine, term: int, commit_index: int) -> None:
    for chunk in ((b"x", True, False), (b"", False, True)):
        stock.receive("a", type="append_entries", term=term, commit_index=commit_index, serialized=chunk)


# --- 14: loading a dump -----------------------------------------------------------------------------------------------


def test_fault_14_stock_discards_entries_after_dump_on_startup(tmp_path: Path) -> None:
    journal = FileJournal(str(tmp_path / "journal"))
    for index in range(90, 121):
        journal.add(STOCK_NOOP, index, 1)
    journal._destroy()
    (tmp_path / "dump").write_bytes(b"x")
    stock = StockEngine("b", "ac", journalFile=str(tmp_path / "journal"), **dump_settings(tmp_path, 100))
    assert stock.end == 120
    stock.tick()
    assert (stock.log[0][1], stock.end) == (99, 100)
    stock.destroy()


def test_fault_14_ours_keeps_acknowledged_entries_on_startup() -> None:
    cluster = Cluster()
    cluster.prepare_log("b", [(data(index), index, 1) for index in range(90, 121)])
    cluster.prepare_state("b", encode_image(100, 1, configuration("abc")))
    (node,) = cluster.start("b")
    wal = cluster.wal("b")
    assert (wal.first_index, wal.last_index, node.committed) == (90, 120, 100)
    leader = ScriptedPeer(cluster, "a", "b")
    reply = leader.request("b", append(1, (120, 1), commit=110), AppendReply)
    assert reply == AppendReply(1, 121, True)
    assert cluster.machine("b").payloads == [str(index).encode() for index in range(101, 111)]


def test_fault_14_stock_acknowledges_whole_log_after_damaged_dump(tmp_path: Path) -> None:
    def fail_to_load(_path: str) -> Any:
        raise OSError("bad checksum")

    stock = StockEngine("b", "ac", **dump_settings(tmp_path, 100, deserializer=fail_to_load))
    stock.fill(50, 1)  # unverified entries
    install(stock, 3, 100)
    assert stock.sent_messages("next_node_idx")[-1]["next_node_idx"] == 51
    assert stock.sent_messages("next_node_idx")[-1]["success"]


def test_fault_14_ours_does_not_start_on_damaged_state() -> None:
    cluster = Cluster()
    cluster.prepare_log("b", [(data(index), index, 1) for index in range(90, 121)])
    cluster.prepare_state("b", b"damaged")
    with pytest.raises(msgspec.DecodeError):
        cluster.start("b")
    assert "b:1" not in cluster.network.listeners


def test_fault_14_ours_acknowledges_nothing_when_install_fails() -> None:
    cluster = Cluster()
    cluster.prepare_log("b", [(NOOP, 1, 0), *[(data(index), index, 1) for index in range(2, 51)]])
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    outcomes: list[Any] = []
    # The received state is missing, so the machine cannot restore from it.
    node.snapshots.receiver.handler.snapshot_received(
        "a", Checkpoint(100, 3, b""), "/data/state/state-7", outcomes.append
    )
    cluster.time.advance(0.2)
    assert [error.code for error in outcomes] == ["storage_failed"]
    assert node.failure is not None
    assert leader.received_messages(AppendReply) == []
    assert cluster.wal("b").last_index == 50


# --- 15: installing a snapshot ----------------------------------------------------------------------------------------


def test_fault_15_stock_discards_acknowledged_entries_after_snapshot(tmp_path: Path) -> None:
    stock = StockEngine("b", "ac", **dump_settings(tmp_path, 150))
    stock.append("a", 1, (1, 0), *[(STOCK_NOOP, index, 1) for index in range(2, 201)])
    assert stock.sent_messages("next_node_idx")[-1]["next_node_idx"] == 201
    install(stock, 1, 100)
    assert (stock.log[0][1], stock.end) == (149, 150)


def test_fault_15_ours_skips_snapshot_covered_by_log() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    entries = [(1, data(index)) for index in range(2, 201)]
    assert leader.request("b", append(1, (1, 0), *entries), AppendReply) == AppendReply(1, 201, True)
    checkpoint = Checkpoint(150, 1, configuration("abc").encode())
    assert node.snapshots.receiver.handler.is_snapshot_redundant(checkpoint)
    # The log may also catch up while the snapshot is in transit.
    outcomes: list[Any] = []
    node.snapshots.receiver.handler.snapshot_received("a", checkpoint, "/data/state/state-7", outcomes.append)
    assert outcomes == [None]
    assert cluster.wal("b").last_index == 200
    assert node.machine.applied_index == 1


def test_fault_15_ours_skips_snapshot_below_commit_index() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    leader.request("b", append(1, (1, 0), *[(1, data(index)) for index in range(2, 21)], commit=20), AppendReply)
    cluster.machine("b").flush()
    cluster.wal("b").drop_before(15, 0)
    assert node.snapshots.receiver.handler.is_snapshot_redundant(Checkpoint(10, 1, b""))
    assert not node.snapshots.receiver.handler.is_snapshot_redundant(Checkpoint(21, 1, b""))


def test_fault_15_ours_replaces_conflicting_log() -> None:
    cluster = Cluster()
    cluster.start("a", "b")
    cluster.make_leader("b")
    leader = cluster.make_leader("a")
    cluster.prepare_log("c", [(NOOP, 1, 0), *[(data("lost"), index, 1) for index in range(2, 40)]])
    for number in range(60):
        cluster.propose(leader, number)
    cluster.time.advance(0.5)
    leader.machine.flush()
    cluster.wal("a").drop_before(leader.machine.applied_index, 0)
    cluster.start("c")
    cluster.until(lambda: cluster.machine("c").payloads == cluster.machine("a").payloads)
    assert cluster.wal("c").first_index > 40
    cluster.commit("and on it goes")


# --- 20: miscellaneous ------------------------------------------------------------------------------------------------


def test_fault_20_stock_forgets_callbacks_below_installed_snapshot(tmp_path: Path) -> None:
    stock = StockEngine("b", "ac", **dump_settings(tmp_path, 100))
    stock.tick()
    stock.make_leader(1)
    responses: list[Any] = []
    stock.store("x", callback=lambda result, error: responses.append((result, error)))
    stock.tick()
    install(stock, 2, 100)
    stock.append("a", 2, (100, 1), *[(STOCK_NOOP, index, 2) for index in (101, 102)], commit_index=102)
    for _ in range(5):
        stock.tick()
    assert stock.raftLastApplied == 102
    assert responses == []


def test_fault_20_ours_fails_pending_proposals_on_losing_leadership() -> None:
    cluster, leader = cluster_led_by("a")
    cluster.isolate("a")
    responses = [cluster.propose(leader, number) for number in range(3)]
    cluster.until(lambda: not leader.is_leader)
    assert all(isinstance(response.error, OutcomeUnknown) for response in responses)
    late = cluster.propose(leader, "late")
    assert late.error is not None
    assert late.error.code == "not_leader"
    cluster.network.heal()
    cluster.commit("x")
    assert cluster.machine("a").payloads == [b"x"]


def test_fault_20_stock_forwards_old_requests_after_step_down() -> None:
    stock = StockEngine("a", "bc", commandsWaitLeader=True)
    stock.make_leader(1)
    stock.store("x")
    stock.receive("b", type="request_vote", term=2, last_log_index=99, last_log_term=1)
    stock.tick()
    stock.append("b", 2, (1, 0))
    stock.tick()
    assert [to for to, message in stock.wire.sent if message["type"] == "apply_command"] == ["b"]


def test_fault_20_ours_forwards_no_requests() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.engine.queue_proposal(data("x"))
    node.engine.adopt_term(2)
    node.engine.tick()
    node.engine.drop_proposals()
    node.receive("b", append(2, (2, 1), (2, NOOP)))
    node.tick()
    assert [message for _, message in node.engine_messages if message["type"] == "apply_command"] == []
    assert data("x") not in [payload for payload, _, _ in node.wal.entries]


def test_fault_20_stock_backtracks_one_entry_per_round_trip() -> None:
    follower = StockEngine("b", "ac")
    follower.fill(1001, 1)
    previous = 1001
    round_trips = 0
    while previous > 990:
        follower.append("a", 3, (previous, 2))
        rejection = follower.sent_messages("next_node_idx")[-1]
        assert not rejection["success"]
        previous = rejection["next_node_idx"] - 1
        round_trips = round_trips + 1
    assert round_trips == 11


def test_fault_20_ours_finds_common_entry_in_one_round_trip() -> None:
    follower = LoneNode("b", entries=[(NOOP, 1, 0), *[(data(index), index, 1) for index in range(2, 1002)]])
    (rejection,) = follower.receive("a", append(3, (1001, 2)))
    assert rejection == AppendReply(3, 2, False)
    assert acked_index(follower.receive("a", append(3, (1, 0), *[(2, data("x"))] * 1000))) == 1001


def test_fault_20_stock_queues_whole_log_for_lagging_peer() -> None:
    size = 64 * 1024
    stock = StockEngine("a", "bc", appendEntriesBatchSizeBytes=4 * size)
    stock.make_leader(1)
    for index in range(stock.end + 1, 403):
        stock.log.add(b"\x00" + bytes(size), index, 1)
    stock.peek("raftNextIndex")[stock.node("b")] = 2
    stock.wire.sent.clear()
    stock.peek("sendAppendEntries")()
    queued_bytes = sum(len(entry[0]) for to, message in stock.wire.sent if to == "b" for entry in message["entries"])
    assert queued_bytes >= 400 * size  # 25 MiB here, but there is no upper bound


def test_fault_20_ours_limits_bytes_per_iteration_to_lagging_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = cluster_led_by("a")
    cluster.crash("c")
    size = 512 * 1024
    for _ in range(50):
        cluster.wait(cluster.propose(leader, "x" * size))
    sizes_by_iteration: list[list[int]] = [[]]
    transport_send = leader.peers.transport.send
    end_iteration = leader._driver._outbox.end_iteration

    def recording_send(peer: str, body: bytes) -> bool:
        accepted = transport_send(peer, body)
        if peer == "c" and accepted:
            sizes_by_iteration[-1].append(len(body))
        return accepted

    def recording_end_iteration() -> None:
        end_iteration()
        sizes_by_iteration.append([])

    monkeypatch.setattr(leader.peers.transport, "send", recording_send)
    monkeypatch.setattr(leader._driver._outbox, "end_iteration", recording_end_iteration)
    cluster.start("c")
    cluster.until(lambda: cluster.machine("c").applied_index == leader.machine.applied_index)
    assert sum(map(sum, sizes_by_iteration)) > 50 * size
    # The last append of an iteration may exceed the limit.
    assert max(map(sum, sizes_by_iteration)) < PEER_ITERATION_BYTES_MAX + 5 * 1024 * 1024
    assert [message for iteration in sizes_by_iteration if len(iteration) > 4 for message in iteration] == []


def test_lagging_peer_catches_up_without_waiting_for_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the quorum depends on this peer, nothing commits, so no new entry triggers the next append."""
    monkeypatch.setattr("kvstore.raft.engine.APPEND_BYTES_MAX", 4096)
    monkeypatch.setattr("kvstore.raft.wire.outbox.PEER_ITERATION_BYTES_MAX", 4096)
    cluster, leader = cluster_led_by("a")
    cluster.crash("c")
    cluster.commit(*["x" * 2048] * 100)
    initial_match = leader.match_index("c")
    cluster.start("c")
    cluster.until(lambda: leader.match_index("c") > initial_match)
    cluster.crash("b")
    write = cluster.propose(leader, "needs c")
    cluster.until(lambda: leader.committed > initial_match + 100, within_s=10 * leader.config.heartbeat_ms / 1000)
    cluster.wait(write)


def count_open_fds() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_fault_20_stock_leaks_two_descriptors_per_engine() -> None:
    before = count_open_fds()
    notifier_attributes = []
    for _ in range(5):
        stock = StockEngine("a", "bc", appendEntriesUseBatch=False)
        stock.tick()
        stock.destroy()
        notifier_attributes += [stock.peek("pipeNotifier").__dict__.values()]
    pipes = [fd for values in notifier_attributes for fd in values if isinstance(fd, int)]
    assert count_open_fds() >= before + 10
    for fd in pipes:
        os.close(fd)


def test_fault_20_ours_leaks_no_descriptors() -> None:
    before = count_open_fds()
    for _ in range(5):
        node = LoneNode("a")
        node.make_leader()
        node.propose(data("x"))
    assert count_open_fds() == before


def test_fault_20_ours_resolves_proposals_once_across_leader_changes() -> None:
    """`Outcome` fails if it is called a second time."""
    cluster = three_node_cluster()
    responses: list[Outcome] = []
    for name in ("a", "b", "c", "a"):
        leader = cluster.make_leader(name)
        responses += [cluster.propose(leader, number) for number in range(10)]
        leader.transfer("", Outcome())
        cluster.time.advance(0.2)
    cluster.wait(*responses)
    assert len(responses) == 40
