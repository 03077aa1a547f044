"""A minimal HTTP/1.1 client. The load shares CPU cores with the shop, and aiohttp would cost several times as much."""

from __future__ import annotations

import asyncio
import gzip
import re
import ssl
from collections import Counter
from ipaddress import IPv4Address
from typing import cast

from msgspec import Struct

from bench.common.results import BenchError

_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_LOCATION = re.compile(rb"\r\nlocation: *([^\r]+)", re.IGNORECASE)
_RETRY_AFTER = re.compile(rb"\r\nretry-after: *(\d+)", re.IGNORECASE)
_QUEUE_HEADER = re.compile(rb"\r\nshop-queue:", re.IGNORECASE)
_PROBLEM_CODE = re.compile(rb'"code": *"(\w+)"')
# Backoff after a 503, totalling about half a minute.
_RETRY_DELAYS_S = tuple(0.05 * 1.5**attempt for attempt in range(14))


def client_address(number: int) -> str:
    """Return a distinct loopback address for each client, because the shop applies rate limits per address."""
    return str(IPv4Address("127.1.0.1") + number % 2**22)


class Response(Struct, frozen=True, gc=False):
    """A response whose headers are parsed only on demand."""

    status: int
    head: bytes = b""
    body: bytes = b""

    @property
    def is_compressed(self) -> bool:
        return b"\r\ncontent-encoding: gzip" in self.head.lower()

    @property
    def content(self) -> bytes:
        """The decompressed body."""
        return gzip.decompress(self.body) if self.is_compressed else self.body

    @property
    def location(self) -> str:
        return match[1].decode() if (match := _LOCATION.search(self.head)) else ""

    @property
    def retry_after_s(self) -> int | None:
        return int(match[1]) if (match := _RETRY_AFTER.search(self.head)) else None

    @property
    def is_waiting_page(self) -> bool:
        return _QUEUE_HEADER.search(self.head) is not None


class ConnectionPool:
    """Up to `count` connections to a local port, each from its own address. Requests wait for a free connection."""

    def __init__(self, port: int, count: int) -> None:
        self.retries = Counter[str]()  # by problem code
        self._port = port
        self._connections = [Connection(port, client_address(number)) for number in range(count)]
        self._idle_connections: asyncio.Queue[Connection] = asyncio.Queue()
        for connection in self._connections:
            self._idle_connections.put_nowait(connection)

    async def open(self) -> None:
        """Open all connections now instead of on first use. Raises BenchError."""
        try:
            for connection in self._connections:
                await connection.open()
        except OSError as error:
            raise BenchError(f"cannot open {len(self._connections):,} connections: {error}") from None

    async def send(
        self, line: bytes, headers: bytes, body: bytes = b"", media_type: bytes = b"application/json"
    ) -> bytes:
        """Send a request such as `GET /path`, and return the response body. Each header must end with CRLF.

        A 503 is retried with backoff. Raises BenchError if the final status is 300 or above, or the connection fails.
        """
        request = b"%b HTTP/1.1\r\nHost: 127.0.0.1:%d\r\n%b" % (line, self._port, headers)
        if body:
            request += b"Content-Type: %b\r\nContent-Length: %d\r\n" % (media_type, len(body))
        for delay_s in _RETRY_DELAYS_S:
            connection = await self._idle_connections.get()
            try:
                response = await connection.send(b"%b\r\n%b" % (request, body))
            except OSError as error:
                raise BenchError(f"{line.decode()}: {error}") from None
            self._idle_connections.put_nowait(connection)
            if response.status < 300:
                return response.body
            if response.status != 503:
                break
            code = _PROBLEM_CODE.search(response.body)
            self.retries[code[1].decode() if code else "503"] += 1
            await asyncio.sleep(delay_s)
        raise BenchError(f"{line.decode()} returned status {response.status}: {response.body[:400]!r}")

    def close(self) -> None:
        for connection in self._connections:
            connection.close()


class Connection(asyncio.Protocol):
    """An unpipelined connection from the address `source` to a local port, which is opened whenever it is needed.

    Responses must be chunked or have a Content-Length.
    """

    def __init__(self, port: int, source: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> None:
        self.port = port
        self.source = source
        self.tls = tls
        self.transport: asyncio.Transport | None = None
        self._received = b""
        self._response: asyncio.Future[Response] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the last request, if any, has received its complete response."""
        return self._response is None

    async def open(self) -> None:
        self._received = b""  # the previous connection may have closed mid-response
        await asyncio.get_running_loop().create_connection(
            lambda: self, "127.0.0.1", self.port, local_addr=(self.source, 0), ssl=self.tls
        )

    async def send(self, request: bytes) -> Response:
        """Send a request once. Raises OSError."""
        if self.transport is None:
            await self.open()
        if self.transport is None:
            raise ConnectionError("the server closed the connection")
        self._response = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        return await self._response

    def close(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        if not separator or self._response is None or self._response.done():
            return
        length = _CONTENT_LENGTH.search(head)
        if length is None and b"transfer-encoding: chunked" in head.lower():  # sent by proxies that compress
            if (content := _decode_chunked(body)) is not None:
                self._received = b""
                self._response.set_result(Response(int(head[9:12]), head, content))
                self._response = None
        elif length is None:
            self._response.set_exception(ConnectionError(f"a response has no Content-Length: {head[:400]!r}"))
        elif len(body) >= int(length[1]):
            self._received = b""
            self._response.set_result(Response(int(head[9:12]), head, body))
            self._response = None

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        if self._response is not None and not self._response.done():
            self._response.set_exception(ConnectionError("the server closed the connection"))


def _decode_chunked(body: bytes) -> bytes | None:
    """Return the content of a chunked body, or None if it is incomplete."""
    content = b""
    while True:
        line, separator, body = body.partition(b"\r\n")
        if not separator or len(body) < (size := int(line, 16)) + 2:
            return None
        if not size:
            return content
        content = content + body[:size]
        body = body[size + 2 :]
