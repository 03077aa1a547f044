"""Peer authentication with certificates, and enabling TLS on a cluster without downtime."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import pytest

from kvstore.raft.wire.transport import STARTUP_GRACE_S, Transport
from kvstore.system.env import Environment
from kvstore.system.tls.transport import Tls
from tests.kvstore.raft import cluster as raft_cluster
from tests.kvstore.raft.wire.tls_peers import Cluster
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration


def count_plaintext_connections(transports: Iterable[Transport]) -> int:
    connections = [connection for transport in transports for connection in transport._connections]
    return sum(connection.is_open and connection.certified_names is None for connection in connections)


def test_nodes_with_same_ca_connect_over_tls(pki: Pki) -> None:
    cluster = Cluster("n1", "n2")
    first, second = (cluster.start(name, pki.tls(name)) for name in cluster.names)
    cluster.time.run_until(cluster.is_fully_connected)
    assert first.transport.send("n2", b"hello")
    cluster.time.advance(1)
    assert second.inbox == [("n1", b"hello")]
    assert count_plaintext_connections([first.transport, second.transport]) == 0


@pytest.mark.parametrize(
    ("files", "ca", "code"),
    [
        ("n3", "ca", "certificate_mismatch"),
        ("shop", "ca", "certificate_wrong_purpose"),
        ("proxy", "ca", "certificate_wrong_purpose"),
        ("n1-stranger", "stranger", "certificate_untrusted"),
        ("n1-expired", "ca", "certificate_expired"),
    ],
)
def test_node_cannot_impersonate_another(pki: Pki, files: str, ca: str, code: str) -> None:
    """The impostor is rejected in both directions, and both nodes log the reason."""
    cluster = Cluster("n1", "n2")
    honest_node = cluster.start("n2", pki.tls("n2"))
    # `Pki.tls` takes the name from the file, so the impostor's own check passes.
    impostor = cluster.start("n1", pki.tls("n3") if files == "n3" else pki.unvalidated_tls(files, ca))
    cluster.time.advance(STARTUP_GRACE_S + 5)
    assert honest_node.connected_peers == impostor.connected_peers == set()
    assert honest_node.transport.refused[code]
    assert code in {line["code"] for line in honest_node.lines}
    assert impostor.lines


def test_stalled_reader_is_detected_despite_small_messages(pki: Pki) -> None:
    cluster = Cluster("n1", "n2")
    first, second = (cluster.start(name, pki.tls(name)) for name in cluster.names)
    cluster.time.run_until(cluster.is_fully_connected)
    (accepted,) = (c for c in second.transport._connections if c.is_open and not c.dialled)
    accepted.pause_reading()
    for _ in range(10):
        assert first.transport.send("n2", bytes(100_000))
    for _ in range(100):
        first.transport.send("n2", b"heartbeat")
        cluster.time.advance(0.2)
    assert first.transport.dropped["overloaded"] == 1


class MixedTlsCluster(raft_cluster.Cluster):
    """Real Raft nodes. Those in `tls` have certificates."""

    def __init__(self) -> None:
        super().__init__(("n1", "n2", "n3"))
        self.tls: dict[str, Tls] = {}

    def environment(self, name: str) -> Environment:
        return msgspec.structs.replace(super().environment(name), tls=self.tls.get(name))


def test_tls_can_be_enabled_with_rolling_restarts(pki: Pki) -> None:
    """Restart each node twice, first with TLS optional and then required, while the other two keep committing."""
    cluster = MixedTlsCluster()
    cluster.start("n1", "n2", "n3")
    cluster.commit("plain")
    for accepts_plain in (True, False):
        for name in ("n1", "n2", "n3"):
            cluster.crash(name)
            cluster.commit(f"without {name}")
            cluster.tls[name] = pki.tls(name, accepts_plain=accepts_plain)
            cluster.start(name)
            cluster.commit(f"with {name}")
        cluster.time.advance(3)
        assert count_plaintext_connections(node.peers.transport for node in cluster.nodes.values()) == 0
    assert len(cluster.machine("n1").payloads) == 13


def test_plaintext_peer_is_rejected_if_tls_is_required(pki: Pki) -> None:
    cluster = Cluster("n1", "n2")
    plain = cluster.start("n1", None)
    strict = cluster.start("n2", pki.tls("n2"))
    cluster.time.advance(STARTUP_GRACE_S + 5)
    assert plain.connected_peers == strict.connected_peers == set()
    assert set(strict.transport.refused) == {"tls_required", "tls_not_offered"}
    assert set(plain.transport.refused) == {"tls_required", "tls_not_offered"}


def test_tls_mismatch_error_suggests_certs_option(pki: Pki) -> None:
    cluster = Cluster("n1", "n2")
    cluster.start("n1", None)
    strict = cluster.start("n2", pki.tls("n2"))
    cluster.time.advance(STARTUP_GRACE_S + 5)
    assert any("kvstore serve --certs" in line["message"] for line in strict.lines)
