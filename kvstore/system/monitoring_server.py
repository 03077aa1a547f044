"""An HTTP server for health checks and metrics, with limits on its clients.

Idle and slow connections time out. At the connection limit, a new connection evicts the least recently used one.
Otherwise a scraper that leaks connections could block an orchestrator's health checks and get a healthy process killed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from kvstore.system.env import Timer

# Long enough for scrapers that poll once a minute. Others reconnect.
KEEP_ALIVE_TIMEOUT_S = 75.0
# The timeout for the first request's headers, which usually arrive in one packet. `KEEP_ALIVE_TIMEOUT_S` covers later
# requests.
HEADERS_TIMEOUT_S = 10.0
# How long a client may leave responses unread. Even `/metrics` fits in the socket buffers, so this only affects clients
# that send many requests without reading.
WRITE_TIMEOUT_S = 30.0
_SHUTDOWN_TIMEOUT_S = 1.0


class MonitoringServer:
    """Owns the connections of one listening socket. Pass `accept` as that socket's protocol factory."""

    def __init__(
        self,
        respond: Callable[[web.BaseRequest], web.Response],
        connection_limit: Callable[[], int],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._respond = respond
        self._connection_limit = connection_limit
        self.call_later = call_later
        self._server = web.Server(self._handle)
        self._connections: dict[_Connection, None] = {}  # least recently used first

    def accept(self) -> asyncio.Protocol:
        return _Connection(self, self._server)

    async def stop(self) -> None:
        """Close all connections. Close the listening socket first."""
        self._server.pre_shutdown()  # otherwise `shutdown` waits for idle connections
        await self._server.shutdown(_SHUTDOWN_TIMEOUT_S)
        for connection in tuple(self._connections):  # any that remain are not reading their responses
            connection.abort()

    def register(self, connection: _Connection) -> None:
        if len(self._connections) >= self._connection_limit():
            next(iter(self._connections)).abort()
        self._connections[connection] = None

    def unregister(self, connection: _Connection) -> None:
        self._connections.pop(connection, None)

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        connection = cast(_Connection, request.protocol)
        if connection in self._connections:
            del self._connections[connection]
            self._connections[connection] = None
            connection.headers_received()
        return self._respond(request)


class _Connection(web.RequestHandler):
    """An aiohttp connection handler with timeouts."""

    __slots__ = ("_deadline", "_owner", "_stream")

    def __init__(self, owner: MonitoringServer, server: web.Server) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, keepalive_timeout=KEEP_ALIVE_TIMEOUT_S, auto_decompress=False)
        self._owner = owner
        self._deadline: Timer | None = None
        self._stream: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._stream = cast(asyncio.Transport, transport)
        self._owner.register(self)
        self._set_timeout(HEADERS_TIMEOUT_S)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._stream = None
        self._set_timeout(None)
        self._owner.unregister(self)
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._set_timeout(WRITE_TIMEOUT_S)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._set_timeout(None)

    def log_exception(self, *args: Any, **options: Any) -> None:
        """Log an error unless a malformed request caused it, because any client could then fill the log."""
        if not isinstance(options.get("exc_info"), HttpProcessingError | web.RequestPayloadError):
            super().log_exception(*args, **options)

    def headers_received(self) -> None:
        if not self.writing_paused:
            self._set_timeout(None)

    def abort(self) -> None:
        self._owner.unregister(self)
        if self._stream is not None:
            self._stream.abort()

    def _set_timeout(self, seconds: float | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = None if seconds is None else self._owner.call_later(seconds, self.abort)
