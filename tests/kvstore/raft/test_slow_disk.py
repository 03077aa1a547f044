"""Which operations wait for a slow disk that is synced in a thread, and which must not."""

from __future__ import annotations

import pytest

from kvstore.raft import flush
from kvstore.raft.log import wal
from kvstore.raft.node import RaftNode
from tests.kvstore.raft.cluster import Cluster, three_node_cluster
from tests.kvstore.raft.fixtures import ELECTION_MAX_S, Outcome
from tests.support.fakes.network import run


def slow_down_disks(cluster: Cluster, sync_s: float) -> RaftNode:
    """Make every node sync in a thread, taking `sync_s` each time. Return the leader."""
    leader = cluster.elect()
    cluster.time.advance(2.0)
    for node in cluster.nodes.values():
        node.storage.sync._uses_thread = True
    cluster.time.thread_s = sync_s
    return leader


def test_flushes_are_staggered_across_nodes() -> None:
    cluster = three_node_cluster()
    for name in "abc":
        cluster.machine(name).flush_every = 30
    for number in range(65):
        cluster.commit(number)
    flushes = [cluster.machine(name).flushed_indexes for name in "abc"]  # the first flush persists the node keys
    assert [[index - first for index in later] for first, *later in flushes] == [[10, 40], [20, 50], [30, 60]]


@pytest.mark.parametrize("sync_s", [0.2, 1.2 * ELECTION_MAX_S])
def test_reads_do_not_wait_for_disks(sync_s: float) -> None:
    cluster = three_node_cluster()
    leader = slow_down_disks(cluster, sync_s)
    writes: list[Outcome] = []
    max_latency_s = 0.0
    for number in range(200):
        writes.append(cluster.propose(leader, number))
        read = Outcome()
        started_at = cluster.time.now_s
        leader.read_index(read)
        cluster.wait(read)
        assert read.is_ok
        max_latency_s = max(max_latency_s, cluster.time.now_s - started_at)
        cluster.time.advance(0.02)
    assert max_latency_s < 0.02
    cluster.wait(*writes)
    assert all(write.is_ok for write in writes)
    assert cluster.leader is leader


def test_leader_survives_syncs_longer_than_election_timeout() -> None:
    """Acknowledgements wait for the disk, but the liveness reply to a heartbeat does not."""
    cluster = three_node_cluster()
    leader = slow_down_disks(cluster, 2.5 * ELECTION_MAX_S)
    term = leader.term
    writes = []
    for number in range(200):
        writes.append(cluster.propose(leader, number))
        cluster.time.advance(0.05)
        assert leader.is_leader
    cluster.wait(*writes)
    assert all(write.is_ok for write in writes)
    assert leader.term == term


def test_sole_voter_does_not_spin_during_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not tick during the sync, so the engine's next heartbeat stays overdue."""
    cluster = Cluster("a")
    cluster.start("a")
    leader = slow_down_disks(cluster, 0.5)
    response = cluster.propose(leader, "x")
    assert cluster.count_iterations("a", monkeypatch, 0.49) <= 5
    assert not response.is_done
    cluster.wait(response)
    assert response.is_ok


def test_state_machine_is_closed_if_disk_fails_during_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = three_node_cluster()
    follower = next(node for node in cluster.nodes.values() if node is not cluster.elect())
    cluster.time.advance(1.0)  # let the post-election flush finish
    closed: list[str] = []
    monkeypatch.setattr(follower.machine, "close", lambda: closed.append("machine"), raising=False)
    cluster.disk(follower.config.name).fail_sync(times=10)
    run(follower.stop())
    assert closed == ["machine"]
    assert cluster.has_logged(follower.config.name, "the disk failed while stopping; unacknowledged writes may be lost")


def test_sync_uses_thread_during_flush_or_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    cluster.time.advance(2.0)
    cluster.time.thread_s = 0.1

    def is_threaded() -> bool:
        response = cluster.propose(leader, "x")
        cluster.time.advance(0.0)
        running = leader.storage.sync.running
        cluster.wait(response)
        return running

    assert not is_threaded()
    leader.storage.flusher.is_requested = True
    cluster.until(lambda: leader.storage.flusher.running)
    assert is_threaded()
    cluster.time.advance(1.0)
    assert not is_threaded()
    monkeypatch.setattr(leader.machine, "is_compacting", lambda: True)
    assert is_threaded()


def test_long_log_is_dropped_in_batches_without_another_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "DROP_BATCH_MAX", 4)
    monkeypatch.setattr(flush, "LOG_TAIL_BYTES", 0)
    cluster = three_node_cluster()
    leader = cluster.elect()
    for number in range(20):
        cluster.commit(number)
    leader.storage.flusher.is_requested = True
    cluster.until(lambda: leader.storage.wal.first_index == leader.machine.applied_index)
    assert leader.storage.wal.member_entries == []
