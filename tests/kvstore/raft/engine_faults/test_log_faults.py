"""Faults 1 to 6 and 16 of pysyncobj 0.3.17: log durability and lost entries.

The `stock` tests reproduce each fault in the unmodified engine, and the `ours` tests verify the fix. The faults are
numbered as in `docs/develop/raft.md`.
"""

from __future__ import annotations

import mmap
import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pysyncobj.journal
import pytest
from pysyncobj.journal import FileJournal, MetaStorer

from kvstore.protocol.errors import Unavailable
from kvstore.raft.applier import APPLY_BATCH_INTERVAL_S
from kvstore.raft.engine import NOTICE_DELAY_S
from kvstore.raft.log.sync import VERY_SLOW_SYNC_S
from kvstore.raft.log.wal import Wal
from kvstore.raft.wire.messages import AppendEntries, AppendReply, ReadProbe, RequestVote, TermNotice, VoteReply
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer, three_node_cluster
from tests.kvstore.raft.fixtures import NOOP, LoneNode, acked_index, append, data
from tests.support.fakes.files import FaultyFile, FaultyFiles, Stopped, keep_random
from tests.support.fakes.stock_engine import NOOP as STOCK_NOOP
from tests.support.fakes.stock_engine import StockEngine

# The stock engine never closes its metadata file.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")


# --- 1: nothing is synced ---------------------------------------------------------------------------------------------


