"""Network attacks on live nodes: three in the security campaign, and one otherwise."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import msgspec
import pytest
from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.raft.wire.connection import Hello, Identity, Purpose
from kvstore.system.tls.certificates import client_context
from tests.campaigns.security.test_ports import peer_frame
from tests.kvstore.raft.wire.test_transport import PREFIX
from tests.support.fakes.pki import Pki
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import HELLO_FRAME, Cluster, until

SECRET = b"only for the client"
READ = codec.encode_frame(codec.Read(2, codec.ReadLevel.LOCAL, 0, Raw(codec.encode_request(model.Range(b"a", b"z")))))
ADD = codec.encode_frame(codec.Write(3, 0, 0, 0, Raw(codec.encode_request(model.Add(b"count", 1)))))


@asynccontextmanager
async def copying(address: str, there: bytearray, back: bytearray) -> AsyncIterator[str]:
    """Proxy connections to a node and record the traffic in both directions. Yield the proxy's address."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, into: bytearray) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                into.extend(data)
                writer.write(data)
        writer.close()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(*address.split(":"))
        await asyncio.gather(copy(reader, node_writer, there), copy(node_reader, writer, back))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    async with server:
        yield "127.0.0.1:{1}".format(*server.sockets[0].getsockname())


async def response_of(address: str, context: ssl.SSLContext | None, sent: bytes) -> bytes:
    """Send `payload`, and return everything received until the connection closes."""
    got = b""
    async with asyncio.timeout(PATIENCE_S):
        with suppress(ssl.SSLError, ConnectionError):
            reader, writer = await asyncio.open_connection(*address.split(":"), ssl=context)
            writer.write(sent)
            while data := await reader.read(65536):
                got += data
            writer.close()
    return got


async def test_a_copy_of_all_bytes_is_of_no_use(tls_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = await tls_cluster.leader()
    node = tls_cluster.nodes[leader]
    there, back = bytearray(), bytearray()
    async with tls_cluster.client() as kv, copying(node.client_address, there, back) as address:
        await kv.put(b"address", SECRET)
        before = await kv.add(b"count", 0)
        with monkeypatch.context() as patch:
            patch.setattr(node, "client_address", address)
            response = await tls_cluster.exchange(leader, HELLO_FRAME + READ, 2, PATIENCE_S)
            assert isinstance(response, codec.Answer)
            assert SECRET in bytes(response.result)
            assert isinstance(await tls_cluster.exchange(leader, HELLO_FRAME + ADD, 3, PATIENCE_S), codec.Answer)
        assert len(back) > len(SECRET)
        assert SECRET not in back
        await response_of(node.client_address, None, bytes(there))
        assert (await kv.add(b"count", 0)).value == before.value + 1


async def test_strangers_learn_nothing(tls_cluster: Cluster, pki: Pki) -> None:
    """Both ports reject missing and foreign certificates, and the peer port also rejects client certificates."""
    nobody, foreign, client = (client_context(pki.files(name)) for name in ("", "n1-stranger", "shop"))
    async with tls_cluster.client() as kv:
        await kv.put(b"address", SECRET)
        before = await kv.add(b"count", 0)
        for node in tls_cluster.nodes.values():
            hello = Hello(Identity(tls_cluster.cluster_id, "n2", "id"), node.name, Purpose.SNAPSHOT)
            greeting = peer_frame(2, PREFIX + msgspec.msgpack.encode(hello))
            for context in (None, nobody, foreign):
                assert SECRET not in await response_of(node.client_address, context, HELLO_FRAME + READ + ADD)
            for context in (None, nobody, foreign, client):
                response = await response_of(node.peer_address, context, greeting)
                assert PREFIX not in response, "the node accepted the attacker's handshake"
        assert (await kv.add(b"count", 0)).value == before.value


def greeting_of_n2(cluster: Cluster, to: str, purpose: Purpose) -> bytes:
    """Return a handshake that claims to come from a recent replacement of n2."""
    identity = Identity(cluster.cluster_id, "n2", "another", member_at=(1 << 61, 1 << 61))
    return peer_frame(2, PREFIX + msgspec.msgpack.encode(Hello(identity, to, purpose)))


async def test_the_certificate_of_a_node_does_not_make_a_member(tls_cluster: Cluster, pki: Pki) -> None:
    async def all_were_heard() -> bool:
        status = await tls_cluster.status("n1")
        return status is not None and all(member.node_id for member in status.members)

    await until(all_were_heard, PATIENCE_S, "the ids of all members are known")
    async with tls_cluster.client() as kv:
        await kv.put(b"after", b"the keys")
    await tls_cluster.converged()
    for purpose in Purpose:
        greeting = greeting_of_n2(tls_cluster, "n1", purpose)
        response = await response_of(tls_cluster.nodes["n1"].peer_address, client_context(pki.files("n2")), greeting)
        assert b"member_unknown" in response
        assert PREFIX not in response, "the node accepted the attacker's handshake"


async def test_silent_tls_connections_keep_no_node_out(tls_cluster: Cluster, pki: Pki) -> None:
    address, context = tls_cluster.nodes["n1"].peer_address, client_context(pki.files("n2"))
    async with AsyncExitStack() as stack:
        for _ in range(2):  # connect in batches, so that the first do not time out before the last are open
            opening = (asyncio.open_connection(*address.split(":"), ssl=context) for _ in range(40))
            for _, writer in await asyncio.gather(*opening):
                stack.callback(writer.transport.abort)  # `close` waits for the node, and would outlive the test
        assert b"not n9" in await response_of(address, context, greeting_of_n2(tls_cluster, "n9", Purpose.MESSAGES))


async def test_a_flood_of_connections_keeps_nobody_out(tls_cluster: Cluster) -> None:
    ports = [port for node in tls_cluster.nodes.values() for port in (node.client_address, node.peer_address)]
    async with tls_cluster.client() as kv, AsyncExitStack() as stack:
        for number in range(150):
            for port in ports:
                _, writer = await asyncio.open_connection(*port.split(":"))
                stack.callback(writer.close)
                writer.write((b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n\r\n")[number % 3])
        for number in range(10):
            await kv.put(b"flood", b"%d" % number)
        async with tls_cluster.client() as late:
            assert await late.get(b"flood") is not None
