"""A minimal gRPC client for etcd, limited to unary calls with small messages.

The load shares CPU cores with etcd, so an expensive client would make etcd look slow. A gRPC library costs several
times as much as our own generator, and `h2load` can send only one body, and hence one key. This module therefore wraps
pre-encoded messages in HTTP/2 frames (RFC 9113) itself.

Response headers are not decoded: a unary call succeeded if its response contains a message.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Generic, TypeVar, cast

from bench.common.results import BenchError
from kvstore.protocol.addresses import split_address

PUT = b"/etcdserverpb.KV/Put"
RANGE = b"/etcdserverpb.KV/Range"
TXN = b"/etcdserverpb.KV/Txn"
# A message and its five-byte prefix must fit in one frame, and every server accepts 16 KiB frames.
MESSAGE_BYTES_MAX = 16_384 - 5

_T = TypeVar("_T")
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_ACK = _END_STREAM = 1
_END_HEADERS = 4
# Frame header: length (three bytes) and type, flags, stream id.
_FRAME = struct.Struct(">IBI")
# A DATA frame header followed by the gRPC prefix: compression flag (0) and message length.
_MESSAGE = struct.Struct(">IBIxI")
_INITIAL_WINDOW_BYTES, _WINDOW_BYTES = 65_535, 1 << 30
# etcd estimates bandwidth with pings, and sends another on the first request after each acknowledgement. Delaying the
# acknowledgement saves both sides a packet on nearly every request.
_PING_ACK_DELAY_S = 1.0
# HPACK: POST and http from the static table, then the four headers that the first call added to the dynamic table.
_INDEXED_HEADERS = bytes((0x83, 0x86, 0xC1, 0xC0, 0xBF, 0xBE))


def put(key: bytes, value: bytes) -> bytes:
    return _field(1, key) + _field(2, value)


def get(key: bytes) -> bytes:
    """Encode a linearizable RangeRequest for one key."""
    return _field(1, key)


def txn(puts: Iterable[bytes]) -> bytes:
    """Encode an unconditional TxnRequest that contains these puts."""
    return b"".join(_field(2, _field(2, request)) for request in puts)


def _field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    head = bytearray((number << 3 | 2,))
    size = len(content)
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes((*head, size)) + content


def _frame(kind: int, flags: int, payload: bytes = b"") -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, 0) + payload


class Channel(asyncio.Protocol, Generic[_T]):
    """A connection for calls to a single method. The caller identifies each call by a token.

    `on_success` receives the tokens of successful calls, and `on_failure` a message if a call or the connection fails.
    """

    def __init__(
        self, method: bytes, on_success: Callable[[list[_T]], None], on_failure: Callable[[str], None]
    ) -> None:
        self._on_success = on_success
        self._on_failure = on_failure
        headers = {b":path": method, b":authority": b"etcd", b"content-type": b"application/grpc", b"te": b"trailers"}
        self._headers = _INDEXED_HEADERS[:2] + b"".join(
            b"\x40%c%b%c%b" % (len(name), name, len(value), value) for name, value in headers.items()
        )
        self._stream = -1
        self._queued_calls: deque[tuple[bytes, _T]] = deque()
        self._pending_calls: dict[int, _T] = {}
        self._streams_with_message: set[int] = set()
        self._send_window_bytes = _INITIAL_WINDOW_BYTES
        self._received_bytes = 0
        # Acknowledgements are piggybacked on the next call, which saves both sides a system call.
        self._out = [_PREFACE, _frame(_SETTINGS, 0), _frame(_WINDOW_UPDATE, 0, _WINDOW_BYTES.to_bytes(4, "big"))]
        self._buffer = b""
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        return not self._pending_calls and not self._queued_calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have asyncio's methods but not its base class.
        self._transport = cast(asyncio.Transport, transport)
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        if not self._is_closed:
            self._on_failure(f"etcd closed a connection: {error or 'end of stream'}")

    def close(self) -> None:
        self._is_closed = True
        self._transport.close()

    def call(self, message: bytes, token: _T) -> None:
        """Queue a call until the next `flush`. The message must not exceed MESSAGE_BYTES_MAX."""
        self._queued_calls.append((message, token))

    def flush(self) -> None:
        """Send as many calls as flow control allows. The rest are sent when the window opens."""
        out = self._out
        unsent = self._queued_calls
        while unsent and (size := len(unsent[0][0]) + 5) <= self._send_window_bytes:
            self._send_window_bytes -= size
            self._stream = stream = self._stream + 2
            message, self._pending_calls[stream] = unsent.popleft()
            out += (
                _FRAME.pack(len(self._headers) << 8 | _HEADERS, _END_HEADERS, stream),
                self._headers,
                _MESSAGE.pack(size << 8 | _DATA, _END_STREAM, stream, size - 5),
                message,
            )
            self._headers = _INDEXED_HEADERS
        if out and not self._is_closed:
            self._transport.write(b"".join(out))
            out.clear()

    def data_received(self, data: bytes) -> None:
        if self._buffer:
            data = self._buffer + data
        offset = 0
        end = len(data)
        completed: list[_T] = []
        while end - offset >= 9:
            head, flags, stream = _FRAME.unpack_from(data, offset)
            frame_end = offset + 9 + (head >> 8)
            kind = head & 0xFF
            if frame_end > end:
                break
            if kind == _HEADERS:
                if flags & _END_STREAM:
                    if stream not in self._streams_with_message:
                        self._on_failure("etcd rejected a request")
                        return
                    self._streams_with_message.remove(stream)
                    completed.append(self._pending_calls.pop(stream))
            elif kind == _DATA:
                self._streams_with_message.add(stream)
                self._received_bytes += head >> 8
            else:
                self._handle_control_frame(kind, flags, stream, data[offset + 9 : frame_end])
            offset = frame_end
        self._buffer = data[offset:]
        if self._received_bytes > _WINDOW_BYTES // 2:
            self._out.append(_frame(_WINDOW_UPDATE, 0, self._received_bytes.to_bytes(4, "big")))
            self._received_bytes = 0
        if completed:
            self._on_success(completed)
        if self._queued_calls:
            self.flush()

    def _handle_control_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _WINDOW_UPDATE and not stream:
            self._send_window_bytes += int.from_bytes(payload, "big")
        elif kind == _SETTINGS and not flags & _ACK:
            self._out.append(_frame(_SETTINGS, _ACK))
        elif kind == _PING and not flags & _ACK:
            asyncio.get_running_loop().call_later(_PING_ACK_DELAY_S, self._out.append, _frame(_PING, _ACK, payload))
        elif kind == _GOAWAY or (kind == _RST_STREAM and stream in self._pending_calls):
            self._on_failure(f"etcd reset a stream or the connection: {payload!r}")


@asynccontextmanager
async def connect(address: str, method: bytes, timeout_s: float) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
    """Yield a function that makes one call. All calls share a connection, as in etcd's own client.

    The function raises BenchError once any call has failed, or if pending calls get no response for `timeout_s`.
    """
    loop = asyncio.get_running_loop()
    pending_calls: set[asyncio.Future[None]] = set()
    failure = ""
    response_count = 0

    def wake_callers(calls: list[asyncio.Future[None]]) -> None:
        nonlocal response_count
        response_count += 1
        for future in calls:
            pending_calls.discard(future)
            if not future.done():
                future.set_result(None)

    def on_failure(message: str) -> None:
        nonlocal failure
        failure = failure or message
        wake_callers(list(pending_calls))

    async def detect_timeout() -> None:
        while True:
            previous_count = response_count if pending_calls else None
            await asyncio.sleep(timeout_s)
            if response_count == previous_count:
                on_failure(f"etcd did not respond within {timeout_s:.0f} s")

    async def call(message: bytes) -> None:
        if not failure:
            pending_calls.add(response := loop.create_future())
            channel.call(message, response)
            loop.call_soon(channel.flush)  # send all calls from this loop iteration together
            await response
        if failure:
            raise BenchError(failure)

    channel = Channel(method, wake_callers, on_failure)
    await loop.create_connection(lambda: channel, *split_address(address))
    watchdog = loop.create_task(detect_timeout())
    try:
        yield call
    finally:
        watchdog.cancel()
        channel.close()
