"""Relaying for clients that can reach only some nodes, with real nodes and clients on a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from msgspec import Raw

from kvstore import Client, Refused, Unavailable
from kvstore.client.transport.pool import DIRECT_RETRY_INTERVAL_S
from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError
from kvstore.raft.wire.transport import Connection, Purpose
from kvstore.server.listeners import relay as relay_module
from kvstore.server.node import ServerNode
from kvstore.state.access.keys import NODE, Access
from tests.campaigns.simulation.cluster.clients import BALANCER, BalancedConnector
from tests.kvstore.server.virtual_cluster import NAMES, SECRET, Cluster, use_virtual_loop
from tests.support.fakes.pki import Pki


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with use_virtual_loop(Cluster()) as cluster:
        yield cluster


def test_all_operations_work_through_one_follower(cluster: Cluster) -> None:
    async def scenario(kv: Client) -> None:
        async with kv.watch(prefix=b"a") as watch:
            await kv.put(b"a", b"1")
            assert (await anext(watch)).key == b"a"
        async with kv.transaction() as txn:
            record = await txn.get(b"a")
            assert record is not None
            txn.put(b"b", record.value)
        async with kv.lease(10.0) as lease:
            await kv.put(b"c", b"", lease=lease.id)
            assert [lease.id] == [id async for id in kv.leases()]
        assert await kv.get(b"c") is None
        async with kv.lock("l"):
            assert (await kv.get(b"b", level="local")) is not None
        for name in NAMES:  # including nodes reachable only through the relay
            address = cluster.nodes[name].options.client_listen
            assert (await kv.status(address)).name == name
        await kv.access_add("ops", admin=True, secret=SECRET)
        await kv.close()

    cluster.run(scenario(cluster.client("n2")))
    assert cluster.direct_write_count("n1") == 0
    kv = cluster.client("n3", name="ops")
    cluster.run(kv.transfer_leader("n2"))
    assert cluster.leader == "n2"


def test_client_that_reaches_leader_uses_no_relay(cluster: Cluster) -> None:
    kv = cluster.client("n2", "n1")
    cluster.run(kv.put(b"a", b"1"))
    assert cluster.direct_write_count("n1") > 0
    assert not cluster.nodes["n2"].components.relay._upstreams


def test_client_stops_relaying_once_leader_is_reachable(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.run(kv.put(b"a", b"1"))
    cluster.network.uncut("c1", "n1")

    async def keep_writing() -> None:
        while not cluster.direct_write_count("n1"):
            await kv.put(b"a", b"2")
            await asyncio.sleep(0.1)

    cluster.run(keep_writing(), within_s=2 * DIRECT_RETRY_INTERVAL_S)


def test_relayed_write_applies_once_if_response_is_lost(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.run(kv.put(b"a", b"0"))
    machine = cluster.nodes["n1"].machine
    for number in range(1, 6):
        revision = machine.revision
        call = cluster.loop.create_task(kv.add(b"a", 1))
        cluster.until(lambda revision=revision: machine.revision > revision)
        cluster.network.break_streams("n1", "n2")
        cluster.until(call.done)
        assert call.result().value == number


@pytest.mark.parametrize("cause", ["transfer", "partition"])
def test_relay_follows_leader_change(cluster: Cluster, cause: str) -> None:
    kv = cluster.client("n2")

    async def count() -> None:
        for number in range(1, 31):
            assert (await kv.add(b"a", 1)).value == number
            await asyncio.sleep(0.1)

    task = cluster.loop.create_task(count())
    cluster.time.advance(1.0)
    if cause == "transfer":
        cluster.make_leader("n3")
    else:
        cluster.network.cut("n1", "n2")
        cluster.network.cut("n1", "n3")
    cluster.until(task.done, 15.0)
    task.result()
    assert cluster.nodes["n2"].raft.leader != "n1"


def test_requests_are_not_relayed_without_leader(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.run(kv.put(b"a", b"1"))
    cluster.network.cut("n2", "n1")
    cluster.network.cut("n2", "n3")
    cluster.time.advance(2.0)
    listener = cluster.nodes["n2"].listener
    assert listener is not None
    before = listener.requests
    with pytest.raises(Unavailable) as caught:
        cluster.run(kv.put(b"a", b"2", timeout=3.0))
    assert caught.value.code == "no_leader"
    assert listener.requests - before < 50, "expected about ten polls per second and no resent writes"
    cluster.network.heal()
    for other in ("n1", "n3"):
        cluster.network.cut("c1", other)
    cluster.run(kv.put(b"a", b"2"))


def test_permissions_are_enforced_through_relay(cluster: Cluster) -> None:
    ops = cluster.client("n1", name="ops")
    cluster.run(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
    cluster.run(ops.access_add("shop", write=[b"order/"], secret=SECRET))
    shop = cluster.client("n2", name="shop", timeout_s=2.0)
    cluster.run(shop.put(b"order/1", b""))
    for call in (shop.put(b"user/1", b""), shop.member_remove("n3"), shop.access_remove("ops")):
        with pytest.raises(Refused) as caught:
            cluster.run(call)
        assert caught.value.code == "access_denied"
    assert {len(node.raft.members) for node in cluster.nodes.values()} == {3}
    cluster.run(ops.access_remove("shop"))
    with pytest.raises(Refused) as caught:
        cluster.run(shop.put(b"order/1", b""))
    assert caught.value.code == "unauthenticated"


class Attacker:
    """Impersonates n2 on the peer port of a cluster without TLS."""

    def __init__(self, cluster: Cluster) -> None:
        self.responses: list[Any] = []
        self.stream: Connection | None = None
        cluster.nodes["n2"].raft.peers.transport.open_stream("n1", Purpose.RELAY, self)
        cluster.until(lambda: self.stream)

    def opened(self, stream: Connection) -> None:
        self.stream = stream

    def received(self, _peer: str, body: bytes) -> None:
        self.responses.append(msgspec.msgpack.decode(body))

    def drained(self) -> None: ...

    def closed(self, error: KvError) -> None:
        self.responses.append(error)

    def send_write(self, cluster: Cluster, credential_id: int, secret: bytes) -> str:
        """Send a write as `credential_id`, and return its error code, or "" on success."""
        write = codec.Write(1, 0, 0, 0, Raw(codec.encode_request(model.Put(b"a", b"1"))))
        assert self.stream is not None
        self.stream.send(msgspec.msgpack.encode((1, credential_id, secret, write)))
        self.stream.flush()
        cluster.until(lambda: self.responses)
        _number, (kind, _id, result, *_) = self.responses.pop()
        return str(result) if kind == 3 else ""


def test_peer_port_cannot_be_used_to_bypass_access_keys(cluster: Cluster) -> None:
    cluster.run(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
    access = cluster.nodes["n1"].machine.access
    credential_id = access.authenticate("ops", SECRET)
    assert credential_id is not None
    attacker = Attacker(cluster)
    for claimed_credential_id, secret_hash in (
        (credential_id, b""),
        (credential_id, b"x" * 32),
        (NODE, b""),
        (access.by_name["ops"].number, b""),
    ):
        assert attacker.send_write(cluster, claimed_credential_id, secret_hash) == "unavailable"
    assert cluster.nodes["n1"].machine.revision == 0
    assert attacker.send_write(cluster, credential_id, access.secret_hash(credential_id)) == ""  # as a real node would
    assert cluster.nodes["n1"].machine.revision == 1


def test_relay_over_tls_needs_no_secret(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    """This lets clients that authenticate by certificate, and so have no secret, use a relay."""
    with use_virtual_loop(Cluster(pki)) as cluster:
        cluster.run(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
        monkeypatch.setattr(Access, "secret_hash", lambda _access, _credential_id: b"")
        cluster.run(cluster.client("n2", name="ops").put(b"a", b"1"))


def test_leader_rejects_relayed_write_with_revoked_certificate(pki: Pki) -> None:
    with use_virtual_loop(Cluster(pki)) as cluster:
        cluster.run(cluster.client("n1").certificates_revoke("thief", 100))
        responses: list[codec.ServerFrame] = []
        for issued_at in (99, 100):
            client = SimpleNamespace(credential_id=0, certificate=SimpleNamespace(name="thief", issued_at=issued_at))
            write = codec.Write(issued_at, 0, 0, 0, Raw(codec.encode_request(model.Put(b"a", b"1"))))
            cluster.nodes["n2"].handle(codec.Relayed(write), responses.append, cast(Any, client))
        cluster.until(lambda: len(responses) == 2)
        assert [type(response) for response in responses] == [codec.Failure, codec.Answer]
        assert cluster.nodes["n1"].machine.revision == 1


def test_revocation_in_snapshot_takes_effect_immediately(pki: Pki) -> None:
    """The node must not wait for another log entry before it enforces the revocation."""
    with use_virtual_loop(Cluster(pki)) as cluster:
        leader = cluster.nodes["n1"]
        isolated = cluster.nodes["n3"]
        cluster.until(lambda: isolated.machine.applied_index == leader.raft.status().last_index)
        for other in ("n1", "n2"):
            cluster.network.cut(other, "n3")
        cluster.time.advance(10.0)
        kv = cluster.client("n1")
        for before_s in range(1, 6):
            cluster.run(kv.certificates_revoke("thief", before_s))
        leader.raft.storage.wal.drop_before(leader.machine.flush(), 0)
        cluster.network.heal()
        cluster.until(lambda: isolated.machine.access.revoked)
        assert "installing a snapshot" in {line.event for line in isolated._log.events}
        cluster.until(lambda: leader.reporter.statistics()["snapshots_sent_total"] == 1)
        assert isolated.reporter.statistics()["snapshots_installed_total"] == 1
        assert isolated._env.tls is not None
        assert isolated._env.tls.trust._revoked == {"thief": 5}


def test_client_relays_if_leader_address_reaches_another_node(cluster: Cluster) -> None:
    """This happens when the local end of a tunnel has the same address that the leader advertises."""
    entry = cluster.network.listeners["127.0.0.2:7420"]
    cluster.network.listeners["127.0.0.1:7420"] = entry
    kv = cluster.client("n1", "n2")
    cluster.run(kv.put(b"a", b"1"))
    assert cluster.direct_write_count("n1") == 0


@pytest.mark.parametrize("only_reads", [False, True])
def test_client_behind_load_balancer_leaves_partitioned_node(cluster: Cluster, only_reads: bool) -> None:
    kv = Client((BALANCER,), connector=BalancedConnector(cast(Any, cluster), "c"), chance=Random(1))
    for name in NAMES:
        for other in set(NAMES) - {name}:
            cluster.network.cut(name, other)
        cluster.time.advance(2.0)
        cluster.run(kv.get(b"a") if only_reads else kv.put(b"a", b"1"))
        cluster.network.heal()
        cluster.until(lambda: cluster.leader)


def test_relay_backs_off_if_leader_does_not_support_it(cluster: Cluster) -> None:
    """An older leader rejects the relay stream, and the client keeps retrying."""
    leader = cluster.nodes["n1"].raft.peers.transport
    accept = leader._stream_acceptors.pop(Purpose.RELAY)
    kv = cluster.client("n2")
    node = cluster.nodes["n2"]
    with pytest.raises(Unavailable):
        cluster.run(kv.put(b"a", b"1", timeout=5.0))
    assert 0 < leader.refused["unknown_request"] <= 6
    assert node.listener is not None
    assert node.listener.responses["relayed", "unavailable"] <= 12
    leader._stream_acceptors[Purpose.RELAY] = accept
    cluster.run(kv.put(b"a", b"1"))


def test_junk_from_another_node_ends_only_its_stream(cluster: Cluster) -> None:
    attacker = Attacker(cluster)
    assert attacker.stream is not None
    attacker.stream.send(b"junk")
    attacker.stream.flush()
    cluster.until(lambda: attacker.responses)
    assert attacker.responses.pop().code == "malformed_frame"
    cluster.run(cluster.client("n2").put(b"a", b"1"))


def peak_relayed_writes(cluster: Cluster, kv: Client, node: ServerNode, value: bytes) -> int:
    """Send 20 concurrent writes, and return the largest number that `node` was relaying at one time."""

    async def write_all() -> None:
        await asyncio.gather(*(kv.put(b"%d" % number, value) for number in range(20)))

    peak = 0
    task = cluster.loop.create_task(write_all())
    while not task.done():
        cluster.time.advance(0.001)
        peak = max(peak, node.reporter.queue_lengths()["relayed"])
    task.result()
    return peak


def test_unanswered_requests_are_bounded_and_idle_streams_close(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "IN_FLIGHT_MAX", 3)
    kv = cluster.client("n2")
    node = cluster.nodes["n2"]
    assert peak_relayed_writes(cluster, kv, node, b"") == 3
    assert node.listener is not None
    assert node.listener.responses["relayed", "overloaded"] > 0
    assert node.components.relay._upstreams
    cluster.run(kv.close())  # or session keep-alives would hold the stream open
    cluster.until(
        lambda: not node.components.relay._upstreams, 2 * relay_module.IDLE_CHECKS_MAX * relay_module.CHECK_INTERVAL_S
    )


def test_access_key_is_limited_to_its_share_of_stream(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ops = cluster.client("n1")
    cluster.run(ops.access_add(model.ANYBODY, admin=True))
    cluster.run(ops.access_add("ops", admin=True))
    cluster.run(ops.access_change(model.ANYBODY, write=[b""], admin=False))
    monkeypatch.setattr(relay_module, "IN_FLIGHT_BYTES_MAX", 16_500)
    kv = cluster.client("n2")
    node = cluster.nodes["n2"]
    assert peak_relayed_writes(cluster, kv, node, bytes(1000)) == 7
