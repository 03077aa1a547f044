"""Limits a service's connections, and closes those of slow or dead clients.

Some file descriptors (`ulimit -n`) are reserved, so that clients cannot stop the service from reaching the store. Once
the rest are in use, a new connection evicts the oldest one that has never sent a request, or else the one that has been
idle longest. HTTP clients simply reconnect. TLS handshakes have a separate limit.

A client has `HEADERS_TIMEOUT_S` to send its first request, and `WRITE_TIMEOUT_S` to read a response that overflows the
socket buffers. `in_flight.py` applies the timeout for request bodies.

TCP keep-alive detects clients that have lost power or connectivity, after about 30 s.
"""

from __future__ import annotations

import contextlib
import resource
import socket
from typing import Any, Final, cast

import aiohttp
from aiohttp import HttpVersion11, hdrs, web
from aiohttp.web_protocol import RequestHandler

from kvstore import unstable
from services.shared.http.slow_clients import SlowClients
from services.shared.tls import aiohttp_ssl

# More than one Python process can serve. Some systems allow a billion descriptors, which slows down `fork`.
DESCRIPTORS_MAX: Final = 16_384
# macOS reports no hard limit, but may still reject values above its OPEN_MAX.
_MACOS_OPEN_MAX: Final = 10_240
# Reserve one descriptor in four for the store, the payment provider, email, logs and Python itself.
_RESERVE_DIVISOR: Final = 4
# Browsers preconnect a few seconds early. Later requests are subject to the keep-alive timeout instead.
HEADERS_TIMEOUT_S: Final = 20.0
# Our paths are normally much shorter. aiohttp's router takes 20 ms of CPU time on a path with 8,000 slashes.
# Counted after percent-decoding, as the router sees the path, so that the longest product handle fits in any script.
PATH_CHARS_MAX: Final = 1_000
_PARAMETERS_MAX: Final = 100  # even a cache hit parses its query, and thousands of parameters take milliseconds
# Enough for a large response (about 800 KiB) at 14 KiB/s.
WRITE_TIMEOUT_S: Final = 60.0
UNREAD_RESPONSES_MAX: Final = 256  # 200 MiB in total at that size

# TLS handshakes may use an extra eighth of the connection limit.
_HANDSHAKE_DIVISOR: Final = 8
_TLS_REQUIRED_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 23\r\nConnection: close\r\n\r\n"
    b"this port speaks https\n"
)

_KEEP_ALIVE_OPTIONS: Final = (
    ("TCP_KEEPIDLE", 15),  # seconds
    ("TCP_KEEPALIVE", 15),  # the macOS equivalent
    ("TCP_KEEPINTVL", 5),  # seconds
    ("TCP_KEEPCNT", 3),  # probes
    ("TCP_USER_TIMEOUT", 30_000),  # milliseconds; Linux only
)


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files, often 1,024, as far as allowed, up to `DESCRIPTORS_MAX`."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < target:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(target, _MACOS_OPEN_MAX)), hard))


def connections_max() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTORS_MAX if soft == resource.RLIM_INFINITY else min(soft, DESCRIPTORS_MAX)
    return limit - limit // _RESERVE_DIVISOR


