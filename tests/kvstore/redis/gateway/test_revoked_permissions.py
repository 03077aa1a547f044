"""Revoking a permission ends the subscriptions, blocked commands and connections that depend on it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from bench.rig.patience import PATIENCE_S, until
from kvstore import Client
from kvstore.client.transport.url import Cluster, Credentials
from kvstore.protocol.addresses import split_address
from kvstore.redis.gateway.gateway import Gateway, connect_to
from tests.kvstore.redis.gateway.connections import log_in, secured_gateway
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, running_cluster


@asynccontextmanager
async def gateway(path: Path) -> AsyncIterator[tuple[Gateway, Client]]:
    """Yield a gateway and an admin client for a real node that also has the access key `shop`."""
    async with running_cluster(path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        await ops.access_add("shop", read=[b"redis/"], write=[b"redis/"], secret=SECRET)
        server = Gateway(connect_to(Cluster(addresses=(cluster.address,))), Credentials("ops", SECRET))
        await server.start("127.0.0.1:0")
        try:
            yield server, ops
        finally:
            await server.stop()


@asynccontextmanager
async def send_as(server: Gateway, name: str, command: bytes, reply: bytes) -> AsyncIterator[asyncio.StreamReader]:
    """Log in, send a command, and read up to the end of `reply`."""
    reader, writer = await asyncio.open_connection(*split_address(server.address))
    try:
        writer.write(f"AUTH {name} {SECRET}\r\n".encode() + command + b"\r\n")
        await asyncio.wait_for(reader.readuntil(reply), PATIENCE_S)
        yield reader
    finally:
        writer.transport.abort()


async def read_next(reader: asyncio.StreamReader) -> bytes:
    """Return the next data received, or `b""` if the connection has closed."""
    with suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(4096), PATIENCE_S)
    return b""


@pytest.mark.parametrize("revocation", ["removed", "narrowed", "secret ended"])
async def test_subscriber_receives_nothing_after_revocation(tmp_path: Path, revocation: str) -> None:
    async with (
        gateway(tmp_path) as (server, ops),
        send_as(server, "shop", b"SUBSCRIBE news", b":1\r\n") as by_name,
        send_as(server, "shop", b"PSUBSCRIBE n*", b":1\r\n") as by_pattern,
        send_as(server, "ops", b"SUBSCRIBE news", b":1\r\n") as other,
    ):
        if revocation == "removed":
            await ops.access_remove("shop")
        elif revocation == "narrowed":
            await ops.access_change("shop", read=[b"redis/0/"])
        else:
            await ops.access_rotate("shop", overlap_s=3600)
            await ops.access_end_secret("shop", (await ops.access_list())[1].secrets[0].number)
        async with send_as(server, "ops", b"PUBLISH news secret", b":"):
            assert b"secret" in await read_next(other)
            assert (await read_next(by_name), await read_next(by_pattern)) == (b"", b"")


async def test_blocked_command_fails_when_its_permission_is_revoked(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (server, ops), send_as(server, "shop", b"BLPOP jobs 0", b"+OK\r\n") as blocked:
        await until(lambda: any(watches._keys for watches in server.backend._watches.values()))
        await ops.access_change("shop", read=[b"other/"])
        assert (await read_next(blocked)).startswith(b"-NOPERM")


async def test_idle_connection_is_closed_when_its_key_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It could otherwise still list channels, and list or kill the connections of a new key with the same name."""
    monkeypatch.setattr("kvstore.redis.gateway.gateway._KEY_CHECK_INTERVAL_S", 0.02, raising=False)
    async with gateway(tmp_path) as (server, ops), send_as(server, "shop", b"PING", b"+PONG\r\n") as idle:
        await ops.access_remove("shop")
        assert await read_next(idle) == b""


async def test_demoted_key_loses_admin_status_at_login(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (server, ops):
        await ops.access_change("none", admin=True)
        old = await log_in(server, "none")
        assert await old.run("CONFIG", "RESETSTAT") == b"OK"
        await ops.access_change("none", admin=False)
        new = await log_in(server, "none")
        for command in ("CONFIG RESETSTAT", "SCRIPT LOAD return", "FUNCTION DUMP"):
            assert str(await new.run(*command.split())).startswith("NOPERM")
        assert b"number_of_cached_scripts" not in await new.run("INFO")
        old.close()
        await until(lambda: server.connections.slots.total == 1)
        assert server.connections.slots.largest() == "none"


async def test_connection_is_closed_when_its_key_is_demoted(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (server, ops):
        await ops.access_add("deputy", admin=True, secret=SECRET)
        demoted = await log_in(server, "deputy")
        other = await log_in(server, "ops")
        await ops.access_change("deputy", admin=False)
        await until(lambda: demoted.is_closed)
        assert await other.run("CONFIG", "RESETSTAT") == b"OK"
