"""Leader discovery, and failover from nodes that are down, unresponsive, misbehaving or in another cluster."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator

import msgspec
import pytest

import kvstore
from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S, until
from kvstore import Client, Refused, Unavailable
from kvstore.client.transport import call as call_module
from kvstore.client.transport import frames as protocol
from kvstore.client.transport.connection import TcpConnector
from kvstore.client.transport.pool import LinkState, Route
from kvstore.client.transport.url import parse_cluster
from kvstore.protocol import codec
from tests.support.fakes.server import DelayedReplies, FakeCluster, FakeNode, fail

pytestmark = pytest.mark.idle_clock


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(3) as cluster:
        yield cluster


async def create_client(
    endpoints: str, *, silence_timeout_s: float = 0.1, timeout_s: float = 5.0, cluster_id: str = ""
) -> Client:
    """Return a client that drops a connection after `silence_timeout_s` without a response."""
    ids = itertools.count(1_000_000).__next__
    connector = TcpConnector(asyncio.get_running_loop(), ids, silence_timeout_s=silence_timeout_s)
    return Client(parse_cluster(endpoints).addresses, timeout_s=timeout_s, cluster_id=cluster_id, connector=connector)


async def create_client_without_silence_limit(endpoints: str, monkeypatch: pytest.MonkeyPatch) -> Client:
    """Return a client that detects an unresponsive node quickly, but never disconnects from it."""
    monkeypatch.setattr(protocol, "SILENT_POLLS_MAX", 1_000_000)
    return await create_client(endpoints, silence_timeout_s=0.2 * protocol.SILENT_POLLS_MAX)


async def test_one_reachable_node_is_enough(cluster: FakeCluster) -> None:
    first, second, third = cluster.nodes
    async with kvstore.connect(second.address) as kv:
        await kv.put(b"a", b"1")
        assert len(first.writes) == 1
        # Once the client has discovered the other members, it no longer needs the configured one.
        await until(lambda: third.address in kv._submitter.loop_state().pool._links)
        await second.stop()
        cluster.elect(third)
        await kv.put(b"b", b"2")
        assert len(third.writes) == 1


async def test_write_succeeds_with_one_node_down(cluster: FakeCluster) -> None:
    await cluster.nodes[2].stop()
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")


async def test_writes_go_only_to_the_leader(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        for number in range(10):
            await kv.put(b"%d" % number, b"")
        assert [len(node.writes) for node in cluster.nodes] == [10, 0, 0]


async def test_new_leader_is_found_after_old_one_dies(cluster: FakeCluster) -> None:
    first, second, _ = cluster.nodes
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        await first.stop()
        call = asyncio.ensure_future(kv.put(b"b", b"2"))
        await until(lambda: not kv._submitter.loop_state().dispatcher.leader_ready)
        cluster.elect(second)
        await call
        assert len(second.writes) == 1


async def test_write_waits_while_followers_report_dead_leader(cluster: FakeCluster) -> None:
    first, second, _ = cluster.nodes
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        await first.stop()  # the followers still report it as the leader of this term
        call = asyncio.ensure_future(kv.put(b"b", b"2"))
        await asyncio.wait((call,), timeout=0.2)
        assert not call.done()
        cluster.elect(second)
        await call
    frames = [frame for node in cluster.nodes for frame in node.frames]
    assert not any(isinstance(frame, codec.Relayed) for frame in frames), "no request should be relayed"


async def test_writes_wait_for_leader_instead_of_retrying(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        cluster.elect(None)
        before = sum(len(node.writes) for node in cluster.nodes)
        calls = [asyncio.ensure_future(kv.put(b"%d" % number, b"")) for number in range(50)]
        await asyncio.wait(calls, timeout=0.5)
        sent = sum(len(node.writes) for node in cluster.nodes) - before
        assert sent <= 50, "each write may be sent at most once while there is no leader"
        cluster.elect(cluster.nodes[2])
        await asyncio.gather(*calls)
        assert len(cluster.nodes[2].writes) == 50


async def wait_for_no_leader_reasons(kv: Client, *reasons: str) -> None:
    """Keep a call waiting for a leader until the nodes have reported all of `reasons`."""
    call = asyncio.ensure_future(kv.transfer_leader("n1", timeout=PATIENCE_S))
    pool = kv._submitter.loop_state().pool
    await until(lambda: all(reason in pool.wait_reason(Route.LEADER).text for reason in reasons))
    call.cancel()


@pytest.mark.parametrize("wrote_before", [False, True])
async def test_no_leader_error_includes_status_of_each_node(cluster: FakeCluster, wrote_before: bool) -> None:
    """The request is never sent, so there is no response to quote."""
    async with kvstore.connect(cluster.endpoints) as kv:
        if wrote_before:
            await kv.put(b"a", b"1")
        cluster.elect(None)
        await cluster.nodes[0].stop()
        if wrote_before:
            # A write sent before the client notices the disconnect would be in doubt.
            await until(lambda: not kv._submitter.loop_state().dispatcher.leader_ready)
        reasons = [f"{node.address}: {node.name} has no leader" for node in cluster.nodes[1:]]
        reasons.append("nothing is listening at")
        await wait_for_no_leader_reasons(kv, *reasons)
        for _ in range(2):
            with pytest.raises(Unavailable) as caught:
                await kv.put(b"a", b"2", timeout=0.1)
            assert caught.value.code == "no_leader"
            assert [reason for reason in reasons if reason not in caught.value.message] == []


async def test_no_leader_error_reports_disk_failure_first(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk failure also determines the error code, because an operator can act on it."""
    cluster.elect(None)
    failed = cluster.nodes[1]
    status = msgspec.structs.replace(failed.status(), role="failed", storage_error="the disk is full")
    monkeypatch.setattr(failed, "status", lambda: status)
    async with kvstore.connect(cluster.endpoints) as kv:
        await wait_for_no_leader_reasons(kv, "the disk is full", "has no leader")
        with pytest.raises(Unavailable) as caught:
            await kv.put(b"a", b"2", timeout=0.1)
        assert caught.value.code == "storage_failed"
        text = caught.value.message
        assert 0 < text.index(f"{failed.address}: the disk is full") < text.index("has no leader")
        with pytest.raises(Unavailable) as caught:
            await kv.transfer_leader("n2", timeout=0.1)
        assert caught.value.code == "storage_failed"
        await kv.get(b"a", level="local")


