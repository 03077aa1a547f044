"""Limits the number of connections to a service, and closes connections of clients that are slow or gone.

The system limits how many files and sockets a process may have open (`ulimit -n`). If clients used them all, the
service could not open a connection to the store. So it keeps a part for itself. When clients have used up the rest, a
new connection replaces the oldest one that has never sent a request. If there is none, it replaces the one that has
been idle for the longest time. HTTP clients simply open another one when they need it.

A client has `HEADERS_S` to send its first request, and `UNREAD_S` to read a response that does not fit into the
system's buffers. `in_flight.py` limits the time for a body.

With a certificate, connections use TLS. While a connection is in its handshake, it does not count here, but the number
of handshakes has a limit of its own.

A client that lost its power or its network never closes its connection. So the system probes idle connections (TCP
keep-alive), and closes them after about 30 s without a response.
"""

from __future__ import annotations

import contextlib
import resource
import socket
from collections.abc import Callable
from typing import Any, Final, cast

import aiohttp
from aiohttp import HttpVersion11, hdrs, web
from aiohttp.web_protocol import RequestHandler

from kvstore import unstable
from services.shared.authorities import aiohttp_ssl
from services.shared.http.slow_clients import SlowClients

# More clients than one Python process can serve. Some systems allow a billion descriptors, which would slow down every
# `fork`.
DESCRIPTORS_MAX: Final = 16_384
# macOS says that there is no hard limit, and may still refuse more than this (its OPEN_MAX).
_MACOS_DESCRIPTORS: Final = 10_240
# The service keeps one descriptor in four: for the store, the payment provider, emails, logs, and Python's own files.
_OWN_SHARE: Final = 4
# Browsers open a connection in advance, and use it within seconds. Later requests have the time of an idle connection.
HEADERS_S: Final = 20.0
# Ours have 200 at most. aiohttp's router needs 20 ms of CPU time for a path with 8,000 slashes.
PATH_CHARS_MAX: Final = 1_000
_PARAMETERS_MAX: Final = 100  # even a cache hit parses its query, and thousands of parameters take milliseconds
# The largest responses have some 800 KiB. A client that needs longer reads less than 14 KiB a second.
UNREAD_S: Final = 60.0
UNREAD_MAX: Final = 256  # together they hold 200 MiB at most

# This part of the limit on connections comes on top of it, for TLS handshakes.
_HANDSHAKES_SHARE: Final = 8
_NEEDS_TLS: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 23\r\nConnection: close\r\n\r\n"
    b"this port speaks https\n"
)

_KEEP_ALIVE: Final = (
    ("TCP_KEEPIDLE", 15),  # seconds
    ("TCP_KEEPALIVE", 15),  # the same on macOS
    ("TCP_KEEPINTVL", 5),  # seconds
    ("TCP_KEEPCNT", 3),  # probes
    ("TCP_USER_TIMEOUT", 30_000),  # milliseconds; only Linux has it
)


def raise_descriptor_limit() -> None:
    """Let this process open as many files as the system allows, up to `DESCRIPTORS_MAX`. Many systems start a process
    with a limit of 1,024, which it may raise."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, _MACOS_DESCRIPTORS)), hard))


def connections_max() -> int:
    """Return how many connections from clients a service may have at a time."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTORS_MAX if soft == resource.RLIM_INFINITY else min(soft, DESCRIPTORS_MAX)
    return limit - limit // _OWN_SHARE


