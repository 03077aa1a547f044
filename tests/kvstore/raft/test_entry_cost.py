"""Per-entry overhead when a single client writes sequentially. Run with `-s` to print the counts."""

from __future__ import annotations

import sys
from collections import Counter
from types import FrameType

import pytest

from kvstore.raft.applier import APPLY_BATCH_INTERVAL_S
from kvstore.raft.engine import NOTICE_DELAY_S, PROMPT_ENTRIES
from kvstore.raft.log.wal import Wal
from kvstore.raft.node import RaftNode
from kvstore.raft.wire.connection import Connection
from tests.kvstore.raft.cluster import Cluster, three_node_cluster
from tests.kvstore.raft.fixtures import Outcome
from tests.support.fakes.network import VirtualTime

ENTRY_COUNT = 100
COUNTER_NAMES = {
    RaftNode._iterate.__code__: "iterations",
    Connection.send.__code__: "messages",
    Wal.sync.__code__: "syncs",
    VirtualTime.call_later.__code__: "timers",
    VirtualTime.run_in_thread.__code__: "threads",
}


def test_per_entry_overhead_stays_within_budget() -> None:
    cluster = three_node_cluster()
    cluster.commit("first")
    leader = cluster.elect()
    counts: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            counts[COUNTER_NAMES.get(frame.f_code, "other")] += 1
            counts["calls"] += frame.f_globals.get("__name__", "").startswith(("kvstore.raft", "pysyncobj"))
            counts["ticks"] += frame.f_code.co_name == "doTick"

    sys.setprofile(count)
    try:
        for number in range(ENTRY_COUNT):
            cluster.wait(cluster.propose(leader, number))
    finally:
        sys.setprofile(None)
    per_entry = {name: counts[name] / ENTRY_COUNT for name in (*COUNTER_NAMES.values(), "ticks", "calls")}
    print(per_entry)
    assert per_entry["messages"] <= 3  # an append and its ack; entries for the other follower are batched
    assert per_entry["syncs"] <= 2.5
    assert per_entry["threads"] == 0
    assert per_entry["ticks"] <= 1.1


def time_write(cluster: Cluster, leader: RaftNode) -> float:
    started_at = cluster.time.monotonic()
    response = cluster.propose(leader, "write")
    cluster.wait(response)
    assert response.error is None
    return cluster.time.monotonic() - started_at


def busy_cluster(names: str = "abc") -> tuple[Cluster, RaftNode, list[RaftNode]]:
    """Return a cluster, its leader, and the followers that were not sent the last entry."""
    cluster = Cluster(names)
    cluster.start(*names)
    leader = cluster.elect()
    for _ in range(20):
        time_write(cluster, leader)
        if skipped := [cluster.nodes[name] for name in leader._driver.engine._deferred_peers]:
            assert len(skipped) == len(names) // 2
            return cluster, leader, skipped
    raise AssertionError("expected the leader to defer sending to at least one follower")


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_stalled_follower_briefly_delays_only_one_write(names: str) -> None:
    cluster, leader, skipped = busy_cluster(names)
    cluster.isolate(next(node for node in cluster.followers() if node not in skipped).config.name)
    latencies = sorted(time_write(cluster, leader) for _ in range(50))
    print(latencies[0], latencies[-2:])
    assert NOTICE_DELAY_S < latencies[-1] < 2 * NOTICE_DELAY_S
    assert latencies[-2] < NOTICE_DELAY_S / 2


def test_leader_switches_from_slow_follower_to_faster_one() -> None:
    cluster, leader, skipped = busy_cluster()
    baseline_s = time_write(cluster, leader)
    slow = next(node for node in cluster.followers() if node not in skipped)
    cluster.network.set_link(leader.config.name, slow.config.name, latency_s=NOTICE_DELAY_S / 4)
    latencies = [time_write(cluster, leader) for _ in range(50)]
    assert max(latencies[10:]) < 1.5 * baseline_s < max(latencies)


def test_skipped_follower_catches_up_after_delay_or_on_read() -> None:
    cluster, leader, (follower,) = busy_cluster()
    cluster.time.advance(1.5 * NOTICE_DELAY_S)
    assert follower.machine.applied_index == leader.committed

    cluster, leader, (follower,) = busy_cluster()
    started_at = cluster.time.monotonic()
    read = Outcome()
    follower.read_index(read)
    cluster.wait(read)
    assert follower.machine.applied_index == leader.committed
    assert cluster.time.monotonic() - started_at < NOTICE_DELAY_S / 2


def test_follower_that_asks_learns_of_the_next_commits_promptly() -> None:
    cluster = Cluster()
    cluster.start("a", "b", "c")
    leader = cluster.elect()
    watched, other = cluster.followers()
    cluster.time.advance(1.0)
    watched.request_prompt_notices()
    cluster.time.advance(NOTICE_DELAY_S)
    up_to_date_counts: Counter[RaftNode] = Counter()
    for _ in range(2 * PROMPT_ENTRIES):
        cluster.time.advance(time_write(cluster, leader))
        up_to_date_counts.update(node for node in (watched, other) if node.machine.applied_index == leader.committed)
    assert (up_to_date_counts[watched], up_to_date_counts[other]) == (PROMPT_ENTRIES, 0)


def test_batched_applying_does_not_delay_follower_reads() -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    while follower.machine.applied_index == follower.committed:
        cluster.wait(cluster.propose(leader, "write"))
        assert leader.committed < 20, "the follower should apply entries in batches"
    committed = leader.committed
    read = Outcome()
    follower.read_index(read)
    started_at = cluster.time.monotonic()
    while not read.is_done:
        cluster.wait(cluster.propose(leader, "write"))
    assert follower.machine.applied_index >= committed
    assert cluster.time.monotonic() - started_at < APPLY_BATCH_INTERVAL_S
