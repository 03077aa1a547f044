"""Commands received before a client disconnects still run, except for blocking commands."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from bench.rig.patience import PATIENCE_S, until
from kvstore.protocol.addresses import split_address
from kvstore.redis.gateway.gateway import Gateway
from kvstore.unstable import accept_tls
from tests.kvstore.redis.gateway.connections import FakeConnection, client, gateway, log_in, secured_gateway
from tests.kvstore.server.single_node import SECRET
from tests.support.fakes.gateway import InProcessGateway
from tests.support.fakes.pki import Pki
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration

INCR = b"INCR n\r\n"
SCRIPT = b"EVAL \"redis.call('INCR', 'n')\" 0\r\n"


@pytest.fixture(autouse=True)
def short_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the gateway pause reading and parsing partway through a short pipeline.

    Its clock also advances by a second on every read, so a disconnect always appears long after the last command.
    """
    monkeypatch.setattr("kvstore.redis.gateway.connections.backend.Backend.now", iter(range(1_000_000)).__next__)
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.QUEUE_MAX", 10)
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection._BATCH_COMMANDS_MAX", 20)
    monkeypatch.setattr("kvstore.redis.gateway.resp.requests._HEADERS_PER_FEED_MAX", 60)


@asynccontextmanager
async def gateway_and_client(path: Path) -> AsyncIterator[tuple[Gateway, Any]]:
    async with embedded_store(path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.ping()
        yield server, redis


async def send_and_close(server: Gateway, data: bytes, *, send_rst: bool = False) -> None:
    """Send `data` and close before the gateway accepts, then wait until it has released the connection."""
    connections = server.connections
    count = len(connections.by_id)
    accepted = connections.accepted_count
    with socket.create_connection(split_address(server.address)) as sock:
        sock.sendall(data)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", send_rst, 0))
    await until(lambda: connections.accepted_count > accepted and len(connections.by_id) == count)


@pytest.mark.parametrize("send_rst", [False, True] if sys.platform == "linux" else [False])
@pytest.mark.parametrize(
    "commands",
    [
        b"CLIENT REPLY OFF\r\n" + INCR * 200,
        INCR * 200,
        (b"MULTI\r\n" + INCR * 50 + b"EXEC\r\n") * 4 + b"MULTI\r\n" + INCR,
        (SCRIPT * 49 + b"PUBLISH c m\r\n" + INCR) * 4,
        INCR * 200 + b"QUIT\r\n" + INCR * 200,
        INCR * 200 + b"*1\r\nnonsense\r\n" + INCR,
        INCR * 200 + b"INCR n",
    ],
    ids=["no replies", "replies", "transactions", "scripts", "quit", "protocol error", "half a command"],
)
async def test_received_commands_run_after_disconnect(tmp_path: Path, commands: bytes, send_rst: bool) -> None:
    async with gateway_and_client(tmp_path) as (server, redis):
        await send_and_close(server, commands, send_rst=send_rst)
        assert await redis.get("n") == "200"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems may discard data received before a reset")
@pytest.mark.parametrize("has_tls", [False, True])
async def test_unread_commands_run_even_if_sending_a_reply_fails(tmp_path: Path, pki: Pki, has_tls: bool) -> None:
    files = pki.files("proxy")
    context = ssl.create_default_context(cafile=files.ca) if has_tls else None
    async with embedded_store(tmp_path / "store") as store:
        server = InProcessGateway(store, Random(1))
        await server.start("127.0.0.1:0", partial(accept_tls, certificate=files.certificate) if has_tls else None)
        with server.connected() as redis, closing(socket.create_connection(split_address(server.address))) as plain:
            sock = await asyncio.to_thread(context.wrap_socket, plain, server_hostname="n1") if context else plain
            with sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                await until(lambda: len(server.connections.by_id) == 2)
                *_, connection = server.connections.by_id.values()
                assert connection._transport is not None
                connection._transport.pause_reading()  # as if the command queue were full
                sock.sendall(INCR * 200)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.push(b"+a reply\r\n")
            await until(lambda: len(server.connections.by_id) == 1)
            assert await redis.run((b"GET", b"n")) == [b"200"]
        await server.stop()


@pytest.mark.parametrize(
    "blocking", [b"BLPOP jobs 0", b"BLMOVE jobs taken LEFT LEFT 0", b"XREADGROUP GROUP g c BLOCK 0 STREAMS s >"]
)
async def test_blocking_command_pops_nothing_and_ends_the_pipeline(tmp_path: Path, blocking: bytes) -> None:
    async with gateway_and_client(tmp_path) as (server, redis):
        await redis.pipeline().rpush("jobs", "a").xadd("s", {"f": "v"}).xgroup_create("s", "g", 0).execute()
        await send_and_close(server, INCR * 200 + blocking + b"\r\n" + INCR)
        assert await redis.get("n") == "200"
        assert (await redis.llen("jobs"), (await redis.xpending("s", "g"))["pending"]) == (1, 0)


async def test_blocked_client_disconnect_is_detected_behind_a_pipeline(tmp_path: Path) -> None:
    async with gateway_and_client(tmp_path) as (server, redis):
        await send_and_close(server, b"BLPOP jobs 0\r\n" + INCR * 200)
        await redis.rpush("jobs", "a")
        assert (await redis.llen("jobs"), await redis.get("n")) == (1, None)


async def test_client_that_half_closes_late_receives_all_replies(tmp_path: Path) -> None:
    async with gateway_and_client(tmp_path) as (server, _):
        reader, writer = await asyncio.open_connection(*split_address(server.address))
        with closing(writer):
            writer.write(INCR * 200)
            writer.write_eof()
            assert (await asyncio.wait_for(reader.read(), PATIENCE_S)).endswith(b":200\r\n")


async def test_nothing_runs_after_quit_even_in_the_same_loop_iteration(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (server, _):
        conn, other = [await log_in(server, "first") for _ in range(2)]
        conn.send(b"QUIT\r\n")
        conn.send(INCR)
        assert await other.run("INCR", "n") == 1


async def test_closed_connections_hold_slots_until_their_commands_finish(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (server, _):
        connections = server.connections
        other = await log_in(server, "second")
        conns = [FakeConnection(server) for _ in range(3)]
        for conn in conns:
            conn.send(b"AUTH first %b\r\n" % SECRET.encode() + INCR * 100)
            conn.close()
        await until(lambda: connections.slots.total == 4)
        await until(lambda: len(connections.by_id) == 1)
        assert await other.run("GET", "n") == b"300"
        assert (connections.slots.total, connections.memory.total, connections.anonymous_memory.total) == (1, 0, 0)


@pytest.mark.parametrize("is_close_seen", [True, False], ids=["closed", "close not yet detected"])
@pytest.mark.parametrize("count", [1, 200])
async def test_shutdown_runs_pending_commands_of_closed_connections(
    tmp_path: Path, is_close_seen: bool, count: int
) -> None:
    async with secured_gateway(tmp_path) as (server, admin_client):
        conn = await log_in(server, "first")
        conn.send(INCR * count)
        if is_close_seen:
            conn._connection.connection_lost(None)
        await server.stop()
        with InProcessGateway(admin_client, Random(1)).connected() as redis:
            assert await redis.run((b"GET", b"n")) == [b"%d" % count]