def keep_alive(sock: Any) -> None:
    """Close the connection about 30 s after the other end is gone. `sock` is a socket, or the socket object of an
    asyncio transport."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = [(socket.IPPROTO_TCP, getattr(socket, name, None), value) for name, value in _KEEP_ALIVE]
    for level, option, value in ((socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *options):
        if option is not None:
            with contextlib.suppress(OSError):  # the socket is closed, or this system refuses the option
                sock.setsockopt(level, option, value)


def outgoing(limit: int = 100) -> aiohttp.TCPConnector:
    """Return a connector for an aiohttp session. It notices when the server is gone. The default limit is that of
    aiohttp, and 0 means no limit."""

    def opened(address: Any) -> socket.socket:
        family, kind, protocol, _, _ = address
        sock = socket.socket(family, kind, protocol)
        keep_alive(sock)
        return sock

    return aiohttp.TCPConnector(socket_factory=opened, limit=limit, ssl=aiohttp_ssl())


class Connection(RequestHandler):
    """One HTTP connection, which tells its `Server` when it opens and closes."""

    __slots__ = ("_server", "_stream")

    def __init__(self, server: Server, **options: Any) -> None:
        super().__init__(server, **options)
        self._server = server

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        keep_alive(transport.get_extra_info("socket"))
        self._stream = transport
        self._server.opened(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.closed(self)
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._server.unread.begin(self, self.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._server.unread.end(self)

    def abort(self) -> None:
        """Close the connection at once. aiohttp then calls `connection_lost`."""
        self._server.closed(self)
        self._stream.abort()


class Server(web.Server):
    """An aiohttp server with a limit on its connections. `BoundedRunner` makes it."""

    connections_max: int
    unread: SlowClients  # connections with a response that the client does not read
    _silent: SlowClients  # connections that have not sent a request yet
    _idle: dict[Connection, None]  # connections between two requests, the longest idle first
    _open: set[Connection]
    _accept: Callable[[], Any] | None = None  # makes connections with TLS

    def __call__(self) -> RequestHandler:
        return cast(RequestHandler, self.connection() if self._accept is None else self._accept())

    def connection(self) -> Connection:
        """Return the protocol of a new connection."""
        return Connection(self, loop=self._loop, **self._kwargs)

    def encrypt(self, certificate: str, key: str, *, accepts_plain: bool) -> None:
        """Use TLS for all further connections. With `accepts_plain`, connections without it are accepted as well.

        Raises `kvstore.StartupError` if one of the files cannot be used.
        """
        self._accept = unstable.accept_tls(
            self.connection,
            certificate=certificate,
            key=key,
            plain_response=None if accepts_plain else _NEEDS_TLS,
            handshakes_max=max(1, self.connections_max // _HANDSHAKES_SHARE),
        )

    def opened(self, connection: Connection) -> None:
        """Add a new connection. If there are too many, close another one. If all others have a request, close the new
        one."""
        if len(self._open) >= self.connections_max and not self._make_room():
            connection.abort()
            return
        self._open.add(connection)
        self._silent.begin(connection, connection.abort)

    def _make_room(self) -> bool:
        if self._silent.give_up_longest():
            return True
        for longest in self._idle:
            longest.abort()
            return True
        return False

    def closed(self, connection: Connection) -> None:
        """Remove a connection. May be called twice for the same one."""
        self._open.discard(connection)
        self._idle.pop(connection, None)
        self._silent.end(connection)
        self.unread.end(connection)

    def bound(self, most: int) -> None:
        """Set the limit to `most` connections. Call it once, before the first connection."""
        self.connections_max, self._open, self._idle = most, set(), {}
        self._silent, self.unread = SlowClients(most, HEADERS_S), SlowClients(UNREAD_MAX, UNREAD_S)
        handle = self.request_handler

        async def tracked(request: web.BaseRequest) -> web.StreamResponse:
            connection = cast(Connection, request.protocol)
            self._silent.end(connection)
            self._idle.pop(connection, None)
            try:
                refusal = self.refuse(request)
                return await handle(request) if refusal is None else refusal
            finally:
                if connection in self._open:
                    self._idle[connection] = None

        self.request_handler = tracked

    def refuse(self, request: web.BaseRequest) -> web.StreamResponse | None:
        """Return a response if the application must not see this request, otherwise None."""
        why = why_refused(request)
        if not why:
            return None
        response = web.Response(status=400, text=why)
        response.force_close()  # a proxy may disagree about where this request ends
        return response


def why_refused(request: web.BaseRequest) -> str:
    """Return why the application must not see this request, or an empty text."""
    if len(request.raw_path) > PATH_CHARS_MAX and len(request.rel_url.raw_path) > PATH_CHARS_MAX:
        return f"A path has at most {PATH_CHARS_MAX} characters"
    if request.raw_path.count("&") >= _PARAMETERS_MAX:
        return f"A query has at most {_PARAMETERS_MAX} parameters"
    headers = request.headers
    coding = headers.get(hdrs.TRANSFER_ENCODING)
    # Otherwise, an attacker could hide a second request in the body (request smuggling).
    if coding is not None and (coding.lower() != "chunked" or request.version < HttpVersion11):
        return "The only Transfer-Encoding is chunked, and it needs HTTP/1.1"
    if hdrs.EXPECT in headers and headers[hdrs.EXPECT].lower() != "100-continue":
        return "Expect can only be 100-continue"
    return ""


class BoundedRunner(web.AppRunner):
    """Runs an application with a limit on its connections."""

    server_class: type[Server] = Server

    async def _make_server(self) -> web.Server:
        server = await super()._make_server()
        server.__class__ = self.server_class  # aiohttp has no other way to choose the protocol
        cast(Server, server).bound(connections_max())
        return server

    @property
    def bounded_server(self) -> Server:
        """The server, after `setup`."""
        return cast(Server, self.server)
