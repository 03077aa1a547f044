"""Which listeners at a member's address count as a running node, for a move and for `kvstore recover`."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Member
from kvstore.raft.wire.probe import OTHER_MEMBER, PROBE_TIMEOUT_S, SAME_MEMBER, probe
from kvstore.raft.wire.transport import Identity
from kvstore.server.offline import check_not_running
from tests.kvstore.raft.cluster import Cluster
from tests.support.fakes.network import run
from tests.support.fakes.pki import Pki


def test_probe_tells_same_member_from_others() -> None:
    cluster = Cluster("a")
    cluster.start("a")
    expected = {("cluster", "a"): SAME_MEMBER, ("cluster", "b"): OTHER_MEMBER, ("other", "a"): "wrong_cluster"}
    for (cluster_id, name), code in expected.items():
        assert cluster.run_in_loop(probe(cluster.environment("copy"), Identity(cluster_id, name, "1"), "a:1")) == code


def test_probe_falls_back_to_plaintext_like_the_transport(pki: Pki) -> None:
    cluster = Cluster(["n1"])
    cluster.start("n1")
    env = cluster.environment("copy")
    env.tls = pki.tls("n1", accepts_plain=True)
    assert cluster.run_in_loop(probe(env, Identity("cluster", "n1", "1"), "n1:1")) == SAME_MEMBER


def test_recovery_is_blocked_only_by_a_node_of_any_cluster() -> None:
    cluster = Cluster(["node"])
    cluster.start("node")
    for host in ("silent", "unreachable"):
        run(cluster.network.host(host).listen(f"{host}:1", asyncio.Protocol))
    cluster.network.cut("survivor", "unreachable")
    peers = [Member(name, f"{name}:1", "", "", True) for name in ("dead", "silent", "unreachable", "node")]
    env = cluster.environment("survivor")

    started_at = cluster.time.monotonic()
    cluster.run_in_loop(check_not_running(env, Identity("cluster", "survivor", "1"), peers[:-1]))
    assert cluster.time.monotonic() - started_at < 1.5 * PROBE_TIMEOUT_S, "the probes should run concurrently"
    for cluster_id in ("cluster", "other"):
        with pytest.raises(Refused, match=r"the address of node \(node:1\);"):
            cluster.run_in_loop(check_not_running(env, Identity(cluster_id, "survivor", "1"), peers))