def test_fault_01_stock_acknowledges_and_votes_without_sync(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    syncs: list[str] = []

    class RecordingMmap(mmap.mmap):
        def flush(self, *args: Any) -> None:
            syncs.append("msync")
            super().flush(*args)

    for name in ("fsync", "fdatasync", "sync"):
        monkeypatch.setattr(os, name, lambda *_args, name=name: syncs.append(name))
    monkeypatch.setattr(pysyncobj.journal, "mmap", SimpleNamespace(mmap=RecordingMmap))

    stock = StockEngine(
        "b", "ac", journalFile=str(tmp_path / "journal"), fullDumpFile=str(tmp_path / "dump"), useFork=False
    )
    stock.append("a", 1, (1, 0), *[(STOCK_NOOP, index, 1) for index in range(2, 11)], commit_index=10)
    stock.receive("c", type="request_vote", term=2, last_log_index=10, last_log_term=1)
    stock.tick()
    stock.forceLogCompaction()
    stock.tick()
    assert stock.sent_messages("next_node_idx")[-1]["next_node_idx"] == 11
    assert stock.sent_messages("response_vote") == [{"type": "response_vote", "term": 2}]
    assert (tmp_path / "dump").exists()
    assert syncs == []
    stock.destroy()
    assert syncs == ["msync"]  # it syncs only on a clean shutdown


def test_fault_01_ours_acks_and_votes_survive_power_loss() -> None:
    cluster = Cluster()
    cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    entries = [(1, data(index)) for index in range(2, 11)]
    reply = leader.request("b", append(1, (1, 0), *entries), AppendReply)
    vote = leader.request("b", RequestVote(2, 10, 1, transfer=True), VoteReply)
    assert reply == AppendReply(1, 11, True)
    assert vote == VoteReply(2)
    cluster.crash("b")
    wal = Wal.open(cluster.files["b"], "/data/wal", node_id="")
    assert [(payload, term) for payload, _, term in wal.entries[1:]] == [(payload, term) for term, payload in entries]
    assert (wal.term, wal.voted_for) == (2, "a")


def test_fault_01_ours_sends_no_replies_after_disk_failure() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    cluster.files["b"].fail_sync()
    leader.send("b", append(1, (1, 0), (1, data(2))))
    leader.send("b", RequestVote(2, 10, 1, transfer=True))
    cluster.time.advance(0.2)
    assert node.failure is not None
    assert node.failure.code == "storage_failed"
    assert leader.received_messages(AppendReply) == []
    assert leader.received_messages(VoteReply) == []


# --- 2: acknowledged entries are dropped ------------------------------------------------------------------------------


def test_fault_02_stock_drops_acknowledged_entries() -> None:
    stock = StockEngine("b", "ac")
    stock.append("a", 1, (1, 0), *[(STOCK_NOOP, index, 1) for index in range(2, 11)])
    assert stock.sent_messages("next_node_idx")[-1] == {
        "type": "next_node_idx", "next_node_idx": 11, "reset": False, "success": True,
    }  # fmt: skip
    stock.append("a", 1, (4, 1), (STOCK_NOOP, 5, 1))
    assert stock.end == 5


def test_fault_02_ours_keeps_acknowledged_entries() -> None:
    node = LoneNode("b")
    assert acked_index(node.receive("a", append(1, (1, 0), *[(1, data(index)) for index in range(2, 11)]))) == 10
    assert acked_index(node.receive("a", append(1, (4, 1), (1, data(5))))) == 5
    assert node.wal.last_index == 10
    node.files.crash()
    assert Wal.open(node.files, "/wal", node_id="").last_index == 10


def test_fault_02_stock_leader_resends_in_flight_entries() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(1)
    stock.fill(12, 1)
    stock.peek("sendAppendEntries")()
    stock.acknowledge("b", 6)
    stock.wire.sent.clear()
    stock.peek("sendAppendEntries")()
    (resent,) = [message for peer, message in stock.wire.sent if peer == "b"]
    assert [index for _, index, _ in resent["entries"]] == list(range(6, 13))


def test_fault_02_ours_does_not_resend_in_flight_entries() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.propose(*[data(index) for index in range(3, 13)])
    node.sent.clear()
    node.receive("b", AppendReply(1, 6, True))
    node.clock.now_s += 0.2
    node.tick()
    node.clock.now_s += 2 * NOTICE_DELAY_S
    node.sync()
    (heartbeat,) = node.sent_messages(AppendEntries, "b")
    assert (heartbeat.prev_index, heartbeat.entries) == (12, ())


# --- 3: acknowledgements without a term -------------------------------------------------------------------------------


def test_fault_03_stock_counts_ack_from_earlier_term() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(5)
    stock.fill(10, 5)
    stock.acknowledge("b", 11)  # b's reply dates from term 3, but the message carries no term
    stock.tick()
    assert stock.raftCommitIndex == 10


def test_fault_03_ours_ignores_ack_from_earlier_term() -> None:
    node = LoneNode("a", entries=[(NOOP, 1, 0), *[(data(index), index, 3) for index in range(2, 10)]])
    node.make_leader()
    assert node.engine.term == 4
    node.receive("b", AppendReply(3, 11, True))
    node.engine.tick()
    assert node.engine.commit_index == 1
    node.receive("b", AppendReply(4, 11, True))
    node.engine.tick()
    assert node.engine.commit_index == 10


def test_fault_03_stock_does_not_reply_to_deposed_leader() -> None:
    stock = StockEngine("b", "ac")
    stock.poke("raftCurrentTerm", 9)
    stock.append("a", 5, (1, 0))
    assert stock.wire.sent == []


def test_fault_03_ours_makes_deposed_leader_step_down() -> None:
    follower = LoneNode("b")
    leader = LoneNode("a")
    leader.make_leader()
    follower.engine.adopt_term(9)
    (notice,) = follower.receive("a", append(1, (1, 0)))
    assert notice == TermNotice(9)
    leader.receive("b", notice)
    assert not leader.engine.is_leader
    assert leader.engine.term == 9


# --- 4: snapshot messages commit unverified entries -------------------------------------------------------------------


@pytest.mark.parametrize("serialized", [(b"x", True, False), None])
def test_fault_04_stock_commits_unverified_entries(serialized: Any) -> None:
    stock = StockEngine("b", "ac")
    stock.fill(5, 1)  # uncommitted entries from an earlier leader
    stock.receive("a", type="append_entries", term=3, commit_index=100, serialized=serialized)
    assert stock.raftCommitIndex == 5


def test_fault_04_ours_commits_only_verified_entries() -> None:
    node = LoneNode("b", entries=[(NOOP, 1, 0), *[(data(index), index, 1) for index in range(2, 6)]])
    # Send what a peer sees during a snapshot transfer, then a heartbeat that verifies only entry 1.
    node.receive("a", ReadProbe(3, 0))
    node.receive("a", append(3, (100, 3), commit=100))
    node.receive("a", append(3, (5, 3), commit=100))
    node.receive("a", append(3, (1, 0), commit=100))
    node.engine.tick()
    assert node.engine.commit_index == 1
    assert node.wal.last_index == 5


# --- 5: the persisted commit index is ahead of the log ----------------------------------------------------------------


def test_fault_05_stock_applies_uncommitted_entries(tmp_path: Path) -> None:
    path = str(tmp_path / "journal")
    journal = FileJournal(path)
    for index in range(1, 7):
        journal.add(STOCK_NOOP, index, 1 if index > 1 else 0)
    journal._destroy()  # the entries after 6 did not reach the disk, but the commit index did
    MetaStorer(path + ".meta").storeMeta({"raftCommitIndex": 10, "currentTerm": 1, "votedForNodeId": None})
    stock = StockEngine("b", "ac", journalFile=path)
    assert (stock.raftCommitIndex, stock.end) == (10, 6)
    stock.append("a", 2, (6, 1), (STOCK_NOOP, 7, 2), (STOCK_NOOP, 8, 2), commit_index=6)
    stock.tick()
    assert stock.raftLastApplied == 8
    stock.destroy()


def test_fault_05_ours_never_commits_beyond_leader_commit_index() -> None:
    cluster = Cluster()
    cluster.prepare_log("b", [(NOOP, 1, 0), *[(data(index), index, 1) for index in range(2, 7)]])
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    assert node.committed == 1
    leader.request("b", append(2, (6, 1), (2, data(7)), (2, data(8)), commit=6), AppendReply)
    cluster.time.advance(2 * APPLY_BATCH_INTERVAL_S)
    assert (node.committed, node.machine.applied_index) == (6, 6)


def test_fault_05_ours_resumes_from_state_that_is_ahead_of_log() -> None:
    cluster = three_node_cluster()
    cluster.commit(*range(10))
    node = cluster.nodes["b"]
    applied = node.machine.applied_index
    node.machine.flush()
    # Drop the tail of the log, as only a faulty disk would, so that the state is ahead of it.
    cluster.crash("b")
    wal = Wal.open(cluster.files["b"], "/data/wal", node_id="")
    wal.truncate_from(applied - 3)
    wal.close()
    (node,) = cluster.start("b")
    assert node.committed == applied
    assert (cluster.wal("b").first_index, cluster.wal("b").last_index) == (applied, applied)
    cluster.commit("more")
    assert cluster.machine("b").payloads[-2:] == [b"9", b"more"]


# --- 6: compaction rewrites in place ----------------------------------------------------------------------------------


def test_fault_06_stock_loses_journal_if_killed_during_compaction(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = str(tmp_path / "journal")
    journal = FileJournal(path)
    for index in range(1, 101):
        journal.add(b"\x01" + bytes(50), index, 1)

    class Killed(Exception):
        pass

    def kill(*_args: object) -> None:
        raise Killed

    monkeypatch.setattr(journal, "add", kill)
    with pytest.raises(Killed):
        journal.deleteEntriesTo(10)
    reopened = FileJournal(path)
    assert len(reopened) == 0
    reopened._destroy()
    journal._destroy()


def test_fault_06_ours_survives_crash_at_any_point_of_compaction() -> None:
    interruption_count = 0
    for operations in range(100):
        files = FaultyFiles(random.Random(operations))
        wal = Wal.open(files, "/wal", node_id="1", segment_bytes=2000)
        for index in range(1, 101):
            wal.append(data("x" * 100), index, 1)
            wal.sync()
        files.stop_after = files.operation_count + operations
        try:
            wal.drop_before(60, 0)
            wal.sync()
            wal.append(data("after"), 101, 1)
            wal.sync()
        except Stopped:
            interruption_count += 1
        files.crash(keep_random(files.rng))
        reopened = Wal.open(files, "/wal", node_id="1", segment_bytes=2000)
        assert reopened.first_index <= 60
        assert reopened.last_index >= 100
        assert reopened.entries[60 - reopened.first_index] == (data("x" * 100), 60, 1)
        if files.operation_count == 0 or interruption_count < operations:
            break
    assert interruption_count > 3


# --- 16: a sole voter replies before syncing --------------------------------------------------------------------------


def test_fault_16_stock_sole_voter_replies_without_syncing(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    stock = StockEngine("a", "", journalFile=str(path))
    stock.campaign()
    assert stock._isLeader()
    responses: list[Any] = []
    syncs: list[str] = []
    stock.log.flush = lambda: syncs.append("flush")
    stock.store("x", callback=lambda result, error: responses.append((result, error)))
    stock.tick()
    stock.tick()
    assert responses == [("x", 0)]
    assert syncs == []
    stock.destroy()


def test_fault_16_ours_replies_once_entry_is_durable() -> None:
    cluster = Cluster("a", listens=False)
    (node,) = cluster.start("a")
    cluster.elect()
    responses = [cluster.propose(node, number) for number in range(5)]
    cluster.until(lambda: any(response.is_done for response in responses))
    assert [response.is_ok for response in responses] == [True] * 5
    cluster.crash("a")
    cluster.start("a")
    cluster.elect()
    assert cluster.machine("a").payloads == [b"0", b"1", b"2", b"3", b"4"]


def slow_down_disk(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every sync take twice `VERY_SLOW_SYNC_S`, and write until node a starts syncing in a thread."""
    real_sync = FaultyFile.sync

    def slow_sync(file: FaultyFile) -> None:
        cluster.time.now_s += 2 * VERY_SLOW_SYNC_S
        real_sync(file)

    cluster.time.thread_s = 2 * VERY_SLOW_SYNC_S
    monkeypatch.setattr(FaultyFile, "sync", slow_sync)
    for _ in range(2):  # a single slow sync might be due to CPU contention, so it takes two
        cluster.propose(cluster.nodes["a"], "makes it slow")
        cluster.time.advance(1.0)


def test_fault_16_ours_waits_for_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("a", listens=False)
    (node,) = cluster.start("a")
    cluster.elect()
    slow_down_disk(cluster, monkeypatch)
    wal = cluster.wal("a")
    response = cluster.propose(node, "x")
    cluster.until(lambda: wal.last_index > wal.durable_index)
    assert node.storage.sync.running
    assert not response.is_done
    assert cluster.machine("a").payloads == [b"makes it slow"] * 2
    cluster.wait(response)
    assert response.is_ok
    assert wal.durable_index == wal.last_index


def test_fault_16_ours_accepts_proposals_during_slow_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("a", listens=False)
    (node,) = cluster.start("a")
    cluster.elect()
    slow_down_disk(cluster, monkeypatch)
    responses = [cluster.propose(node, 0)]
    cluster.until(lambda: node.storage.sync.running)
    responses += [cluster.propose(node, number) for number in range(1, 4)]
    cluster.wait(*responses)
    assert [response.error for response in responses] == [None] * 4


def test_fault_16_ours_acknowledges_nothing_after_disk_failure() -> None:
    cluster = Cluster("a", listens=False)
    (node,) = cluster.start("a")
    cluster.elect()
    cluster.files["a"].fail_sync()
    response = cluster.propose(node, "x")
    cluster.wait(response)
    assert response.error is not None
    assert response.error.code == "outcome_unknown"
    rejected = cluster.propose(node, "y")
    assert isinstance(rejected.error, Unavailable)
    assert rejected.error.code == "storage_failed"
