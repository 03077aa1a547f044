"""Frames over one TCP connection. Each response goes to the receiver of the frame with the same id.

A response is a callback: a request needs no task and no future here. All frames that are sent in one iteration of the
loop leave in one write. If the transport is full, they wait here. `session.py` and `call.py` limit their number.

If a node owes responses and sends nothing, it gets a probe, and the pool is told. (The pool may know of a new leader,
and close this connection.) After `SILENCE_S` without a byte the connection is closed. So a stopped process or a cut
cable does not cost a call its whole timeout.

The design follows `asyncpg.protocol`: the protocol object is the connection, and callers use it without a task in
between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from kvstore.client.transport.receivers import Receiver, Receivers
from kvstore.protocol import codec
from kvstore.protocol.codec import ClientFrame, Failure, ServerFrame, StatusRequest
from kvstore.protocol.errors import KvError, Refused

# A node that owes responses may send nothing for this long. A node responds within milliseconds; two seconds cover
# a long pause of its disk or its interpreter. If clients gave up earlier, an overloaded node would do its work twice.
SILENCE_S = 2.0
# The connection is checked this often within that time. The first check that finds it silent sends a probe.
SILENT_POLLS_MAX = 8
# If only watches are open, the node owes nothing. Then it gets a probe after this many silent checks: once a second.
IDLE_POLLS_MAX = 4


class _SignOfLife:
    """The receiver of the probe. It ignores the response: any frame at all shows that the node is alive."""

    def on_frame(self, frame: ServerFrame) -> None: ...

    def on_lost(self) -> None: ...


_SIGN_OF_LIFE = _SignOfLife()


class ClientProtocol(asyncio.Protocol):
    """One open TCP connection; a `connection.Channel`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        next_id: Callable[[], int],
        made: Callable[[ClientProtocol], None],
        lost: Callable[[ClientProtocol, str, str], None],
        silent: Callable[[], None],
        silence_s: float,
    ) -> None:
        self._loop = loop
        self._next_id = next_id
        self._made = made
        self._lost = lost
        self._silent = silent
        self._silence_s = silence_s
        self._reader = codec.FrameReader()
        self._receivers = Receivers()
        self._out: list[bytes] = []
        self._flush_scheduled = False
        self._writable = True
        self._heard = False
        self._silent_polls = 0
        self._idle_polls = 0
        self._written_bytes = 0  # since the last check
        self._unsent_bytes = 0  # at the last check
        self._watch: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._reason = ""
        self._code = ""

    # --- the channel --------------------------------------------------------------------------------------------------

    def send(self, frame: ClientFrame, receiver: Receiver) -> None:
        if self._transport is None or self._reason:
            # The connection has ended, and the pool does not know yet. Nothing was sent, but "lost" is never wrong.
            self._loop.call_soon(receiver.on_lost)
            return
        self._receivers.add(frame, receiver)
        self.tell(frame)
        if self._watch is None:
            self._heard = False
            self._idle_polls = self._silent_polls = self._unsent_bytes = self._written_bytes = 0
            self._watch = self._loop.call_later(self._silence_s / SILENT_POLLS_MAX, self._poll)

    def tell(self, frame: ClientFrame) -> None:
        if self._transport is None or self._reason:
            return
        self._out.append(codec.encode_frame(frame))
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def forget(self, frame_id: int) -> None:
        self._receivers.forget(frame_id)

    @property
    def silent(self) -> bool:
        return self._silent_polls > 0

    def close(self, reason: str) -> None:
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()

    # --- asyncio ------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        try:
            self._made(self)
        except Exception as error:
            self.close(
                f"the client could not use the connection: {error}"
            )  # otherwise the pool would never connect again
            raise

    def data_received(self, data: bytes) -> None:
        self._heard = True
        deliver = self._receivers.deliver
        decode = codec.decode_server_frame
        try:
            for body in self._reader.feed(data):
                frame = decode(body)
                if not deliver(frame) and frame.id == 0 and type(frame) is Failure:
                    self._code = frame.code
                    self.close(f"the node said: {frame.message}")
                    return
        except Refused as error:
            self.close(f"the node does not speak this protocol: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        self._out.clear()
        if isinstance(error, KvError) and not self._reason:  # from TLS
            self._reason, self._code = error.message, error.code
        self._reason = self._reason or (str(error) if error else "the node closed the connection")
        self._lost(self, self._reason, self._code)
        self._receivers.lose()

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._flush()

    # --- inside -------------------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        self._flush_scheduled = False
        # A closed transport of uvloop raises on a write, also before it has called `connection_lost`.
        if not self._writable or not self._out or self._transport is None or self._transport.is_closing():
            return
        data = self._out[0] if len(self._out) == 1 else b"".join(self._out)
        self._out.clear()
        self._written_bytes += len(data)
        self._transport.write(data)

    def _poll(self) -> None:
        """Check whether the node is silent."""
        receivers = self._receivers
        if not (receivers.calls or receivers.watches) or self._transport is None:
            self._watch = None
            return
        unsent_bytes = self._transport.get_write_buffer_size()
        # It is also a sign of life if bytes that waited have left: a large request on a slow line does not mean that
        # the peer is dead. Only bytes that already waited at the last check count. The system accepts new ones, such as
        # our probe, at once.
        waited_bytes, self._unsent_bytes = self._unsent_bytes, unsent_bytes
        written_bytes, self._written_bytes = self._written_bytes, 0
        if self._heard or (waited_bytes and unsent_bytes < waited_bytes + written_bytes):
            self._silent_polls = self._idle_polls = 0
        elif not receivers.calls:
            # The node owes nothing to watches. After a probe it owes a response, and the next checks count.
            self._idle_polls += 1
            if self._idle_polls >= IDLE_POLLS_MAX:
                self._idle_polls = 0
                self.send(StatusRequest(self._next_id()), _SIGN_OF_LIFE)
        else:
            self._silent_polls += 1
            if self._silent_polls >= SILENT_POLLS_MAX:
                self.close(f"the node sent nothing for {self._silence_s} s")
                return
            if self._silent_polls == 1:
                self.send(StatusRequest(self._next_id()), _SIGN_OF_LIFE)
        self._heard = False
        self._watch = self._loop.call_later(self._silence_s / SILENT_POLLS_MAX, self._poll)
        if self._silent_polls:
            self._silent()
