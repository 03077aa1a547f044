"""The interface between the client and a node, and its implementation over TCP.

A `Connector` opens channels. A `Channel` carries frames to one node, and the responses back. An embedded store and the
simulated network have a `Connector` of their own, so the layers above know nothing of sockets. The order of events is
fixed:

- Each `connect` ends with exactly one `on_failed`, or with one `on_open` that is followed by exactly one `on_closed`.
  This also holds if something unforeseen fails: the address is not tried again before the end is reported.
- Each frame that was sent ends with exactly one call of its receiver, `on_frame` or `on_lost`, unless it was forgotten
  first. Only a `Watch` gets many frames.
- `on_closed` comes before the `on_lost` of the frames that still had no response. So a receiver that wants to send
  again does not get the closed channel.
- A receiver is never called before `send` returns. So a response cannot come before the sender has made its notes.

`frames.py` handles the bytes of a TCP connection, and `tls.py` encrypts them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Protocol

from kvstore.client.transport.frames import SILENCE_S, ClientProtocol
from kvstore.client.transport.receivers import Receiver
from kvstore.client.transport.tls import ClientTls
from kvstore.protocol.addresses import split_address
from kvstore.protocol.codec import ClientFrame
from kvstore.protocol.errors import KvError
from kvstore.system.dialling import Dialler

# On a network fit for a cluster, connecting takes a few round trips. A dead address must not delay calls for longer.
# The look-up of a name has no limit here: only a call's own timeout ends that wait.
CONNECT_TIMEOUT_S = 1.0
# The loop reports the end of an aborted connection in its next iteration. A longer wait would be a fault of the loop.
CLOSE_TIMEOUT_S = 1.0


class Channel(Protocol):
    """An open connection to one node. The sender chooses the frame ids. No two frames that wait for a response have the
    same id."""

    def send(self, frame: ClientFrame, receiver: Receiver) -> None:
        """Send a frame. Its response, or the end of the channel, goes to `receiver`."""

    def tell(self, frame: ClientFrame) -> None:
        """Send a frame that has no response."""

    def forget(self, frame_id: int) -> None:
        """Drop the response to this frame when it comes."""

    @property
    def silent(self) -> bool:
        """True if the node owes responses and has sent nothing for a while."""

    def close(self, reason: str) -> None:
        """Close the channel at once. Frames that wait for a response are lost."""


class ConnectionEvents(Protocol):
    def on_open(self, channel: Channel) -> None: ...

    def on_failed(self, reason: str, code: str = "") -> None:
        """`code` is the code of an error of TLS, or empty."""

    def on_silent(self) -> None:
        """The node owes responses and has sent nothing for a while. This is repeated as long as it lasts."""

    def on_closed(self, reason: str, code: str) -> None:
        """`code` is the reason that the node gave, or empty."""


class Connector(Protocol):
    def connect(self, address: str, events: ConnectionEvents) -> None:
        """Begin to open a channel. The connector limits how long that may take."""

    async def close(self) -> None:
        """Stop opening channels, without further events, and wait a limited time for those that are closing."""


class TcpConnector:
    """Opens channels over TCP on a running loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        next_id: Callable[[], int],
        tls: ClientTls | None = None,
        *,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        silence_s: float = SILENCE_S,
    ) -> None:
        self._loop = loop
        self._next_id = next_id
        self._tls = tls
        self._connect_timeout_s = connect_timeout_s
        self._silence_s = silence_s
        self._dialler = Dialler(loop)
        self._closing = False
        self._opening: set[asyncio.Task[None]] = set()
        self._open: set[ClientProtocol] = set()
        self._all_closed: asyncio.Future[None] | None = None

    def connect(self, address: str, events: ConnectionEvents) -> None:
        opened = False

        def made(protocol: ClientProtocol) -> None:
            nonlocal opened
            opened = True
            self._open.add(protocol)
            events.on_open(protocol)

        def lost(protocol: ClientProtocol, reason: str, code: str) -> None:
            self._open.discard(protocol)
            events.on_closed(reason, code)
            if not self._open and self._all_closed is not None and not self._all_closed.done():
                self._all_closed.set_result(None)

        def ended(task: asyncio.Task[None]) -> None:
            self._opening.discard(task)
            # Other code may also cancel it, such as a program that ends all tasks.
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            # If the connection had opened before the task failed, `lost` reports its end.
            if error is not None and not opened and not self._closing:
                if isinstance(error, KvError):
                    events.on_failed(error.message, error.code)
                else:
                    events.on_failed(self._why_failed(address, error))

        def protocol() -> ClientProtocol:
            return ClientProtocol(self._loop, self._next_id, made, lost, events.on_silent, self._silence_s)

        # There is a task for each connection, but not for each request.
        task = self._loop.create_task(self._connect(address, protocol))
        self._opening.add(task)
        task.add_done_callback(ended)

    async def _connect(self, address: str, protocol: Callable[[], ClientProtocol]) -> None:
        host, port = split_address(address)
        if self._tls is None:
            await self._dialler.connect(protocol, host, port, self._connect_timeout_s)
        else:
            await self._tls.connect(self._dialler, protocol, host, port, self._connect_timeout_s)

    def _why_failed(self, address: str, error: BaseException) -> str:
        if isinstance(error, TimeoutError):
            return f"{address} did not accept a connection within {self._connect_timeout_s} s"
        if isinstance(error, ConnectionRefusedError):
            return f"nothing listens at {address}"
        reason = str(error) or type(error).__name__
        if isinstance(error, OSError) and error.strerror:
            # asyncio's own text names the address, and not the reason.
            is_without_reason = error.strerror.startswith("Connect call failed")
            reason = os.strerror(error.errno or 0) if is_without_reason else error.strerror
        return f"cannot connect to {address}: {reason}"

    async def close(self) -> None:
        self._closing = True
        for task in tuple(self._opening):
            task.cancel()
        if self._opening:
            await asyncio.wait(tuple(self._opening))
        if not self._open:
            return
        self._all_closed = self._loop.create_future()
        for protocol in tuple(self._open):
            protocol.close("closed by this client")
        await asyncio.wait((self._all_closed,), timeout=CLOSE_TIMEOUT_S)
