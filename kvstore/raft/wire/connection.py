"""A connection between two nodes: framing, handshake, keepalives and flow control. Message bodies are opaque.

A frame consists of a 4-byte big-endian body length, a kind byte, and the body. The dialler sends first:

    dialler  -> HELLO    magic, protocol version, its identity, the name of the node it expects, and the purpose
    acceptor -> WELCOME  the same fields; or REFUSE with an error code and a message, after which it closes
    then        BODY     arbitrary bytes; on a MESSAGES connection, only the dialler sends them
                ALIVE    from either side, if it has sent nothing else since the last tick

The layout of the magic, the version and REFUSE never changes, so incompatible versions can still report errors.

- Until the handshake completes, which must happen within 5 ticks, frames are limited to 4 KiB.
- An oversized, unknown or undecodable frame closes the connection without raising.
- Timeouts are counted in ticks, one per second, rather than read from a clock. A process that was suspended sees
  one late tick, and so does not mistake its own pause for the peer's silence.
- The owner is called only from the event loop, and re-entrantly only by `resume_reading`.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Protocol, TypeVar, cast

import msgspec

from kvstore.protocol.codec import frame_size_error
from kvstore.protocol.errors import CODES, KvError, Refused, Unavailable, error_for
from kvstore.protocol.versions import OLDEST_PEER
from kvstore.raft.model.members import Admission

PROTOCOL_VERSION = 2
MAGIC = b"kvpeer"
# The prefix of `Identity.cluster_id` while a node is bootstrapping (see `raft/membership/bootstrap.py`).
NOT_BOOTSTRAPPED = "unborn-"

# Well above the largest append, which is 2 MiB plus one entry of up to 1.6 MiB.
FRAME_BYTES_MAX = 8 * 1024 * 1024
# Enough for names, ids, addresses and a chain of admissions.
HANDSHAKE_BYTES_MAX = 4 * 1024
HANDSHAKE_TICKS_MAX = 5
# A healthy peer sends something every second. A busy one may miss three keepalives before it is considered dead.
SILENT_TICKS_MAX = 4
# Disconnect a peer that sends keepalives but never reads, because its queue would tie up memory.
STUCK_TICKS_MAX = 10
TICK_INTERVAL_S = 1.0

_HEADER = struct.Struct(">IB")
_HEADER_BYTES = _HEADER.size
_PREFIX = struct.Struct(">6sH")


class _Kind(IntEnum):
    BODY = 0
    ALIVE = 1
    HELLO = 2
    WELCOME = 3
    REFUSE = 4


_BODY, _ALIVE = int(_Kind.BODY), int(_Kind.ALIVE)
_ALIVE_FRAME = _HEADER.pack(0, _ALIVE)


class Purpose(IntEnum):
    """What a connection is used for. Each purpose has its own connection, so snapshots do not delay heartbeats."""

    MESSAGES = 0
    SNAPSHOT = 1
    RELAY = 2


class Identity(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The identity that a node presents in its handshake.

    - `node_id`: the random id of its data directory.
    - `peer_address`, `client_address`: its addresses, which let a lagging node reply to members it does not know yet.
    - `member_at`: a (term, index) at which it is a member under this name and id, or (0, 0) if it has no such record.
    - `version`: the highest version that its state machine supports.
    - `founders`: the node ids of the initial members, if it was one of them.
    - `key`, `signature`, `admissions`: its public key and proofs (see `proofs.py`).
    """

    cluster_id: str
    name: str
    node_id: str
    peer_address: str = ""
    client_address: str = ""
    member_at: tuple[int, int] = (0, 0)
    version: int = OLDEST_PEER
    founders: tuple[str, ...] = ()
    key: bytes = b""
    signature: bytes = b""
    admissions: tuple[Admission, ...] = ()


