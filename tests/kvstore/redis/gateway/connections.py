"""Starts gateways, and provides real and fake connections on either side of them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import hiredis
from redis.asyncio import Redis

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import Client
from kvstore.client.transport.url import Credentials
from kvstore.protocol.model import CommandsResult, RunCommands
from kvstore.redis.gateway.connections.connection import Connection
from kvstore.redis.gateway.gateway import Gateway
from kvstore.redis.gateway.scripts.sandbox import Sandboxes
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, running_cluster
from tests.support.fakes.gateway import InProcessSandbox, _encode

CHUNK_BYTES = 256 * 1024


@asynccontextmanager
async def gateway(store: kvstore.Client, **options: Any) -> AsyncIterator[Gateway]:
    # A sandbox process would take half a second to start.
    options.setdefault("sandboxes", Sandboxes(partial(InProcessSandbox, 4.0)))
    server = Gateway(lambda credentials: store, None, **options)
    await server.start("127.0.0.1:0")
    try:
        yield server
    finally:
        await server.stop()


def client(server: Gateway, **options: Any) -> Any:
    options.setdefault("protocol", 3)  # the default since redis-py 8
    # Returns `Any` because redis-py's reply types are unions over all client settings.
    return Redis(port=int(server.address.rpartition(":")[2]), decode_responses=True, **options)


class FakeConnection(asyncio.Transport):
    """A client connection that delivers data like a socket: in chunks, and only while reading is not paused."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__({"peername": ("10.0.0.9", 1), "sockname": ("10.0.0.1", 6379)})
        self.replies: list[Any] = []
        self.is_closed = False
        self.delivered_bytes = 0
        self._is_reading = True
        self._reader = hiredis.Reader()
        self._connection = Connection(gateway.connections)
        self._connection.connection_made(self)

    def send(self, data: bytes) -> bytes:
        """Deliver as much data as the gateway currently accepts, and return the rest."""
        offset = 0
        while offset < len(data) and self._is_reading and not self.is_closed:
            self._connection.data_received(data[offset : offset + CHUNK_BYTES])
            offset += CHUNK_BYTES
        self.delivered_bytes += min(offset, len(data))
        return data[offset:]

    async def run(self, *command: bytes | str) -> Any:
        """Run a command and return its reply, an error as a string, or None if the connection has closed."""
        count = len(self.replies)
        data = _encode(tuple(part.encode() if isinstance(part, str) else part for part in command))
        while (data := self.send(data)) and not self.is_closed:
            await until(lambda: self._is_reading or self.is_closed)
        await until(lambda: len(self.replies) > count or self.is_closed)
        reply = self.replies[count] if len(self.replies) > count else None
        return str(reply) if isinstance(reply, hiredis.ReplyError) else reply

    def write(self, data: Any) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self.replies.append(reply)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    abort = close

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True


@asynccontextmanager
async def secured_gateway(path: Path) -> AsyncIterator[tuple[Gateway, Client]]:
    """Yield a gateway and an admin client for a real node.

    The access keys `first` and `second` may read and write all Redis keys, and `none` has no permissions.
    """
    async with running_cluster(path, admin_key=ADMIN_KEY) as cluster, cluster.client("ops") as ops:
        for name, prefixes in (("first", [b"redis/"]), ("second", [b"redis/"]), ("none", [])):
            await ops.access_add(name, read=prefixes, write=prefixes, secret=SECRET)

        def connect(credentials: Credentials | None) -> Client:
            return Client((cluster.address,), timeout_s=PATIENCE_S, credentials=credentials)

        server = Gateway(connect, Credentials("ops", SECRET), sandboxes=Sandboxes(InProcessSandbox))
        try:
            yield server, ops
        finally:
            await server.stop()


async def log_in(gateway: Gateway, name: str) -> FakeConnection:
    conn = FakeConnection(gateway)
    assert await conn.run("AUTH", name, SECRET) == b"OK"
    return conn


class ManualClient:
    """A cluster client whose requests stay pending until the test resolves them."""

    _submitter = None  # only write intents use it

    def __init__(self) -> None:
        self.sent: list[tuple[RunCommands, float, asyncio.Future[CommandsResult]]] = []

    def run_commands(
        self, request: RunCommands, *, writes: bool, timeout: float, on_late: object
    ) -> asyncio.Future[CommandsResult]:
        future: asyncio.Future[CommandsResult] = asyncio.get_running_loop().create_future()
        self.sent.append((request, timeout, future))
        return future
