"""Multiplexes frames over one TCP connection, matching responses to receivers by frame id.

Responses are delivered through callbacks, with no task or future per request. Frames sent in the same loop iteration
are coalesced into one write, and are buffered here under backpressure. `session.py` and `call.py` limit their number.

A node that goes silent with responses outstanding is probed and reported to the pool, which may close the connection
early if it knows of a new leader. Otherwise it is closed after `SILENCE_TIMEOUT_S`, so that a frozen process or a
network partition does not consume a call's entire timeout.

As in `asyncpg.protocol`, the protocol object is the connection, and callers use it directly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from kvstore.client.transport.receivers import Receiver, Receivers
from kvstore.protocol import codec
from kvstore.protocol.codec import ClientFrame, Failure, ServerFrame, StatusRequest
from kvstore.protocol.errors import KvError, Refused

# Nodes normally respond within milliseconds, and two seconds allow for a long disk or interpreter stall. Giving up
# sooner would make an overloaded node repeat its work.
SILENCE_TIMEOUT_S = 2.0
# Liveness checks per `SILENCE_TIMEOUT_S`. The first one to detect silence sends a probe.
SILENT_POLLS_MAX = 8
# A connection that carries only watches is probed after this many quiet checks, or once a second.
IDLE_POLLS_MAX = 4


class _ProbeReceiver:
    """Discards probe responses, because any incoming data proves that the node is alive."""

    def on_frame(self, frame: ServerFrame) -> None: ...

    def on_lost(self) -> None: ...


_PROBE_RECEIVER = _ProbeReceiver()


class ClientProtocol(asyncio.Protocol):
    """A `Channel` over one TCP connection."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        next_id: Callable[[], int],
        on_connected: Callable[[ClientProtocol], None],
        on_disconnected: Callable[[ClientProtocol, str, str], None],
        on_silent: Callable[[], None],
        silence_timeout_s: float,
    ) -> None:
        self._loop = loop
        self._next_id = next_id
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self._on_silent = on_silent
        self._silence_timeout_s = silence_timeout_s
        self._reader = codec.FrameReader()
        self._receivers = Receivers()
        self._write_buffer: list[bytes] = []
        self._flush_scheduled = False
        self._writable = True
        self._has_responded = False
        self._received_data = False
        self._silent_polls = 0
        self._idle_polls = 0
        self._written_bytes = 0  # since the last check
        self._unsent_bytes = 0  # at the last check
        self._poll_timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._close_reason = ""
        self._close_code = ""

    def send(self, frame: ClientFrame, receiver: Receiver) -> None:
        if self._transport is None or self._close_reason:
            # The pool does not know yet that the connection has closed. Reporting an unsent frame as lost is safe.
            self._loop.call_soon(receiver.on_lost)
            return
        self._receivers.add(frame, receiver)
        self.send_one_way(frame)
        if self._poll_timer is None:
            self._received_data = False
            self._idle_polls = self._silent_polls = self._unsent_bytes = self._written_bytes = 0
            self._poll_timer = self._loop.call_later(self._silence_timeout_s / SILENT_POLLS_MAX, self._poll)

    def send_one_way(self, frame: ClientFrame) -> None:
        if self._transport is None or self._close_reason:
            return
        self._write_buffer.append(codec.encode_frame(frame))
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def forget(self, frame_id: int) -> None:
        self._receivers.forget(frame_id)

    @property
    def silent(self) -> bool:
        return self._silent_polls > 0 and not self._received_data

    def close(self, reason: str) -> None:
        self._close_reason = self._close_reason or reason
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        try:
            self._on_connected(self)
        except Exception as error:
            # Close the connection, or the pool would never reconnect.
            self.close(f"the client could not use the connection: {error}")
            raise

    def data_received(self, data: bytes) -> None:
        self._received_data = self._has_responded = True
        deliver = self._receivers.deliver
        decode = codec.decode_server_frame
        try:
            for body in self._reader.feed(data):
                frame = decode(body)
                if not deliver(frame) and frame.id == 0 and type(frame) is Failure:
                    self._close_code = frame.code
                    self.close(f"the node reported: {frame.message}")
                    return
        except Refused as error:
            self.close(f"the node does not speak this protocol: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None
        self._write_buffer.clear()
        if isinstance(error, KvError) and not self._close_reason:  # from TLS
            self._close_reason, self._close_code = error.message, error.code
        self._close_reason = self._close_reason or (str(error) if error else "the node closed the connection")
        self._on_disconnected(self, self._close_reason, self._close_code)
        self._receivers.notify_lost()

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._flush()

    def _flush(self) -> None:
        self._flush_scheduled = False
        # uvloop raises on writes to a closed transport, even before it calls `connection_lost`.
        if not self._writable or not self._write_buffer or self._transport is None or self._transport.is_closing():
            return
        data = self._write_buffer[0] if len(self._write_buffer) == 1 else b"".join(self._write_buffer)
        self._write_buffer.clear()
        self._written_bytes += len(data)
        self._transport.write(data)

    def _poll(self) -> None:
        receivers = self._receivers
        if not (receivers.calls or receivers.watches) or self._transport is None:
            self._poll_timer = None
            return
        unsent_bytes = self._transport.get_write_buffer_size()
        # A draining write buffer also proves liveness, which matters for large requests on slow links. Only bytes
        # queued at the previous check count, because the kernel accepts small new writes, such as our probe,
        # immediately.
        backlog_bytes, self._unsent_bytes = self._unsent_bytes, unsent_bytes
        written_bytes, self._written_bytes = self._written_bytes, 0
        if self._received_data or (backlog_bytes and unsent_bytes < backlog_bytes + written_bytes):
            self._silent_polls = self._idle_polls = 0
        elif not receivers.calls:
            # Silence is normal for watches, so send a probe that requires a response.
            self._idle_polls += 1
            if self._idle_polls >= IDLE_POLLS_MAX:
                self._idle_polls = 0
                self.send(StatusRequest(self._next_id()), _PROBE_RECEIVER)
        else:
            self._silent_polls += 1
            if self._silent_polls >= SILENT_POLLS_MAX:
                self.close(f"the node sent nothing for {self._silence_timeout_s} s")
                return
            if self._silent_polls == 1 and self._has_responded:  # a node accepts nothing until it has answered Hello
                self.send(StatusRequest(self._next_id()), _PROBE_RECEIVER)
        self._received_data = False
        self._poll_timer = self._loop.call_later(self._silence_timeout_s / SILENT_POLLS_MAX, self._poll)
        if self._silent_polls:
            self._on_silent()
