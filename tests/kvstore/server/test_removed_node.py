"""A node that was removed from its cluster, but whose process still runs."""

from __future__ import annotations

from tests.kvstore.server.listeners.test_relay import NAMES, Cluster, running


def test_idle_client_switches_away_from_removed_leader() -> None:
    with running(Cluster()) as cluster:
        client = cluster.client(*NAMES)
        cluster.do(client.put(b"before", b""))
        cluster.lead("n2")
        cluster.do(cluster.client("n2").member_remove("n1"))
        cluster.until(lambda: cluster.nodes["n1"].raft.failure)
        cluster.do(client.put(b"after", b""))
        assert cluster.writes_at("n2") == 1
