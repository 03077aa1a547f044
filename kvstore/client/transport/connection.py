"""The interface between the client and a node, and its TCP implementation.

A `Connector` opens channels, and a `Channel` exchanges frames with one node. Embedded stores and the simulated network
provide their own connectors, so higher layers never deal with sockets. Every implementation must guarantee that:

- Each `connect` results in exactly one `on_failed`, or one `on_open` followed by exactly one `on_closed`. This applies
  even to unexpected errors, because the address is not retried until then.
- Each sent frame results in exactly one `on_frame` or `on_lost`, unless `forget` is called first. Only a `Watch`
  receives multiple frames.
- `on_closed` precedes `on_lost` for unanswered frames, so a receiver that retries never gets the closed channel.
- A receiver is never called before `send` returns, so the sender can finish its bookkeeping first.

`frames.py` implements framing over TCP, and `tls.py` adds encryption.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

from kvstore.client.transport.frames import SILENCE_TIMEOUT_S, ClientProtocol
from kvstore.client.transport.receivers import Receiver
from kvstore.client.transport.tls import ClientTls
from kvstore.protocol.addresses import split_address
from kvstore.protocol.codec import ClientFrame
from kvstore.protocol.errors import KvError
from kvstore.system.dialling import Dialler

# Connecting takes a few round trips, and a dead address should not delay calls much longer. DNS resolution is excluded,
# and is bounded only by each call's own timeout.
CONNECT_TIMEOUT_S = 1.0
# Only a safeguard, because the loop reports an aborted connection in its next iteration.
CLOSE_TIMEOUT_S = 1.0


class Channel(Protocol):
    """An open connection to one node. The sender assigns frame ids, which must be unique among pending frames."""

    def send(self, frame: ClientFrame, receiver: Receiver) -> None:
        """Send a frame. `receiver` gets the response, or is notified if the channel closes first."""

    def send_one_way(self, frame: ClientFrame) -> None:
        """Send a frame that expects no response."""

    def forget(self, frame_id: int) -> None:
        """Discard any future response to this frame."""

    @property
    def silent(self) -> bool:
        """True if responses are outstanding and the node has sent nothing recently."""

    def close(self, reason: str) -> None:
        """Close the channel immediately. Pending frames are reported as lost."""


class ConnectionEvents(Protocol):
    def on_open(self, channel: Channel) -> None: ...

    def on_failed(self, reason: str, code: str = "") -> None:
        """Handle a failure to connect. `code` is set only for TLS errors."""

    def on_silent(self) -> None:
        """Handle a node that is silent with responses outstanding. Called repeatedly while that lasts."""

    def on_closed(self, reason: str, code: str) -> None:
        """Handle a closed connection. `code` is the error code, if any."""


class Connector(Protocol):
    def connect(self, address: str, events: ConnectionEvents) -> None:
        """Start opening a channel. The connector enforces its own timeout."""

    async def close(self) -> None:
        """Cancel pending connections without emitting events, and wait briefly for channels to close."""


class TcpConnector:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        next_id: Callable[[], int],
        tls: ClientTls | None = None,
        *,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        silence_timeout_s: float = SILENCE_TIMEOUT_S,
    ) -> None:
        self._loop = loop
        self._next_id = next_id
        self._tls = tls
        self._connect_timeout_s = connect_timeout_s
        self._silence_timeout_s = silence_timeout_s
        self._dialler = Dialler(loop)
        self._closing = False
        self._connect_tasks: set[asyncio.Task[None]] = set()
        self._open: set[ClientProtocol] = set()
        self._all_closed: asyncio.Future[None] | None = None

    def connect(self, address: str, events: ConnectionEvents) -> None:
        has_opened = False

        def on_connected(protocol: ClientProtocol) -> None:
            nonlocal has_opened
            has_opened = True
            self._open.add(protocol)
            events.on_open(protocol)

        def on_disconnected(protocol: ClientProtocol, reason: str, code: str) -> None:
            self._open.discard(protocol)
            events.on_closed(reason, code)
            if not self._open and self._all_closed is not None and not self._all_closed.done():
                self._all_closed.set_result(None)

        def on_task_done(task: asyncio.Task[None]) -> None:
            self._connect_tasks.discard(task)
            # The task may be cancelled externally, for example by a program that cancels all tasks.
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            # Once the connection has opened, `on_disconnected` reports any failure.
            if error is not None and not has_opened and not self._closing:
                if isinstance(error, KvError):
                    events.on_failed(error.message, error.code)
                else:
                    events.on_failed(self._describe_failure(address, error))

        def create_protocol() -> ClientProtocol:
            return ClientProtocol(
                self._loop, self._next_id, on_connected, on_disconnected, events.on_silent, self._silence_timeout_s
            )

        # All callers share the connection, so it must not inherit the context of the one that needed it first.
        task = self._loop.create_task(self._connect(address, create_protocol), context=Context())
        self._connect_tasks.add(task)
        task.add_done_callback(on_task_done)

    async def _connect(self, address: str, protocol_factory: Callable[[], ClientProtocol]) -> None:
        host, port = split_address(address)
        if self._tls is None:
            await self._dialler.connect(protocol_factory, host, port, self._connect_timeout_s)
        else:
            await self._tls.connect(self._dialler, protocol_factory, host, port, self._connect_timeout_s)

    def _describe_failure(self, address: str, error: BaseException) -> str:
        if isinstance(error, TimeoutError):
            return f"{address} did not accept a connection within {self._connect_timeout_s} s"
        if isinstance(error, ConnectionRefusedError):
            return f"nothing is listening at {address}"
        reason = str(error) or type(error).__name__
        if isinstance(error, OSError) and error.strerror:
            # asyncio's message repeats the address but omits the cause.
            is_generic = error.strerror.startswith("Connect call failed")
            reason = os.strerror(error.errno or 0) if is_generic else error.strerror
        return f"cannot connect to {address}: {reason}"

    async def close(self) -> None:
        self._closing = True
        for task in tuple(self._connect_tasks):
            task.cancel()
        if self._connect_tasks:
            await asyncio.wait(tuple(self._connect_tasks))
        if not self._open:
            return
        self._all_closed = self._loop.create_future()
        for protocol in tuple(self._open):
            protocol.close("closed by this client")
        await asyncio.wait((self._all_closed,), timeout=CLOSE_TIMEOUT_S)
