"""A node that was removed from its cluster, but whose process still runs."""

from __future__ import annotations

from tests.kvstore.server.virtual_cluster import NAMES, Cluster, use_virtual_loop


def test_idle_client_switches_away_from_removed_leader() -> None:
    with use_virtual_loop(Cluster()) as cluster:
        client = cluster.client(*NAMES)
        cluster.run(client.put(b"before", b""))
        cluster.make_leader("n2")
        cluster.run(cluster.client("n2").member_remove("n1"))
        cluster.until(lambda: cluster.nodes["n1"].raft.failure)
        cluster.run(client.put(b"after", b""))
        assert cluster.direct_write_count("n2") == 1
