"""Revoking a permission ends the subscriptions, blocked commands and connections that depend on it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from kvstore import Client
from kvstore.client.transport.url import Cluster, Credentials
from kvstore.protocol.addresses import split_address
from kvstore.redis.gateway.gateway import Gateway, connect_to
from tests.kvstore.server.access.test_access import ALL, SECRET, served
from tests.support.patience import PATIENCE_S, until


@asynccontextmanager
async def gateway(path: Path) -> AsyncIterator[tuple[Gateway, Client]]:
    """Yield a gateway and an admin client for a real node that also has the access key `shop`."""
    async with served(path, admin_key=ALL) as cluster, cluster.client("ops") as ops:
        await ops.access_add("shop", read=[b"redis/"], write=[b"redis/"], secret=SECRET)
        opened = Gateway(connect_to(Cluster(addresses=(cluster.address,))), Credentials("ops", SECRET))
        await opened.start("127.0.0.1:0")
        try:
            yield opened, ops
        finally:
            await opened.stop()


@asynccontextmanager
async def sent(opened: Gateway, name: str, command: bytes, reply: bytes) -> AsyncIterator[asyncio.StreamReader]:
    """Log in, send a command, and read up to the end of `reply`."""
    reader, writer = await asyncio.open_connection(*split_address(opened.address))
    try:
        writer.write(f"AUTH {name} {SECRET}\r\n".encode() + command + b"\r\n")
        await asyncio.wait_for(reader.readuntil(reply), PATIENCE_S)
        yield reader
    finally:
        writer.transport.abort()


async def rest_of(reader: asyncio.StreamReader) -> bytes:
    """Return the next data received, or `b""` if the connection has closed."""
    with suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(4096), PATIENCE_S)
    return b""


@pytest.mark.parametrize("how", ["removed", "narrowed", "secret ended"])
async def test_a_subscriber_gets_nothing_after_its_right_has_ended(tmp_path: Path, how: str) -> None:
    async with (
        gateway(tmp_path) as (opened, ops),
        sent(opened, "shop", b"SUBSCRIBE news", b":1\r\n") as by_name,
        sent(opened, "shop", b"PSUBSCRIBE n*", b":1\r\n") as by_pattern,
        sent(opened, "ops", b"SUBSCRIBE news", b":1\r\n") as other,
    ):
        if how == "removed":
            await ops.access_remove("shop")
        elif how == "narrowed":
            await ops.access_change("shop", read=[b"redis/0/"])
        else:
            await ops.access_rotate("shop", overlap_s=3600)
            await ops.access_end_secret("shop", (await ops.access_list())[1].secrets[0].number)
        async with sent(opened, "ops", b"PUBLISH news secret", b":"):
            assert b"secret" in await rest_of(other)
            assert (await rest_of(by_name), await rest_of(by_pattern)) == (b"", b"")


async def test_a_blocked_command_ends_with_its_right(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (opened, ops), sent(opened, "shop", b"BLPOP jobs 0", b"+OK\r\n") as blocked:
        await until(lambda: any(watches._keys for watches in opened.backend._watches.values()))
        await ops.access_change("shop", read=[b"other/"])
        assert (await rest_of(blocked)).startswith(b"-NOPERM")


async def test_an_idle_connection_ends_with_its_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It could otherwise still list channels, and list or kill the connections of a new key with the same name."""
    monkeypatch.setattr("kvstore.redis.gateway.gateway._CHECK_KEYS_S", 0.02, raising=False)
    async with gateway(tmp_path) as (opened, ops), sent(opened, "shop", b"PING", b"+PONG\r\n") as idle:
        await ops.access_remove("shop")
        assert await rest_of(idle) == b""
