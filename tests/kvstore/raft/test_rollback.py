"""A node that returns with committed entries which a rolled-back majority has replaced."""

from __future__ import annotations

import copy

import pytest

from kvstore.protocol.errors import StartupError
from tests.kvstore.raft.cluster import three_node_cluster


@pytest.mark.parametrize("new_count", [0, 3, 30])
def test_node_stops_and_keeps_its_entries(new_count: int) -> None:
    cluster = three_node_cluster()
    cluster.commit("before")
    cluster.time.advance(1.0)
    old_disks = {name: copy.deepcopy(cluster.files[name]) for name in "ab"}
    cluster.commit(*range(10))
    cluster.machine("c").flush()
    entries = list(cluster.wal("c").entries)
    for name in "abc":
        cluster.crash(name)
    cluster.files.update(old_disks)
    cluster.start("a", "b")
    cluster.commit(*["new"] * new_count)

    (node,) = cluster.start("c")
    cluster.until(lambda: node.failure)
    assert isinstance(node.failure, StartupError)
    assert node.failure.code == "log_conflict"
    assert cluster.wal("c").entries == entries
    assert cluster.elect().match_index("c") == 0, "it should not acknowledge entries that it does not store"

    cluster.crash("c")
    with pytest.raises(StartupError, match=r"conflicting term.*rolled back.*cp -a /data") as caught:
        cluster.start("c")
    assert caught.value.code == "log_conflict"