async def test_leader_hint_is_followed_without_backoff(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    second = cluster.nodes[1]
    # Any backoff would make the call time out.
    monkeypatch.setattr(call_module, "BACKOFF_MIN_S", 1e9)
    monkeypatch.setattr(call_module, "BACKOFF_MAX_S", 1e9)
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        cluster.elect(second)  # the old leader is still up and redirects the client
        await kv.put(b"b", b"2")
        assert len(second.writes) == 1


async def test_redirect_loop_backs_off(cluster: FakeCluster) -> None:
    first, second, third = cluster.nodes
    first.always = fail("not_leader", second.address)
    second.always = fail("not_leader", first.address)
    async with kvstore.connect(cluster.endpoints) as kv:
        call = asyncio.ensure_future(kv.put(b"a", b"1", timeout=PATIENCE_S))
        # The second node may see no attempt if the first node's status arrives before the second is connected.
        await until(lambda: len(first.writes) + len(second.writes) >= 2)
        await asyncio.wait([call], timeout=1.0)
        assert sum(len(node.writes) for node in cluster.nodes) < 40
        cluster.elect(third)
        await call


async def test_call_raises_unavailable_if_all_nodes_are_down() -> None:
    # Not the ports of a stopped `FakeCluster`, which are ephemeral, so another test's node could get them.
    endpoints = ",".join(f"127.0.0.1:{port}" for port in free_ports(2))
    async with kvstore.connect(endpoints, timeout_s=0.3) as kv:
        deadline_s = asyncio.get_running_loop().time() + 0.3
        with pytest.raises(Unavailable) as caught:
            await kv.put(b"a", b"1")
        assert asyncio.get_running_loop().time() >= deadline_s
        assert caught.value.code == "timeout"
        assert "nothing is listening at" in caught.value.message
        with pytest.raises(Unavailable):
            await kv.get(b"a", level="local")


async def test_call_waits_for_cluster_to_start() -> None:
    cluster = FakeCluster(1)
    async with cluster:
        endpoints = cluster.endpoints
    async with kvstore.connect(endpoints) as kv:
        call = asyncio.ensure_future(kv.put(b"a", b"1"))
        await asyncio.wait((call,), timeout=0.2)
        async with cluster:
            await call


async def test_wrong_cluster_id_fails_immediately(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints, cluster_id="another", timeout_s=3600.0) as kv:
        with pytest.raises(Refused) as caught:
            await kv.put(b"a", b"1")
        assert caught.value.code == "wrong_cluster"
        assert cluster.cluster_id in caught.value.message
        with pytest.raises(Refused) as caught:
            await kv.get(b"a")
        assert caught.value.code == "wrong_cluster"
    assert all(not node.writes and not node.reads for node in cluster.nodes)


async def test_endpoint_in_another_cluster_is_ignored(cluster: FakeCluster) -> None:
    async with FakeCluster(1, cluster_id="another") as foreign:
        kv = kvstore.connect(f"{foreign.endpoints},{cluster.endpoints}", cluster_id=cluster.cluster_id)
        async with kv:
            await kv.put(b"a", b"1")
            assert await kv.get(b"a", level="local") is not None
        assert not foreign.nodes[0].writes
        assert not foreign.nodes[0].reads


async def test_client_disconnects_from_unresponsive_leader(cluster: FakeCluster) -> None:
    first, second, _ = cluster.nodes
    kv = await create_client(cluster.endpoints)
    async with kv:
        await kv.put(b"a", b"1")
        first.silent = True  # like a suspended process, it keeps its connections open
        call = asyncio.ensure_future(kv.put(b"b", b"2"))
        await until(lambda: len(first.writes) == 2)
        cluster.elect(second)
        await call
        assert len(second.writes) == 1


async def test_client_switches_to_new_leader_before_silence_timeout(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, _ = cluster.nodes
    kv = await create_client_without_silence_limit(cluster.endpoints, monkeypatch)
    async with kv:
        await kv.put(b"a", b"1")
        first.silent = True
        call = asyncio.ensure_future(kv.put(b"b", b"2", timeout=PATIENCE_S))
        await until(lambda: len(first.writes) == 2)
        cluster.elect(second)
        await call
        assert len(second.writes) == 1


async def test_client_reconnects_to_followers_when_leader_is_silent(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connections are opened on demand, so the client may have none to followers that have restarted."""
    first, second, third = cluster.nodes
    kv = await create_client_without_silence_limit(cluster.endpoints, monkeypatch)
    async with kv:
        await kv.put(b"a", b"1")
        for node in (second, third):
            await until(lambda node=node: kv._submitter.loop_state().pool._links[node.address].state is LinkState.READY)
            await node.stop()
            await until(lambda node=node: kv._submitter.loop_state().pool._links[node.address].state is LinkState.IDLE)
            await node.start()
        first.silent = True
        call = asyncio.ensure_future(kv.put(b"b", b"2", timeout=PATIENCE_S))
        await until(lambda: len(first.writes) == 2)
        cluster.elect(second)
        await call
        assert len(second.writes) == 1


async def test_slow_response_does_not_count_as_silence(cluster: FakeCluster) -> None:
    """A node that answers status requests is alive, however long another request takes."""
    first = cluster.nodes[0]
    kv = await create_client(cluster.endpoints)
    async with kv:
        delayed = DelayedReplies()
        first.script.append(delayed)
        call = asyncio.ensure_future(kv.put(b"a", b"1"))
        await until(lambda: delayed.pending)
        await asyncio.wait((call,), timeout=0.5)  # well past the silence timeout
        delayed.release()
        await call
        assert len(first.writes) == 1


async def test_node_that_never_responds_is_not_used(cluster: FakeCluster) -> None:
    cluster.nodes[1].silent = True
    async with await create_client(cluster.endpoints, silence_timeout_s=3600.0) as kv:
        await kv.put(b"a", b"1")


async def test_write_is_retried_after_malformed_frame(cluster: FakeCluster) -> None:
    first = cluster.nodes[0]

    def send_junk(node: FakeNode, connection: object, frame: object) -> None:
        connection.transport.write(b"\x00\x00\x00\x03abc")  # type: ignore[attr-defined]

    def send_oversized_length(node: FakeNode, connection: object, frame: object) -> None:
        connection.transport.write(b"\xff\xff\xff\xff")  # type: ignore[attr-defined]

    async with kvstore.connect(cluster.endpoints) as kv:
        first.script.extend((send_junk, send_oversized_length))
        await kv.put(b"a", b"1")
        assert len(first.writes) == 3
        assert cluster.fake.revision == 1


async def test_local_reads_fail_over_to_another_replica(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        written = await kv.put(b"a", b"1")
        for node in cluster.nodes[1:]:
            node.always = fail("unavailable")  # like a replica that lags
        for _ in range(5):
            assert await kv.get(b"a", level="local") is not None
        reads = [frame for node in cluster.nodes for frame in node.reads]
        assert {frame.min_revision for frame in reads} == {written.revision}


async def test_local_reads_prefer_follower(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        pool = kv._submitter.loop_state().pool
        pool._replica = pool.choose(Route.LEADER)
        await until(lambda: pool.choose(Route.REPLICA) is not pool.choose(Route.LEADER))
        await kv.get(b"a", level="local")
        assert cluster.nodes[0].reads == []


async def test_local_reads_rotate_over_followers(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        pool = kv._submitter.loop_state().pool
        await until(lambda: all(link.state is LinkState.READY for link in pool._links.values()))
        for _ in range(2):
            pool._rotate_replica_at = 0
            await kv.get(b"a", level="local")
            await kv.get(b"a", level="local")
        assert [len(node.reads) for node in cluster.nodes] == [0, 2, 2]


async def read_after_rotations(kv: kvstore.Client) -> None:
    """Connect to every member, and make a local read after each of four rotations."""
    pool = kv._submitter.loop_state().pool
    await kv.put(b"a", b"1")
    await until(lambda: len(pool._links) == 3)
    await until(
        lambda: all(link.open(pool.loop.time()) and link.state is LinkState.READY for link in pool._links.values())
    )
    for _ in range(4):
        pool._rotate_replica_at = pool._prefer_follower_at = 0
        await kv.get(b"a", level="local")


async def test_rotation_does_not_return_to_a_lagging_follower(cluster: FakeCluster) -> None:
    lagging = cluster.nodes[2]
    async with kvstore.connect(cluster.endpoints) as kv:
        await read_after_rotations(kv)
        lagging.always = fail("unavailable")
        await read_after_rotations(kv)
        lagging.frames.clear()
        await read_after_rotations(kv)
        assert lagging.reads == []


async def test_rotation_skips_unlisted_members(cluster: FakeCluster) -> None:
    async with kvstore.connect(",".join(node.address for node in cluster.nodes[:2])) as kv:
        await read_after_rotations(kv)
        assert [len(node.reads) for node in cluster.nodes] == [0, 4, 0]


async def test_linearizable_reads_are_served_without_a_reachable_leader(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        await cluster.nodes[0].stop()  # in a real cluster, the followers might still reach it
        assert await kv.get(b"a") is not None


async def test_later_reads_of_a_transaction_need_no_quorum(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        written = await kv.put(b"a", b"1")
        async with kv.transaction() as txn:
            await txn.get(b"a")
            await txn.get(b"b")
            await txn.range(prefix=b"c")
        assert [node.reads for node in cluster.nodes[1:]] == [[], []]
        assert [(read.level, read.min_revision) for read in cluster.nodes[0].reads] == [
            (codec.ReadLevel.LINEARIZABLE, 0),
            (codec.ReadLevel.LOCAL, written.revision),
            (codec.ReadLevel.LOCAL, written.revision),
        ]


async def test_client_tracks_added_and_removed_members(cluster: FakeCluster) -> None:
    extra = FakeNode(cluster, "n4")
    await extra.start()
    cluster.nodes.append(extra)
    async with kvstore.connect(cluster.nodes[0].address) as kv:
        await kv.put(b"a", b"1")
        await until(lambda: extra.address in kv._submitter.loop_state().pool._links)
        cluster.nodes.remove(extra)
        await extra.stop()
        cluster.nodes[0].script.append(fail("no_leader"))  # triggers a membership refresh
        await kv.put(b"b", b"2")
        await until(lambda: extra.address not in kv._submitter.loop_state().pool._links)


async def test_client_fails_over_to_member_that_joined_after_it_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.transport.pool.MEMBER_REFRESH_S", 0.05)
    async with FakeCluster(1) as cluster, kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        newcomer = FakeNode(cluster, "n2")
        await newcomer.start()
        cluster.nodes.append(newcomer)
        await until(lambda: newcomer.address in kv._submitter.loop_state().pool._links)
        await cluster.nodes[0].stop()
        cluster.elect(newcomer)
        await kv.put(b"b", b"2")


async def test_stale_configuration_does_not_remove_known_members(cluster: FakeCluster) -> None:
    """A node that has lost its disk reports the initial membership, which may be out of date."""
    async with kvstore.connect(cluster.nodes[0].address) as kv:
        await kv.put(b"a", b"1")
        pool = kv._submitter.loop_state().pool
        status = await kv.status()
        await until(lambda: len(pool._links) == len(cluster.nodes) and pool._leader_term > 0)
        (link,) = [link for link in pool._links.values() if link.is_configured]
        known_addresses = set(pool._links)
        only_self = tuple(member for member in status.members if member.client_address == link.address)
        pool.on_status(link, msgspec.structs.replace(status, term=0, role="follower", members=only_self))
        assert set(pool._links) == known_addresses
        pool.on_status(link, msgspec.structs.replace(status, members=only_self))
        assert {address for address in pool._links if pool._links[address].channel is None} <= {link.address}


async def test_status_queries_given_address(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints) as kv:
        for node in cluster.nodes:
            assert (await kv.status(node.address)).name == node.name
        with pytest.raises(ValueError):
            await kv.status("nowhere")
        await cluster.nodes[2].stop()
        with pytest.raises(Unavailable):
            await kv.status(cluster.nodes[2].address, timeout=0.2)


@pytest.mark.parametrize("text", ["", " , ", "host", "host:", ":1", "host:x", "host:0", "host:65536", "h:1,h"])
def test_invalid_endpoints_are_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        kvstore.connect(text)


def test_endpoints_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", "127.0.0.1:1, [::1]:2,127.0.0.1:1")
    assert kvstore.connect()._submitter._endpoints == ("127.0.0.1:1", "[::1]:2")
    monkeypatch.delenv("KVSTORE_ENDPOINTS")
    with pytest.raises(ValueError, match="KVSTORE_ENDPOINTS"):
        kvstore.connect()
