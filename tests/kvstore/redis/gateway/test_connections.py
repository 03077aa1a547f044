"""Idle, dead and slow connections must not lock other clients out of a gateway."""

from __future__ import annotations

import asyncio
import ssl
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest
from redis import Redis

from bench.rig.patience import PATIENCE_S
from kvstore.protocol.addresses import split_address
from kvstore.system.descriptors import allocate_shares
from tests.kvstore.redis.gateway.connections import client, gateway
from tests.support.fakes.gateway import InProcessGateway
from tests.support.fakes.pki import Pki
from tests.support.idle_connections import idle_connections
from tests.support.keepalive import has_keepalive
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


async def test_gateway_enables_tcp_keepalive(tmp_path: Path) -> None:
    """A worker that died during BLPOP would otherwise stay connected and swallow the next job."""
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.ping()
        (connection,) = server.connections.by_id.values()
        assert connection._transport is not None
        assert has_keepalive(connection._transport.get_extra_info("socket"))


async def test_only_unauthenticated_connections_are_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.current_limit", lambda: 100)
    slots = allocate_shares(100).clients
    async with embedded_store(tmp_path / "store") as store, gateway(store, needs_auth=True) as server:
        with ExitStack() as stack:

            async def reply_to(command: bytes) -> bytes:
                reader, writer = await asyncio.open_connection(*split_address(server.address))
                stack.enter_context(closing(writer))
                writer.write(command)
                return await asyncio.wait_for(reader.readline(), PATIENCE_S)

            for _ in range(slots):
                assert (await reply_to(b"GET a\r\n")).startswith(b"-NOAUTH")
            for _ in range(slots):
                assert await reply_to(b"AUTH shop " + b"s" * 43 + b"\r\n") == b"+OK\r\n"
            assert await reply_to(b"") == b"-ERR max number of clients reached\r\n"


async def test_idle_tls_handshakes_do_not_exhaust_file_descriptors(pki: Pki) -> None:
    files = pki.files("proxy")
    process = await asyncio.create_subprocess_exec(
        "sh", "-c", 'ulimit -n 256 && exec "$@"', "sh", sys.executable, "-m", "kvstore.cli.main", "redis",
        "--listen", "127.0.0.1:0", "--endpoints", "127.0.0.1:1", "--certificate", files.certificate,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    context = ssl.create_default_context(cafile=files.ca)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            address = (await process.stdout.readline()).split()[-1].decode()
            with ExitStack() as stack:
                for _ in range(8):
                    stack.enter_context(idle_connections(address, 50))
                    reader, writer = await asyncio.open_connection(
                        *split_address(address), ssl=context, server_hostname="n1"
                    )
                    stack.callback(writer.transport.abort)
                    writer.write(b"QUIT\r\n")  # unlike PING, this needs no cluster
                    assert await reader.readline() == b"+OK\r\n"
    finally:
        process.kill()
        await process.communicate()


@pytest.mark.parametrize(("count", "key_bytes", "value_bytes"), [(20_000, 1000, 1000), (80, 1, 500_000)])
async def test_client_can_send_a_large_pipeline_before_reading(
    tmp_path: Path, count: int, key_bytes: int, value_bytes: int
) -> None:
    key = b"k" * key_bytes
    value = b"v" * value_bytes

    def send_and_read(port: int) -> list[object]:
        with Redis.from_url(f"redis://127.0.0.1:{port}", socket_timeout=PATIENCE_S) as redis:
            redis.set(key, value)
            pipe = redis.pipeline(transaction=False)
            for _ in range(count):
                pipe.get(key)
            return pipe.execute()

    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        replies = await asyncio.to_thread(send_and_read, split_address(server.address)[1])
        assert replies.count(value) == count


async def test_commands_resume_after_output_buffer_drains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.UNREAD_BYTES_MAX", 1000)
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.set("a", "v" * 1_000_000)
        reader, writer = await asyncio.open_connection(*split_address(server.address), limit=2**25)
        with closing(writer):
            writer.write(b"MGET" + b" a" * 20 + b"\r\nSELECT 0\r\nSET b 1\r\nECHO end\r\nQUIT\r\n")
            assert (await asyncio.wait_for(reader.read(), PATIENCE_S)).endswith(b"end\r\n+OK\r\n")


async def test_client_that_half_closes_after_sending_is_served(tmp_path: Path) -> None:
    """This is how `nc -N` and `socat` behave."""
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        reader, writer = await asyncio.open_connection(*split_address(server.address))
        with closing(writer):
            writer.write(b"INCR n\r\n" * 600 + b"BLPOP l 0\r\n")
            writer.write_eof()
            assert (await asyncio.wait_for(reader.read(), PATIENCE_S)).endswith(b":600\r\n")


async def test_oversized_cursor_does_not_block_replies_to_other_clients(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        server = InProcessGateway(store, Random(1))
        with server.connected() as first, server.connected() as other:
            calls = asyncio.gather(first.run((b"INCR", b"a"), (b"SCAN", b"1" * 5000)), other.run((b"INCR", b"b")))
            replies, other_replies = await asyncio.wait_for(calls, PATIENCE_S)
            assert (str(replies[1]), other_replies) == ("ERR invalid cursor", [1])