def enable_keep_alive(sock: Any) -> None:
    """Configure a socket or asyncio transport socket to detect a dead peer in about 30 s."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = [(socket.IPPROTO_TCP, getattr(socket, name, None), value) for name, value in _KEEP_ALIVE_OPTIONS]
    for level, option, value in ((socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *options):
        if option is not None:
            with contextlib.suppress(OSError):  # closed socket or unsupported option
                sock.setsockopt(level, option, value)


def create_connector(limit: int = 100, *, reuses_connections: bool = True) -> aiohttp.TCPConnector:
    """Return an aiohttp connector with TCP keep-alive. A `limit` of 0 means unlimited connections."""

    def create_socket(address: Any) -> socket.socket:
        family, kind, protocol, _, _ = address
        sock = socket.socket(family, kind, protocol)
        enable_keep_alive(sock)
        return sock

    return aiohttp.TCPConnector(
        socket_factory=create_socket, limit=limit, ssl=aiohttp_ssl(), force_close=not reuses_connections
    )


class Connection(RequestHandler):
    __slots__ = ("_server", "_stream")

    def __init__(self, server: Server, **options: Any) -> None:
        super().__init__(server, **options)
        self._server = server

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        enable_keep_alive(transport.get_extra_info("socket"))
        self._stream = transport
        self._server.register(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.unregister(self)
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._server.unread.add(self, self.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._server.unread.discard(self)

    def abort(self) -> None:
        """Close the connection immediately. aiohttp then calls `connection_lost`."""
        self._server.unregister(self)
        self._stream.abort()


class Server(web.Server):
    """An aiohttp server with a connection limit, created by `BoundedRunner`."""

    connections_max: int
    unread: SlowClients  # connections whose client is not reading the response
    _awaiting_request: SlowClients  # connections that have not sent a request yet
    _idle: dict[Connection, None]  # connections between requests, longest idle first
    _open: set[Connection]
    _tls_protocol_factory: unstable.TlsProtocolFactory | None = None

    def __call__(self) -> RequestHandler:
        return cast(
            RequestHandler, self.connection() if self._tls_protocol_factory is None else self._tls_protocol_factory()
        )

    def connection(self) -> Connection:
        return Connection(self, loop=self._loop, **self._kwargs)

    def enable_tls(self, certificate: str, key: str, *, accepts_plain: bool) -> unstable.TlsProtocolFactory:
        """Use TLS for new connections. Raises `kvstore.StartupError` if the certificate or key cannot be loaded."""
        self._tls_protocol_factory = unstable.accept_tls(
            self.connection,
            certificate=certificate,
            key=key,
            plain_response=None if accepts_plain else _TLS_REQUIRED_RESPONSE,
            handshakes_max=max(1, self.connections_max // _HANDSHAKE_DIVISOR),
        )
        return self._tls_protocol_factory

    def register(self, connection: Connection) -> None:
        """Track a new connection. At the limit, evict another, or abort this one if all others are busy."""
        if len(self._open) >= self.connections_max and not self._evict_one():
            connection.abort()
            return
        self._open.add(connection)
        self._awaiting_request.add(connection, connection.abort)

    @property
    def is_busy(self) -> bool:
        """Whether any request is being handled."""
        return len(self._open) > len(self._idle) + len(self._awaiting_request)

    def _evict_one(self) -> bool:
        if self._awaiting_request.evict_oldest():
            return True
        for connection in self._idle:
            connection.abort()
            return True
        return False

    def unregister(self, connection: Connection) -> None:
        self._open.discard(connection)
        self._idle.pop(connection, None)
        self._awaiting_request.discard(connection)
        self.unread.discard(connection)

    def set_limit(self, limit: int) -> None:
        """Set the connection limit. Call once, before accepting connections."""
        self.connections_max, self._open, self._idle = limit, set(), {}
        self._awaiting_request, self.unread = (
            SlowClients(limit, HEADERS_TIMEOUT_S),
            SlowClients(UNREAD_RESPONSES_MAX, WRITE_TIMEOUT_S),
        )
        handle = self.request_handler

        async def tracking_handler(request: web.BaseRequest) -> web.StreamResponse:
            connection = cast(Connection, request.protocol)
            self._awaiting_request.discard(connection)
            self._idle.pop(connection, None)
            try:
                rejection = self.check_request(request)
                return await handle(request) if rejection is None else rejection
            finally:
                if connection in self._open:
                    self._idle[connection] = None

        self.request_handler = tracking_handler

    def check_request(self, request: web.BaseRequest) -> web.StreamResponse | None:
        """Return an error response if the request must not reach the application, otherwise None."""
        reason = rejection_reason(request)
        if not reason:
            return None
        response = web.Response(status=400, text=reason)
        response.force_close()  # a proxy may disagree about where this request ends
        return response


def rejection_reason(request: web.BaseRequest) -> str:
    if len(request.raw_path) > PATH_CHARS_MAX and len(request.rel_url.path_safe) > PATH_CHARS_MAX:
        return f"The path must be at most {PATH_CHARS_MAX} characters"
    if request.raw_path.count("&") >= _PARAMETERS_MAX:
        return f"The query may have at most {_PARAMETERS_MAX} parameters"
    headers = request.headers
    coding = headers.get(hdrs.TRANSFER_ENCODING)
    # Prevent request smuggling.
    if coding is not None and (coding.lower() != "chunked" or request.version < HttpVersion11):
        return "Transfer-Encoding must be chunked, and requires HTTP/1.1"
    if hdrs.EXPECT in headers and headers[hdrs.EXPECT].lower() != "100-continue":
        return "Expect must be 100-continue"
    return ""


class BoundedRunner(web.AppRunner):
    """An application runner with a connection limit."""

    server_class: type[Server] = Server

    async def _make_server(self) -> web.Server:
        server = await super()._make_server()
        server.__class__ = self.server_class  # aiohttp has no other way to choose the protocol
        cast(Server, server).set_limit(connections_max())
        return server

    @property
    def bounded_server(self) -> Server:
        """The server, available after `setup`."""
        return cast(Server, self.server)
