"""Per-entry overhead when a single client writes sequentially. Run with `-s` to print the counts."""

from __future__ import annotations

import sys
from collections import Counter
from types import FrameType

import pytest

from kvstore.raft.engine import NOTICE_DELAY_S
from kvstore.raft.log.wal import Wal
from kvstore.raft.node import APPLY_BATCH_INTERVAL_S, RaftNode
from kvstore.raft.wire.connection import Connection
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import Answer
from tests.support.fakes.network import VirtualTime

ENTRIES = 100
COUNTED = {
    RaftNode._iterate.__code__: "turns",
    Connection.send.__code__: "messages",
    Wal.sync.__code__: "syncs",
    VirtualTime.call_later.__code__: "timers",
    VirtualTime.run_in_thread.__code__: "threads",
}


def test_an_entry_costs_three_nodes_no_more_than_it_must() -> None:
    cluster = Cluster()
    cluster.start("a", "b", "c")
    cluster.commit("first")
    leader = cluster.elect()
    counts: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            counts[COUNTED.get(frame.f_code, "other")] += 1
            counts["calls"] += frame.f_globals.get("__name__", "").startswith(("kvstore.raft", "pysyncobj"))
            counts["ticks"] += frame.f_code.co_name == "doTick"

    sys.setprofile(count)
    try:
        for number in range(ENTRIES):
            cluster.wait(cluster.propose(leader, number))
    finally:
        sys.setprofile(None)
    each = {name: counts[name] / ENTRIES for name in (*COUNTED.values(), "ticks", "calls")}
    print(each)
    assert each["messages"] <= 3  # an append and its ack; entries for the other follower are batched
    assert each["syncs"] <= 2.5
    assert each["threads"] == 0
    assert each["ticks"] <= 1.1


def write_s(cluster: Cluster, leader: RaftNode) -> float:
    """Perform one write and return its latency in seconds."""
    began, response = cluster.time.monotonic(), cluster.propose(leader, "write")
    cluster.wait(response)
    assert response.error is None
    return cluster.time.monotonic() - began


def busy(names: str = "abc") -> tuple[Cluster, RaftNode, list[RaftNode]]:
    """Return a cluster, its leader, and the followers that were not sent the last entry."""
    cluster = Cluster(names)
    cluster.start(*names)
    leader = cluster.elect()
    for _ in range(20):
        write_s(cluster, leader)
        if skipped := [cluster.nodes[name] for name in leader._engine._deferred_peers]:
            assert len(skipped) == len(names) // 2
            return cluster, leader, skipped
    raise AssertionError("no follower was ever skipped")


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_a_stalled_follower_delays_one_write_a_little(names: str) -> None:
    cluster, leader, skipped = busy(names)
    cluster.isolate(next(node for node in cluster.followers() if node not in skipped).config.name)
    latencies = sorted(write_s(cluster, leader) for _ in range(50))
    print(latencies[0], latencies[-2:])
    assert NOTICE_DELAY_S < latencies[-1] < 2 * NOTICE_DELAY_S
    assert latencies[-2] < NOTICE_DELAY_S / 2


def test_a_follower_that_has_become_slow_is_replaced_by_a_faster_one() -> None:
    cluster, leader, skipped = busy()
    usual_s = write_s(cluster, leader)
    slow = next(node for node in cluster.followers() if node not in skipped)
    cluster.network.set_link(leader.config.name, slow.config.name, latency_s=NOTICE_DELAY_S / 4)
    latencies = [write_s(cluster, leader) for _ in range(50)]
    assert max(latencies[10:]) < 1.5 * usual_s < max(latencies)


def test_a_skipped_follower_applies_the_last_entry_soon_and_at_once_for_a_read() -> None:
    cluster, leader, (follower,) = busy()
    cluster.time.advance(1.5 * NOTICE_DELAY_S)
    assert follower.machine.applied_index == leader.committed

    cluster, leader, (follower,) = busy()
    began, read = cluster.time.monotonic(), Answer()
    follower.read_index(read)
    cluster.wait(read)
    assert follower.machine.applied_index == leader.committed
    assert cluster.time.monotonic() - began < NOTICE_DELAY_S / 2


def test_a_busy_follower_applies_late_but_lets_no_read_wait() -> None:
    cluster = Cluster()
    cluster.start("a", "b", "c")
    leader = cluster.elect()
    follower = cluster.followers()[0]
    while follower.machine.applied_index == follower.committed:
        cluster.wait(cluster.propose(leader, "write"))
        assert leader.committed < 20, "the follower should apply entries in batches"
    committed, read = leader.committed, Answer()
    follower.read_index(read)
    began = cluster.time.monotonic()
    while not read.is_done:
        cluster.wait(cluster.propose(leader, "write"))
    assert follower.machine.applied_index >= committed
    assert cluster.time.monotonic() - began < APPLY_BATCH_INTERVAL_S
