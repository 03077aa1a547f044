"""The fixed cost of an entry: one client sends each write when the one before is answered. `-s` prints the counts."""

from __future__ import annotations

import sys
from collections import Counter
from types import FrameType

from kvstore.raft.log.wal import Wal
from kvstore.raft.node import APPLY_TOGETHER_S, RaftNode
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
    assert each["messages"] <= 4  # two appends and their acknowledgements. The commit index travels with the next one
    assert each["syncs"] <= 3
    assert each["threads"] == 0
    assert each["ticks"] <= 1.1


def test_a_busy_follower_applies_late_but_lets_no_read_wait() -> None:
    cluster = Cluster()
    cluster.start("a", "b", "c")
    leader = cluster.elect()
    follower = cluster.followers()[0]
    while follower.machine.applied_index == follower.committed:
        cluster.wait(cluster.propose(leader, "write"))
        assert leader.committed < 20, "the follower applies each entry by itself"
    committed, read = leader.committed, Answer()
    follower.read_index(read)
    began = cluster.time.monotonic()
    while not read.is_done:
        cluster.wait(cluster.propose(leader, "write"))
    assert follower.machine.applied_index >= committed
    assert cluster.time.monotonic() - began < APPLY_TOGETHER_S