class Hello(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Either side's handshake. `to` is the intended recipient's name. Add new fields at the end."""

    identity: Identity
    to: str
    purpose: Purpose


class _Refusal(msgspec.Struct, array_like=True, frozen=True, gc=False):
    code: str
    message: str


_T = TypeVar("_T")
_encoder = msgspec.msgpack.Encoder()
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_refusal_decoder = msgspec.msgpack.Decoder(_Refusal)


def refusal_frame(code: str, message: str) -> bytes:
    """Return a REFUSE frame. Nodes of every version understand it."""
    # Truncate the message to fit the handshake size limit.
    body = _encoder.encode(_Refusal(code, message[:1024]))
    return _HEADER.pack(len(body), _Kind.REFUSE) + body


class Owner(Protocol):
    """The callbacks of a connection, all of which run on the event loop."""

    def check_peer(self, connection: Connection, hello: Hello) -> tuple[str, str] | None:
        """Return None to accept the peer, or (error code, message) to reject it."""

    def opened(self, connection: Connection) -> None:
        """Handle a completed handshake. Must set `connection.receive` before returning."""

    def drained(self, connection: Connection) -> None:
        """Handle the send queue falling below its low-water mark."""

    def closed(self, connection: Connection, error: KvError) -> None:
        """Handle the end of the connection. Called exactly once, even if it never opened."""


def _missing_receiver(peer: str, body: bytes) -> None:
    raise AssertionError(f"received {len(body)} bytes from {peer}, but no receiver is set")


class Connection(asyncio.Protocol):
    """A framed connection to a peer.

    `dial` is the peer's name and the purpose for an outgoing connection, or None for an incoming one.
    `identity_for(peer)` returns the identity to present in the handshake.

    - `peer`, `peer_identity`: the peer's name, and its identity once the handshake is complete.
    - `certified_names`: the node names in the peer's certificate, or None without TLS.
    - `sent_identity`: the identity that this side presented.
    - `was_refused`: whether the peer sent REFUSE.
    - `receive(peer, body)`: the callback for incoming bodies, set by the owner.
    """

    __slots__ = (
        "_buffered",
        "_buffered_bytes",
        "_drained_bytes",
        "_error",
        "_frame_bytes_max",
        "_handshake_ticks",
        "_has_received",
        "_has_sent",
        "_identity_for",
        "_is_closed",
        "_is_reading",
        "_low_water_bytes",
        "_needed_bytes",
        "_owner",
        "_queue_bytes_max",
        "_queued",
        "_queued_bytes",
        "_silent_ticks",
        "_stream",
        "_stuck_ticks",
        "_written_bytes",
        "certified_names",
        "dialled",
        "is_open",
        "peer",
        "peer_identity",
        "purpose",
        "receive",
        "sent_identity",
        "was_open",
        "was_refused",
    )

    def __init__(
        self,
        owner: Owner,
        identity_for: Callable[[str], Identity],
        *,
        queue_bytes_max: int,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        dial: tuple[str, Purpose] | None = None,
    ) -> None:
        # This ensures that `send` fails only when the queue is over half full. That is above the low-water mark, so
        # `drained` always follows.
        assert queue_bytes_max >= 2 * (frame_bytes_max + _HEADER_BYTES)
        self._owner = owner
        self._identity_for = identity_for
        self.sent_identity: Identity | None = None
        self.dialled = dial is not None
        self.peer, self.purpose = dial if dial else ("", Purpose.MESSAGES)
        self.peer_identity: Identity | None = None
        self.certified_names: frozenset[str] | None = None
        self.is_open = self.was_open = self.was_refused = False
        self.receive: Callable[[str, bytes], None] = _missing_receiver
        self._stream: asyncio.Transport | None = None
        self._error: KvError | None = None
        self._is_closed = False
        self._is_reading = True
        # Incoming data that has not been delivered yet.
        self._frame_bytes_max = frame_bytes_max
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._needed_bytes = _HEADER_BYTES
        # Outgoing frames, which `flush` moves to the stream's write buffer.
        self._queue_bytes_max = queue_bytes_max
        self._low_water_bytes = queue_bytes_max // 4
        self._queued: list[bytes] = []
        self._queued_bytes = 0
        self._written_bytes = 0
        # Activity since the last tick.
        self._has_received = self._has_sent = False
        self._handshake_ticks = self._silent_ticks = self._stuck_ticks = 0
        self._drained_bytes = 0

    @property
    def source(self) -> str:
        """The remote `host:port`, or "" if unknown."""
        address = self._stream.get_extra_info("peername") if self._stream is not None else None
        return f"{address[0]}:{address[1]}" if address else ""

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, body: bytes) -> bool:
        """Queue a body for the next `flush`, or return False if the connection is not open or its queue is full.

        If the queue was full, `drained` is called once it has room again.
        """
        if not self.is_open:
            return False
        size = len(body)
        assert size <= self._frame_bytes_max, f"body of {size} bytes exceeds the limit of {self._frame_bytes_max}"
        if self.waiting_bytes + size + _HEADER_BYTES > self._queue_bytes_max:
            self.flush()
            return False
        self._queued += (_HEADER.pack(size, _BODY), body)
        self._queued_bytes += size + _HEADER_BYTES
        return True

    @property
    def waiting_bytes(self) -> int:
        """The number of outgoing bytes still buffered in this process."""
        stream = self._stream
        return self._queued_bytes + (stream.get_write_buffer_size() if stream is not None else 0)

    @property
    def has_room(self) -> bool:
        """Whether the queue is at or below its low-water mark. If not, bulk senders should wait for `drained`."""
        return self.waiting_bytes <= self._low_water_bytes

    def flush(self) -> None:
        if self._queued and self._stream is not None:
            queued, self._queued = self._queued, []
            self._written_bytes += self._queued_bytes
            self._queued_bytes = 0
            self._has_sent = True
            self._stream.writelines(queued)

    def _write(self, kind: _Kind, body: bytes) -> None:
        self._queued += (_HEADER.pack(len(body), kind), body)
        self._queued_bytes += len(body) + _HEADER_BYTES
        self.flush()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, error: KvError | None = None, *, notify_peer: bool = False) -> None:
        """Flush the queue and close. With `notify_peer`, send the error to the peer first."""
        if self._is_closed:
            return
        error = error or Unavailable("closed by this node", code="closed")
        if notify_peer and self._stream is not None:
            self._queued.append(refusal_frame(error.code, error.message))
        self.flush()
        self._mark_closed(error)
        if self._stream is not None:
            self._stream.close()

    def abort(self, error: KvError) -> None:
        """Close immediately, discarding the queue."""
        if not self._is_closed:
            self._mark_closed(error)
            if self._stream is not None:
                self._stream.abort()

    def _mark_closed(self, error: KvError) -> None:
        self._is_closed = True
        self.is_open = False
        self._error = error
        self._buffered.clear()
        self._queued.clear()
        self._queued_bytes = 0

    # --- asyncio callbacks --------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._stream = cast(asyncio.Transport, transport)
        if self._is_closed:  # closed while it was being dialled
            self._stream.abort()
            return
        if transport.get_extra_info("sslcontext") is not None:
            certificate = transport.get_extra_info("certificate")
            self.certified_names = frozenset() if certificate is None else certificate.node_names
        self._stream.set_write_buffer_limits(high=self._low_water_bytes, low=self._low_water_bytes)
        if self.dialled:
            self._send_handshake(_Kind.HELLO)

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        if self._buffered_bytes + len(data) < self._needed_bytes or not self._is_reading:
            self._buffered.append(data)
            self._buffered_bytes += len(data)
            return
        if self._buffered:
            self._buffered.append(data)
            data = b"".join(self._buffered)
            self._buffered.clear()
        offset = 0
        end = len(data)
        needed_bytes = _HEADER_BYTES
        while end - offset >= _HEADER_BYTES and self._is_reading:
            size, kind = _HEADER.unpack_from(data, offset)
            size_max = self._frame_bytes_max if self.is_open else HANDSHAKE_BYTES_MAX
            if size > size_max:
                self.close(frame_size_error(size, size_max), notify_peer=True)
                return
            body_start = offset + _HEADER_BYTES
            frame_end = body_start + size
            if frame_end > end:
                needed_bytes = _HEADER_BYTES + size
                break
            offset = frame_end
            if kind == _BODY and self.is_open and not (self.dialled and self.purpose is Purpose.MESSAGES):
                self.receive(self.peer, data[body_start:offset])
            elif kind != _ALIVE or size or not self.is_open:
                self._handle_control_frame(kind, data[body_start:offset])
            if self._is_closed:
                return
        self._needed_bytes = needed_bytes
        self._buffered_bytes = end - offset
        if offset < end:
            self._buffered.append(data[offset:])

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_closed:
            lost_error = Unavailable(f"the connection was lost: {exc or 'closed by the other side'}", code="closed")
            # The TLS layer gives a more specific error.
            self._mark_closed(exc if isinstance(exc, KvError) else lost_error)
        assert self._error is not None
        self._owner.closed(self, self._error)

    def pause_writing(self) -> None:
        """Do nothing, because `send` and `has_room` check the buffer size directly."""

    def resume_writing(self) -> None:
        if self.is_open:
            self._owner.drained(self)

    # --- read flow control --------------------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Stop delivering bodies until `resume_reading`. May be called from `receive`.

        At most one read's worth of data is buffered here; the rest backs up to the sender.
        """
        if self._is_reading and not self._is_closed:
            self._is_reading = False
            assert self._stream is not None
            self._stream.pause_reading()

    def resume_reading(self) -> None:
        """Deliver any buffered bodies, and resume reading. Must not be called from `receive`."""
        if self._is_reading or self._is_closed:
            return
        self._is_reading = True
        assert self._stream is not None
        self.data_received(b"")
        if self._is_reading and not self._is_closed:
            self._stream.resume_reading()

    # --- handshake ----------------------------------------------------------------------------------------------------

    def _send_handshake(self, kind: _Kind) -> None:
        self.sent_identity = self._identity_for(self.peer)
        hello = Hello(self.sent_identity, self.peer, self.purpose)
        self._write(kind, _PREFIX.pack(MAGIC, PROTOCOL_VERSION) + _encoder.encode(hello))

    def _handle_control_frame(self, kind: int, body: bytes) -> None:
        if kind == _Kind.REFUSE:
            rejection = self._decode(_refusal_decoder, body)
            if rejection is not None:
                self.was_refused = True
                # Counters are keyed by code, so an attacker must not be able to invent new codes.
                self._mark_closed(
                    error_for(rejection.code if rejection.code in CODES else "invalid_request", rejection.message)
                )
                assert self._stream is not None
                self._stream.close()
        elif kind == (_Kind.WELCOME if self.dialled else _Kind.HELLO) and not self.is_open:
            self._handle_handshake(body)
        else:
            self._close_malformed(f"unexpected frame of kind {kind}")

    def _handle_handshake(self, body: bytes) -> None:
        if len(body) < _PREFIX.size or not body.startswith(MAGIC):
            self._close_malformed("not a kvstore peer handshake")
            return
        version = _PREFIX.unpack_from(body)[1]
        if version != PROTOCOL_VERSION:
            self.close(
                Refused(
                    f"incompatible peer protocols {version} and {PROTOCOL_VERSION}: run the same version on all nodes",
                    code="version_mismatch",
                ),
                notify_peer=True,
            )
            return
        hello = self._decode(_hello_decoder, memoryview(body)[_PREFIX.size :])
        if hello is None:
            return
        rejection = self._owner.check_peer(self, hello)
        if rejection is not None:
            self.close(error_for(*rejection), notify_peer=True)
        if self._is_closed:  # the owner may also have closed it in `check_peer`
            return
        self.peer, self.peer_identity = hello.identity.name, hello.identity
        if not self.dialled:
            self.purpose = hello.purpose
            self._send_handshake(_Kind.WELCOME)
        self.is_open = self.was_open = True
        self._owner.opened(self)

    def _decode(self, decoder: msgspec.msgpack.Decoder[_T], body: bytes | memoryview) -> _T | None:
        try:
            return decoder.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._close_malformed(f"could not decode the handshake: {error}")
            return None

    def _close_malformed(self, message: str) -> None:
        self.close(Refused(message, code="malformed_frame"), notify_peer=True)

    # --- timeouts -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Close the connection if the peer is silent or not reading, and send a keepalive if idle.

        The owner must call this every `TICK_INTERVAL_S`, even while dialling.
        """
        if self._is_closed or self._stream is None:
            return  # dialling has its own timeout
        if not self.is_open:
            self._handshake_ticks += 1
            if self._handshake_ticks >= HANDSHAKE_TICKS_MAX:
                self.abort(Unavailable("handshake timed out", code="timeout"))
            return
        if self._has_received or not self._is_reading:
            self._has_received = False
            self._silent_ticks = 0
        else:
            self._silent_ticks += 1
            if self._silent_ticks >= SILENT_TICKS_MAX:
                self.abort(Unavailable(f"timed out waiting for data from {self.peer}", code="timeout"))
                return
        buffered = self._stream.get_write_buffer_size()
        drained = self._written_bytes - buffered
        # TLS adds overhead to the buffered bytes, so without progress this number can even decrease.
        self._stuck_ticks = self._stuck_ticks + 1 if buffered and drained <= self._drained_bytes else 0
        self._drained_bytes = drained
        if self._stuck_ticks >= STUCK_TICKS_MAX:
            self.abort(Unavailable(f"{self.peer} has stopped reading from the connection", code="overloaded"))
            return
        if not self._has_sent and not buffered:
            self._written_bytes += _HEADER_BYTES
            self._stream.write(_ALIVE_FRAME)
        self._has_sent = False
