"""Network attacks on live nodes: three in the security campaign, and one otherwise."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import msgspec
import pytest
from msgspec import Raw

from bench.rig.cluster import HELLO_FRAME, Cluster, until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import codec, model
from kvstore.raft.wire.connection import Hello, Identity, Purpose
from kvstore.system.tls.certificates import client_context
from tests.kvstore.raft.wire.peers import PREFIX, peer_frame
from tests.support.fakes.pki import Pki

SECRET = b"only for the client"
READ_FRAME = codec.encode_frame(
    codec.Read(2, codec.ReadLevel.LOCAL, 0, Raw(codec.encode_request(model.Range(b"a", b"z"))))
)
ADD_FRAME = codec.encode_frame(codec.Write(3, 0, 0, 0, Raw(codec.encode_request(model.Add(b"count", 1)))))


@asynccontextmanager
async def recording_proxy(address: str, to_node: bytearray, from_node: bytearray) -> AsyncIterator[str]:
    """Proxy connections to a node and record the traffic in both directions. Yield the proxy's address."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, recording: bytearray) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                recording.extend(data)
                writer.write(data)
        writer.close()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(*address.split(":"))
        await asyncio.gather(forward(reader, node_writer, to_node), forward(node_reader, writer, from_node))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    async with server:
        yield "127.0.0.1:{1}".format(*server.sockets[0].getsockname())


async def send_raw(address: str, context: ssl.SSLContext | None, payload: bytes) -> bytes:
    """Send `payload`, and return everything received until the connection closes."""
    received = b""
    async with asyncio.timeout(PATIENCE_S):
        with suppress(ssl.SSLError, ConnectionError):
            reader, writer = await asyncio.open_connection(*address.split(":"), ssl=context)
            writer.write(payload)
            while data := await reader.read(65536):
                received += data
            writer.close()
    return received


async def test_captured_traffic_cannot_be_read_or_replayed(
    tls_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await tls_cluster.leader()
    node = tls_cluster.nodes[leader]
    to_node = bytearray()
    from_node = bytearray()
    async with tls_cluster.client() as kv, recording_proxy(node.client_address, to_node, from_node) as address:
        await kv.put(b"address", SECRET)
        before = await kv.add(b"count", 0)
        with monkeypatch.context() as patch:
            patch.setattr(node, "client_address", address)
            response = await tls_cluster.exchange(leader, HELLO_FRAME + READ_FRAME, 2, PATIENCE_S)
            assert isinstance(response, codec.Answer)
            assert SECRET in bytes(response.result)
            assert isinstance(await tls_cluster.exchange(leader, HELLO_FRAME + ADD_FRAME, 3, PATIENCE_S), codec.Answer)
        assert len(from_node) > len(SECRET)
        assert SECRET not in from_node
        await send_raw(node.client_address, None, bytes(to_node))
        assert (await kv.add(b"count", 0)).value == before.value + 1


async def test_unauthenticated_clients_cannot_read_or_write(tls_cluster: Cluster, pki: Pki) -> None:
    """Both ports reject missing and foreign certificates, and the peer port also rejects client certificates."""
    anonymous, foreign, client = (client_context(pki.files(name)) for name in ("", "n1-stranger", "shop"))
    async with tls_cluster.client() as kv:
        await kv.put(b"address", SECRET)
        before = await kv.add(b"count", 0)
        for node in tls_cluster.nodes.values():
            hello = Hello(Identity(tls_cluster.cluster_id, "n2", "id"), node.name, Purpose.SNAPSHOT)
            handshake = peer_frame(2, PREFIX + msgspec.msgpack.encode(hello))
            for context in (None, anonymous, foreign):
                assert SECRET not in await send_raw(node.client_address, context, HELLO_FRAME + READ_FRAME + ADD_FRAME)
            for context in (None, anonymous, foreign, client):
                response = await send_raw(node.peer_address, context, handshake)
                assert PREFIX not in response, "the node accepted the attacker's handshake"
        assert (await kv.add(b"count", 0)).value == before.value


def forged_handshake(cluster: Cluster, target: str, purpose: Purpose) -> bytes:
    """Return a handshake that claims to come from a recent replacement of n2."""
    identity = Identity(cluster.cluster_id, "n2", "another", member_at=(1 << 61, 1 << 61))
    return peer_frame(2, PREFIX + msgspec.msgpack.encode(Hello(identity, target, purpose)))


async def test_node_certificate_alone_does_not_grant_membership(tls_cluster: Cluster, pki: Pki) -> None:
    async def all_members_identified() -> bool:
        status = await tls_cluster.status("n1")
        return status is not None and all(member.node_id for member in status.members)

    await until(all_members_identified, PATIENCE_S, "all members to report their ids")
    async with tls_cluster.client() as kv:
        await kv.put(b"after", b"the keys")
    await tls_cluster.converged()
    for purpose in Purpose:
        handshake = forged_handshake(tls_cluster, "n1", purpose)
        response = await send_raw(tls_cluster.nodes["n1"].peer_address, client_context(pki.files("n2")), handshake)
        assert b"member_unknown" in response
        assert PREFIX not in response, "the node accepted the attacker's handshake"


async def test_idle_tls_connections_do_not_lock_out_peers(tls_cluster: Cluster, pki: Pki) -> None:
    address = tls_cluster.nodes["n1"].peer_address
    context = client_context(pki.files("n2"))
    async with AsyncExitStack() as stack:
        for _ in range(2):  # connect in batches, so that the first do not time out before the last are open
            connections = (asyncio.open_connection(*address.split(":"), ssl=context) for _ in range(40))
            for _, writer in await asyncio.gather(*connections):
                stack.callback(writer.close)  # runs second; uvloop's `abort` leaves the writer looking unclosed
                stack.callback(writer.transport.abort)  # `close` waits for the node, and would outlive the test
        assert b"not n9" in await send_raw(address, context, forged_handshake(tls_cluster, "n9", Purpose.MESSAGES))


async def test_connection_flood_does_not_lock_out_clients_or_peers(tls_cluster: Cluster) -> None:
    addresses = [address for node in tls_cluster.nodes.values() for address in (node.client_address, node.peer_address)]
    async with tls_cluster.client() as kv, AsyncExitStack() as stack:
        for number in range(150):
            for address in addresses:
                _, writer = await asyncio.open_connection(*address.split(":"))
                stack.callback(writer.close)
                writer.write((b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n\r\n")[number % 3])
        for number in range(10):
            await kv.put(b"flood", b"%d" % number)
        async with tls_cluster.client() as new_client:
            assert await new_client.get(b"flood") is not None
