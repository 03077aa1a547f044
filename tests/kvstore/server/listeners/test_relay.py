"""Relaying for clients that can reach only some nodes, with real nodes and clients on a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import msgspec
import pytest
from msgspec import Raw

from kvstore import Client, Refused, Unavailable
from kvstore.client.transport.pool import DIRECT_RETRY_S
from kvstore.client.transport.url import Credentials
from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError
from kvstore.raft.wire.transport import Connection, Purpose
from kvstore.server.assembly import build_node
from kvstore.server.listeners import relay as relay_module
from kvstore.server.node import ServerNode, ServerOptions
from kvstore.state.access.keys import NODE, Access
from kvstore.system.env import Environment
from tests.campaigns.simulation.cluster.clients import BALANCER, BalancedConnector, SimulatedConnector
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.campaigns.simulation.cluster.storage import FileStorage
from tests.kvstore.server.fakes import RecordingLog
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime, run
from tests.support.fakes.pki import Pki

T = TypeVar("T")
NAMES = ("n1", "n2", "n3")
SECRET = "s" * 32


class Cluster:
    """Three nodes, with n1 as the leader. With `pki`, peers use TLS, which is optional for clients."""

    def __init__(self, pki: Pki | None = None) -> None:
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time)
        self.loop = VirtualLoop(self.time.call_later, self.time.monotonic, self._failed)
        self.nodes: dict[str, ServerNode] = {}
        self._clients = 0
        members = tuple(
            model.Member(name, f"127.0.0.{number}:7410", f"127.0.0.{number}:7420", "", True)
            for number, name in enumerate(NAMES, 1)
        )
        for member in members:
            files = FaultyFiles(Random(1))
            options = ServerOptions(
                name=member.name,
                data_dir="/data",
                cluster_id="c",
                members=members,
                peer_listen=member.peer_address,
                client_listen=member.client_address,
            )
            env = Environment(self.time, Random(member.name), self.time, self.network.host(member.name), files)
            env.tls = pki.tls(member.name, accepts_plain=True) if pki is not None else None
            self.nodes[member.name] = node = build_node(options, env, RecordingLog(), FileStorage.opener(files))
            run(node.start())
        self.lead("n1")

    @staticmethod
    def _failed(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    @property
    def leader(self) -> str:
        leaders = {node.raft.leader for node in self.nodes.values()}
        return leaders.pop() if len(leaders) == 1 else ""

    def until(self, condition: Callable[[], object], within_s: float = 10.0) -> None:
        self.time.run_until(condition, within_s)

    def lead(self, name: str) -> None:
        self.until(lambda: self.leader)
        while self.leader != name:
            if self.leader:
                self.nodes[self.leader].raft.transfer(name, lambda _error: None)
            self.time.advance(0.5)

    @property
    def machines(self) -> dict[str, Any]:
        """The nodes, as `BalancedConnector` sees them."""
        return {name: SimpleNamespace(client_address=node.options.client_listen) for name, node in self.nodes.items()}

    def client(self, *reachable: str, name: str = "", timeout_s: float = 5.0) -> Client:
        """Return a client that can reach only the `reachable` nodes, and connects to the first of them."""
        self._clients += 1
        host = f"c{self._clients}"
        for other in set(NAMES) - set(reachable):
            self.network.cut(host, other)
        connector = SimulatedConnector(cast(Any, self), host)
        address = self.nodes[reachable[0]].options.client_listen
        credentials = Credentials(name, SECRET) if name else None
        return Client((address,), timeout_s=timeout_s, credentials=credentials, connector=connector, chance=Random(1))

    def do(self, call: Coroutine[Any, Any, T], within_s: float = 30.0) -> T:
        task = self.loop.create_task(call)
        self.until(task.done, within_s)
        return task.result()

    def writes_at(self, name: str) -> int:
        """Return the number of non-relayed writes that the node has responded to."""
        listener = self.nodes[name].listener
        assert listener is not None
        return sum(count for (kind, _), count in listener.responses.items() if kind == "write")


@contextmanager
def running(cluster: Cluster) -> Iterator[Cluster]:
    asyncio._set_running_loop(cluster.loop)
    try:
        yield cluster
    finally:
        asyncio._set_running_loop(None)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running(Cluster()) as cluster:
        yield cluster


def test_one_follower_is_enough_for_everything(cluster: Cluster) -> None:
    async def use(kv: Client) -> None:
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

    cluster.do(use(cluster.client("n2")))
    assert cluster.writes_at("n1") == 0
    kv = cluster.client("n3", name="ops")
    cluster.do(kv.transfer_leader("n2"))
    assert cluster.leader == "n2"


def test_a_client_that_reaches_the_leader_uses_no_relay(cluster: Cluster) -> None:
    kv = cluster.client("n2", "n1")
    cluster.do(kv.put(b"a", b"1"))
    assert cluster.writes_at("n1") > 0
    assert not cluster.nodes["n2"]._relay._upstreams


def test_the_client_returns_to_the_leader_when_it_can(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.do(kv.put(b"a", b"1"))
    cluster.network.uncut("c1", "n1")

    async def write_on() -> None:
        while not cluster.writes_at("n1"):
            await kv.put(b"a", b"2")
            await asyncio.sleep(0.1)

    cluster.do(write_on(), within_s=2 * DIRECT_RETRY_S)


def test_a_write_whose_response_is_lost_between_the_nodes_takes_effect_once(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.do(kv.put(b"a", b"0"))
    machine = cluster.nodes["n1"].machine
    for number in range(1, 6):
        revision = machine.revision
        call = cluster.loop.create_task(kv.add(b"a", 1))
        cluster.until(lambda revision=revision: machine.revision > revision)
        cluster.network.break_streams("n1", "n2")
        cluster.until(call.done)
        assert call.result().value == number


@pytest.mark.parametrize("cause", ["transfer", "partition"])
def test_a_new_leader_is_found_through_the_same_node(cluster: Cluster, how: str) -> None:
    kv = cluster.client("n2")

    async def count() -> None:
        for number in range(1, 31):
            assert (await kv.add(b"a", 1)).value == number
            await asyncio.sleep(0.1)

    counting = cluster.loop.create_task(count())
    cluster.time.advance(1.0)
    if how == "transfer":
        cluster.lead("n3")
    else:
        cluster.network.cut("n1", "n2")
        cluster.network.cut("n1", "n3")
    cluster.until(counting.done, 15.0)
    counting.result()
    assert cluster.nodes["n2"].raft.leader != "n1"


def test_without_a_leader_requests_wait_and_are_not_passed_on(cluster: Cluster) -> None:
    kv = cluster.client("n2")
    cluster.do(kv.put(b"a", b"1"))
    cluster.network.cut("n2", "n1")
    cluster.network.cut("n2", "n3")
    cluster.time.advance(2.0)
    listener = cluster.nodes["n2"].listener
    assert listener is not None
    before = listener.requests
    with pytest.raises(Unavailable) as caught:
        cluster.do(kv.put(b"a", b"2", timeout=3.0))
    assert caught.value.code == "no_leader"
    assert listener.requests - before < 50, "expected about ten polls per second and no resent writes"
    cluster.network.heal()
    for other in ("n1", "n3"):
        cluster.network.cut("c1", other)
    cluster.do(kv.put(b"a", b"2"))


def test_rights_hold_through_a_relay(cluster: Cluster) -> None:
    ops = cluster.client("n1", name="ops")
    cluster.do(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
    cluster.do(ops.access_add("shop", write=[b"order/"], secret=SECRET))
    shop = cluster.client("n2", name="shop", timeout_s=2.0)
    cluster.do(shop.put(b"order/1", b""))
    for call in (shop.put(b"user/1", b""), shop.member_remove("n3"), shop.access_remove("ops")):
        with pytest.raises(Refused) as refused:
            cluster.do(call)
        assert refused.value.code == "access_denied"
    assert {len(node.raft.members) for node in cluster.nodes.values()} == {3}
    cluster.do(ops.access_remove("shop"))
    with pytest.raises(Refused) as refused:
        cluster.do(shop.put(b"order/1", b""))
    assert refused.value.code == "unauthenticated"


class Stranger:
    """Impersonates n2 on the peer port of a cluster without TLS."""

    def __init__(self, cluster: Cluster) -> None:
        self.answers: list[Any] = []
        self.stream: Connection | None = None
        cluster.nodes["n2"].raft.transport.open_stream("n1", Purpose.RELAY, self)
        cluster.until(lambda: self.stream)

    def opened(self, stream: Connection) -> None:
        self.stream = stream

    def received(self, _peer: str, body: bytes) -> None:
        self.answers.append(msgspec.msgpack.decode(body))

    def drained(self) -> None: ...

    def closed(self, error: KvError) -> None:
        self.answers.append(error)

    def ask(self, cluster: Cluster, actor: int, secret: bytes) -> str:
        """Send a write as `actor`, and return its error code, or "" on success."""
        write = codec.Write(1, 0, 0, 0, Raw(codec.encode_request(model.Put(b"a", b"1"))))
        assert self.stream is not None
        self.stream.send(msgspec.msgpack.encode((1, actor, secret, write)))
        self.stream.flush()
        cluster.until(lambda: self.answers)
        _number, (kind, _id, result, *_) = self.answers.pop()
        return str(result) if kind == 3 else ""


def test_nobody_gets_around_the_access_keys_at_the_port_for_nodes(cluster: Cluster) -> None:
    cluster.do(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
    access = cluster.nodes["n1"].machine.access
    actor = access.authenticate("ops", SECRET)
    assert actor is not None
    stranger = Stranger(cluster)
    for claimed, shown in ((actor, b""), (actor, b"x" * 32), (NODE, b""), (access.by_name["ops"].number, b"")):
        assert stranger.ask(cluster, claimed, shown) == "unavailable"
    assert cluster.nodes["n1"].machine.revision == 0
    assert stranger.ask(cluster, actor, access.secret_hash(actor)) == ""  # as a real node would
    assert cluster.nodes["n1"].machine.revision == 1


def test_between_nodes_with_certificates_no_secret_is_shown(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    """This lets clients that authenticate by certificate, and so have no secret, use a relay."""
    with running(Cluster(pki)) as cluster:
        cluster.do(cluster.client("n1").access_add("ops", admin=True, secret=SECRET))
        monkeypatch.setattr(Access, "secret_hash", lambda _access, _actor: b"")
        cluster.do(cluster.client("n2", name="ops").put(b"a", b"1"))


def test_a_node_that_does_not_know_of_a_revocation_yet_cannot_pass_its_requests_on(pki: Pki) -> None:
    with running(Cluster(pki)) as cluster:
        cluster.do(cluster.client("n1").certificates_revoke("thief", 100))
        responses: list[codec.ServerFrame] = []
        for made_s in (99, 100):
            client = SimpleNamespace(actor=0, certificate=SimpleNamespace(name="thief", made_s=made_s))
            write = codec.Write(made_s, 0, 0, 0, Raw(codec.encode_request(model.Put(b"a", b"1"))))
            cluster.nodes["n2"].handle(codec.Relayed(write), responses.append, cast(Any, client))
        cluster.until(lambda: len(responses) == 2)
        assert [type(response) for response in responses] == [codec.Failure, codec.Answer]
        assert cluster.nodes["n1"].machine.revision == 1


def test_a_revocation_that_comes_in_a_snapshot_holds_at_once(pki: Pki) -> None:
    """No further entry follows the snapshot."""
    with running(Cluster(pki)) as cluster:
        leader, away = cluster.nodes["n1"], cluster.nodes["n3"]
        cluster.until(lambda: away.machine.applied_index == leader.raft.status().last_index)
        for other in ("n1", "n2"):
            cluster.network.cut(other, "n3")
        cluster.time.advance(10.0)
        kv = cluster.client("n1")
        for before_s in range(1, 6):
            cluster.do(kv.certificates_revoke("thief", before_s))
        leader.raft._wal.drop_before(leader.machine.flush(), 0)
        cluster.network.heal()
        cluster.until(lambda: away.machine.access.revoked)
        assert "installing a snapshot" in {one.event for one in away._log.events}
        cluster.until(lambda: leader.statistics()["snapshots_sent_total"] == 1)
        assert away.statistics()["snapshots_installed_total"] == 1
        assert away._env.tls is not None
        assert away._env.tls.trust._revoked == {"thief": 5}


def test_the_address_of_the_leader_may_lead_to_another_node(cluster: Cluster) -> None:
    """This happens when the local end of a tunnel has the same address that the leader advertises."""
    entry = cluster.network.listeners["127.0.0.2:7420"]
    cluster.network.listeners["127.0.0.1:7420"] = entry
    kv = cluster.client("n1", "n2")
    cluster.do(kv.put(b"a", b"1"))
    assert cluster.writes_at("n1") == 0


@pytest.mark.parametrize("only_reads", [False, True])
def test_behind_a_load_balancer_a_client_leaves_a_node_that_is_cut_off(cluster: Cluster, only_reads: bool) -> None:
    kv = Client((BALANCER,), connector=BalancedConnector(cast(Any, cluster), "c"), chance=Random(1))
    for name in NAMES:
        for other in set(NAMES) - {name}:
            cluster.network.cut(name, other)
        cluster.time.advance(2.0)
        cluster.do(kv.get(b"a") if only_reads else kv.put(b"a", b"1"))
        cluster.network.heal()
        cluster.until(lambda: cluster.leader)


def test_a_leader_of_an_older_version_is_asked_seldom(cluster: Cluster) -> None:
    """An older leader rejects the relay stream, and the client keeps retrying."""
    leader = cluster.nodes["n1"].raft.transport
    accept = leader._stream_acceptors.pop(Purpose.RELAY)
    kv, node = cluster.client("n2"), cluster.nodes["n2"]
    with pytest.raises(Unavailable):
        cluster.do(kv.put(b"a", b"1", timeout=5.0))
    assert 0 < leader.refused["unknown_request"] <= 6
    assert node.listener is not None
    assert node.listener.responses["relayed", "unavailable"] <= 12
    leader._stream_acceptors[Purpose.RELAY] = accept
    cluster.do(kv.put(b"a", b"1"))


def test_junk_from_another_node_ends_only_its_stream(cluster: Cluster) -> None:
    stranger = Stranger(cluster)
    assert stranger.stream is not None
    stranger.stream.send(b"junk")
    stranger.stream.flush()
    cluster.until(lambda: stranger.answers)
    assert stranger.answers.pop().code == "malformed_frame"
    cluster.do(cluster.client("n2").put(b"a", b"1"))


def test_unanswered_requests_are_bounded_and_idle_streams_close(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "IN_FLIGHT_MAX", 3)
    kv, node = cluster.client("n2"), cluster.nodes["n2"]
    most = 0

    async def write_all() -> None:
        await asyncio.gather(*(kv.put(b"%d" % number, b"") for number in range(20)))

    writing = cluster.loop.create_task(write_all())
    while not writing.done():
        cluster.time.advance(0.001)
        most = max(most, node.queues()["relayed"])
    writing.result()
    assert most == 3
    assert node.listener is not None
    assert node.listener.responses["relayed", "overloaded"] > 0
    assert node._relay._upstreams
    cluster.do(kv.close())  # or session keep-alives would hold the stream open
    cluster.until(lambda: not node._relay._upstreams, 2 * relay_module.IDLE_CHECKS * relay_module.CHECK_S)


def test_an_access_key_has_a_share_of_the_stream(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ops = cluster.client("n1")
    cluster.do(ops.access_add(model.ANYBODY, admin=True))
    cluster.do(ops.access_add("ops", admin=True))
    cluster.do(ops.access_change(model.ANYBODY, write=[b""], admin=False))
    monkeypatch.setattr(relay_module, "IN_FLIGHT_BYTES_MAX", 16_500)
    kv, node = cluster.client("n2"), cluster.nodes["n2"]
    most = 0

    async def write_all() -> None:
        await asyncio.gather(*(kv.put(b"%d" % number, bytes(1000)) for number in range(20)))

    writing = cluster.loop.create_task(write_all())
    while not writing.done():
        cluster.time.advance(0.001)
        most = max(most, node.queues()["relayed"])
    writing.result()
    assert most == 7
