"""A minimal HTTP service without a store, and a client that sends it raw bytes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Annotated, NamedTuple

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

import kvstore
from bench.rig.patience import PATIENCE_S
from services.shared.api.endpoints import Api, Call, get, post
from services.shared.auth.tokens import Tokens
from services.shared.http.bodies import RequestBody
from services.shared.http.in_flight import STATE, State
from services.shared.http.responses import json_response
from services.shared.serving.app import create_api_app
from services.shared.serving.runner import ServiceRunner
from services.shared.store import owners
from services.shared.store.idempotency import Idempotency
from services.users.authentication.signing_keys import SigningKeys


class Thing(RequestBody, frozen=True):
    name: Annotated[str, Meta(max_length=5)]


class Large(Struct, frozen=True):
    text: str


class Things:
    @post("/things", {200: Thing})
    async def create(self, call: Call, body: Thing) -> web.Response:
        """Create a thing"""
        return json_response(msgspec.json.encode(body))

    @get("/large", {200: Large})
    async def read_large(self, call: Call) -> web.Response:
        """Return a body larger than the socket buffers"""
        return json_response(msgspec.json.encode(Large("x" * 20_000_000)))


class Response(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def send(self, request: bytes = b"") -> Response:
        """Send `request` and return the next response, which has status 0 if the connection was closed."""
        self.writer.write(request)
        async with asyncio.timeout(PATIENCE_S):
            try:
                head = await self.reader.readuntil(b"\r\n\r\n")
            except (asyncio.IncompleteReadError, ConnectionError):
                return Response(0, {}, b"")
            status_line, *lines = head.splitlines()[:-1]
            headers = dict(line.split(b": ", 1) for line in lines)
            body = await self.reader.readexactly(int(headers[b"Content-Length"]))
        return Response(int(status_line.split()[1]), headers, body)

    async def status(self, request: bytes = b"") -> int:
        return (await self.send(request)).status


class Service:
    def __init__(self, state: State, address: tuple[str, int], stack: AsyncExitStack) -> None:
        self.state = state
        self._address = address
        self._stack = stack

    async def client(self, request: bytes = b"") -> Client:
        """Connect and send `request`. The client stops reading from the socket once it has buffered over 4 KiB."""
        reader, writer = await asyncio.open_connection(*self._address, limit=2048)
        self._stack.push_async_callback(_abort, writer)
        writer.write(request)
        return Client(reader, writer)


async def _abort(writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


@asynccontextmanager
async def service() -> AsyncIterator[Service]:
    """Run the service with a store client that never connects."""
    async with kvstore.connect("127.0.0.1:1") as store, AsyncExitStack() as stack:
        api = Api("Things", "For tests.", Tokens(SigningKeys(store)), Idempotency(store, owners.Service.ORDERS))
        api.add(Things(), tag="Things")
        app = create_api_app(store, api)
        runner = ServiceRunner(app)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield Service(app[STATE], runner.addresses[0][:2], stack)
