"""One connection between two nodes: frames, handshake, keepalives, limits. Does not look into the bodies.

A frame is a 4-byte big-endian body length, a kind byte, and the body. The node that dialled speaks first:

    dialler  -> HELLO    magic, protocol version; its identity, the name of the node it wants, and the purpose
    acceptor -> WELCOME  the same about itself; or REFUSE with an error code and a message, and then it closes
    then       BODY      any bytes; on a MESSAGES connection only the dialler sends bodies
               ALIVE     from either side, if it sent nothing else since the last tick

The magic, the version and REFUSE never change. So two versions can always tell each other what is wrong.

Rules:

- Before the handshake, at most 4 KiB are read, and the handshake must be complete within 5 ticks.
- A frame over the limit, of an unknown kind, or with a body that does not decode closes this connection. It
  raises nothing.
- Time is counted in ticks of one second, not read from a clock. The owner calls `tick`. If a process was stopped for
  a minute, it sees one late tick, and does not take its own absence for the peer's silence.
- The owner's `queue_bytes_max` limits the queue. Each `flush` sends the queue in one write.
- The owner is called only from the event loop, never inside one of its own calls.

`transport.py` dials, reconnects, and decides which nodes may connect.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Protocol, TypeVar, cast

import msgspec

from kvstore.protocol.codec import oversized
from kvstore.protocol.errors import CODES, KvError, Refused, Unavailable, error_for
from kvstore.raft.model.members import Admission

PROTOCOL_VERSION = 2
MAGIC = b"kvpeer"
# The beginning of `Identity.cluster_id` of a node that has no cluster yet (`raft/membership/bootstrap.py`).
NOT_BOOTSTRAPPED = "unborn-"

# An append has 2 MiB, and one more entry of up to 1.6 MiB. This is well above that.
FRAME_BYTES_MAX = 8 * 1024 * 1024
# For names, ids and addresses, and for a chain of admissions.
HANDSHAKE_BYTES_MAX = 4 * 1024
HANDSHAKE_TICKS_MAX = 5
# A living peer is heard every second. A busy loop may lose three keepalives before the peer counts as gone.
SILENT_TICKS_MAX = 4
# The peer sends keepalives, but reads nothing of what it is sent. Its queue would hold memory for nothing.
STUCK_TICKS_MAX = 10
TICK_S = 1.0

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
    """The use of a connection. Each purpose has its own connection, so a snapshot does not delay heartbeats."""

    MESSAGES = 0
    SNAPSHOT = 1
    RELAY = 2


class Identity(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The identity that a node reports to others.

    - `cluster_id`: the cluster that the node belongs to. `name`: its name there. `node_id`: the random id of its data
      directory.
    - `peer_address`, `client_address`: where nodes and clients reach it. A node whose log is behind needs this to
      respond to members that it does not know yet.
    - `member_at`: the place (term, index) in the log since which it is a member under this name and id. (0, 0) if its
      own log and state do not say so.
    - `version`: the version that its state machine understands.
    - `founders`: the node ids from which its cluster was bootstrapped. Empty if this node was not an initial member.
    - `key`, `signature`, `admissions`: its public key, and its proofs (`proofs.py`).
    """

    cluster_id: str
    name: str
    node_id: str
    peer_address: str = ""
    client_address: str = ""
    member_at: tuple[int, int] = (0, 0)
    version: int = 1
    founders: tuple[str, ...] = ()
    key: bytes = b""
    signature: bytes = b""
    admissions: tuple[Admission, ...] = ()


class Hello(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The handshake of either side. `to` is the name of the node that the dialler wants. Add new fields at the end."""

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
    # Cut the message, so that the frame always fits into a handshake.
    body = _encoder.encode(_Refusal(code, message[:1024]))
    return _HEADER.pack(len(body), _Kind.REFUSE) + body


class Owner(Protocol):
    """The user of a connection, which decides about it. These methods are called on the event loop."""

    def judge(self, connection: Connection, hello: Hello) -> tuple[str, str] | None:
        """Return None if the other side is welcome, otherwise (error code, message)."""

    def opened(self, connection: Connection) -> None:
        """The handshake is complete on both sides. Set `connection.receive` before you return."""

    def drained(self, connection: Connection) -> None:
        """The queue is below its low mark again, after `send` had returned False or the queue had been
        above the mark."""

    def closed(self, connection: Connection, error: KvError) -> None:
        """The connection is gone, for any reason. This is called once, even if the connection never opened."""


def _nobody_listens(peer: str, body: bytes) -> None:
    raise AssertionError(f"the owner of the connection with {peer} set no receiver ({len(body)} bytes arrived)")


class Connection(asyncio.Protocol):
    """See the module's docstring.

    - `peer`: the other side's name. `peer_identity`: its identity, once `was_open`.
    - `certified_names`: the nodes that the other side may be, by its certificate. None without TLS.
    - `introduced`: the identity that this side has sent. `was_refused`: the other side has sent REFUSE.
    - `receive(peer, body)`: gets every body; set by the owner.
    """

    __slots__ = (
        "_buffered",
        "_buffered_bytes",
        "_error",
        "_frame_bytes_max",
        "_handshake_ticks",
        "_heard",
        "_introduce",
        "_is_closed",
        "_is_reading",
        "_low_mark_bytes",
        "_need_bytes",
        "_owner",
        "_queue_bytes_max",
        "_queued",
        "_queued_bytes",
        "_silent_ticks",
        "_stream",
        "_stuck_ticks",
        "_taken_bytes",
        "_written_bytes",
        "_wrote",
        "certified_names",
        "dialled",
        "introduced",
        "is_open",
        "peer",
        "peer_identity",
        "purpose",
        "receive",
        "was_open",
        "was_refused",
    )

    def __init__(
        self,
        owner: Owner,
        introduce: Callable[[str], Identity],
        *,
        queue_bytes_max: int,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        dial: tuple[str, Purpose] | None = None,
    ) -> None:
        """`dial` is the name of the node to call, and the purpose. It is None for a connection that was accepted.
        `introduce(peer)` returns our identity for the handshake with this node."""
        # With this size, `send` refuses only when more than half of the queue is used. That is above the low mark, so
        # `drained` always follows.
        assert queue_bytes_max >= 2 * (frame_bytes_max + _HEADER_BYTES)
        self._owner = owner
        self._introduce = introduce
        self.introduced: Identity | None = None
        self.dialled = dial is not None
        self.peer, self.purpose = dial if dial else ("", Purpose.MESSAGES)
        self.peer_identity: Identity | None = None
        self.certified_names: frozenset[str] | None = None
        self.is_open = self.was_open = self.was_refused = False
        self.receive: Callable[[str, bytes], None] = _nobody_listens
        self._stream: asyncio.Transport | None = None
        self._error: KvError | None = None
        self._is_closed = False
        self._is_reading = True
        # in: parts of frames that are not complete yet
        self._frame_bytes_max = frame_bytes_max
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._need_bytes = _HEADER_BYTES
        # out: frames that wait for `flush`; after it, they wait inside the stream
        self._queue_bytes_max = queue_bytes_max
        self._low_mark_bytes = queue_bytes_max // 4
        self._queued: list[bytes] = []
        self._queued_bytes = 0
        self._written_bytes = 0
        # what happened since the last tick
        self._heard = self._wrote = False
        self._handshake_ticks = self._silent_ticks = self._stuck_ticks = 0
        self._taken_bytes = 0

    @property
    def source(self) -> str:
        """The `host:port` of the other side; empty if it is not known."""
        address = self._stream.get_extra_info("peername") if self._stream is not None else None
        return f"{address[0]}:{address[1]}" if address else ""

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, body: bytes) -> bool:
        """Queue one body for the next `flush`. Return False if the connection is not open or has no room.

        Then nothing was queued. If there was no room, `drained` is called when there is room again.
        """
        if not self.is_open:
            return False
        size = len(body)
        assert size <= self._frame_bytes_max, f"a body of {size} bytes is over the cap of {self._frame_bytes_max}"
        if self.waiting_bytes + size + _HEADER_BYTES > self._queue_bytes_max:
            self.flush()
            return False
        self._queued += (_HEADER.pack(size, _BODY), body)
        self._queued_bytes += size + _HEADER_BYTES
        return True

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that were sent and have not left this process yet."""
        stream = self._stream
        return self._queued_bytes + (stream.get_write_buffer_size() if stream is not None else 0)

    @property
    def has_room(self) -> bool:
        """False above the low mark. Before sending much, check this and wait for `drained` if it is False."""
        return self.waiting_bytes <= self._low_mark_bytes

    def flush(self) -> None:
        """Give the whole queue to the stream, in one write."""
        if self._queued and self._stream is not None:
            queued, self._queued = self._queued, []
            self._written_bytes += self._queued_bytes
            self._queued_bytes = 0
            self._wrote = True
            self._stream.writelines(queued)

    def _write(self, kind: _Kind, body: bytes) -> None:
        self._queued += (_HEADER.pack(len(body), kind), body)
        self._queued_bytes += len(body) + _HEADER_BYTES
        self.flush()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, error: KvError | None = None, *, tell: bool = False) -> None:
        """Close after the queue was sent. With `tell`, first send the error's code and message to the other side."""
        if self._is_closed:
            return
        error = error or Unavailable("closed by this node", code="closed")
        if tell and self._stream is not None:
            self._queued.append(refusal_frame(error.code, error.message))
        self.flush()
        self._end(error)
        if self._stream is not None:
            self._stream.close()

    def abort(self, error: KvError) -> None:
        """Close at once. The queue is lost."""
        if not self._is_closed:
            self._end(error)
            if self._stream is not None:
                self._stream.abort()

    def _end(self, error: KvError) -> None:
        self._is_closed = True
        self.is_open = False
        self._error = error
        self._buffered.clear()
        self._queued.clear()
        self._queued_bytes = 0

    # --- asyncio calls these ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._stream = cast(asyncio.Transport, transport)
        if self._is_closed:  # closed while it was being dialled
            self._stream.abort()
            return
        if transport.get_extra_info("sslcontext") is not None:
            shown = transport.get_extra_info("certificate")
            self.certified_names = frozenset() if shown is None else shown.node_names
        self._stream.set_write_buffer_limits(high=self._low_mark_bytes, low=self._low_mark_bytes)
        if self.dialled:
            self._greet(_Kind.HELLO)

    def data_received(self, data: bytes) -> None:
        self._heard = True
        if self._buffered_bytes + len(data) < self._need_bytes or not self._is_reading:
            self._buffered.append(data)
            self._buffered_bytes += len(data)
            return
        if self._buffered:
            self._buffered.append(data)
            data = b"".join(self._buffered)
            self._buffered.clear()
        at, end, need = 0, len(data), _HEADER_BYTES
        while end - at >= _HEADER_BYTES and self._is_reading:
            size, kind = _HEADER.unpack_from(data, at)
            size_max = self._frame_bytes_max if self.is_open else HANDSHAKE_BYTES_MAX
            if size > size_max:
                self.close(oversized(size, size_max), tell=True)
                return
            body_at = at + _HEADER_BYTES
            at_next = body_at + size
            if at_next > end:
                need = _HEADER_BYTES + size
                break
            at = at_next
            if kind == _BODY and self.is_open and not (self.dialled and self.purpose is Purpose.MESSAGES):
                self.receive(self.peer, data[body_at:at])
            elif kind != _ALIVE or size or not self.is_open:
                self._control(kind, data[body_at:at])
            if self._is_closed:
                return
        self._need_bytes = need
        self._buffered_bytes = end - at
        if at < end:
            self._buffered.append(data[at:])

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_closed:
            lost = Unavailable(f"the connection was lost: {exc or 'closed by the other side'}", code="closed")
            self._end(exc if isinstance(exc, KvError) else lost)  # TLS says what is wrong
        assert self._error is not None
        self._owner.closed(self, self._error)

    def pause_writing(self) -> None:
        """Do nothing: `send` and `has_room` look at the sizes. But asyncio needs this to call `resume_writing`."""

    def resume_writing(self) -> None:
        if self.is_open:
            self._owner.drained(self)

    # --- reading at the receiver's pace -------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Deliver no further body until `resume_reading`. `receive` may call this.

        At most the bytes of one read wait here. The others wait at the sender.
        """
        if self._is_reading and not self._is_closed:
            self._is_reading = False
            assert self._stream is not None
            self._stream.pause_reading()

    def resume_reading(self) -> None:
        """Deliver the waiting bodies at once, and read on. `receive` must not call this."""
        if self._is_reading or self._is_closed:
            return
        self._is_reading = True
        assert self._stream is not None
        self.data_received(b"")
        if self._is_reading and not self._is_closed:
            self._stream.resume_reading()

    # --- handshake ----------------------------------------------------------------------------------------------------

    def _greet(self, kind: _Kind) -> None:
        self.introduced = self._introduce(self.peer)
        hello = Hello(self.introduced, self.peer, self.purpose)
        self._write(kind, _PREFIX.pack(MAGIC, PROTOCOL_VERSION) + _encoder.encode(hello))

    def _control(self, kind: int, body: bytes) -> None:
        """Handle a frame that is neither a body nor a keepalive."""
        if kind == _Kind.REFUSE:
            refusal = self._decode(_refusal_decoder, body)
            if refusal is not None:
                self.was_refused = True
                # Counters are kept by code, so a stranger must not be able to invent new codes.
                self._end(error_for(refusal.code if refusal.code in CODES else "invalid_request", refusal.message))
                assert self._stream is not None
                self._stream.close()
        elif kind == (_Kind.WELCOME if self.dialled else _Kind.HELLO) and not self.is_open:
            self._shake_hands(body)
        else:
            self._malformed(f"a frame of kind {kind} is not expected here", "malformed_frame")

    def _shake_hands(self, body: bytes) -> None:
        if len(body) < _PREFIX.size or not body.startswith(MAGIC):
            self._malformed("this is not the handshake of a kvstore node", "malformed_frame")
            return
        version = _PREFIX.unpack_from(body)[1]
        if version != PROTOCOL_VERSION:
            self.close(
                Refused(
                    f"nodes with peer protocols {version} and {PROTOCOL_VERSION} met: run one version on all nodes",
                    code="version_mismatch",
                ),
                tell=True,
            )
            return
        hello = self._decode(_hello_decoder, memoryview(body)[_PREFIX.size :])
        if hello is None:
            return
        refusal = self._owner.judge(self, hello)
        if refusal is not None:
            self.close(error_for(*refusal), tell=True)
        if self._is_closed:  # the owner may also have closed it during `judge`
            return
        self.peer, self.peer_identity = hello.identity.name, hello.identity
        if not self.dialled:
            self.purpose = hello.purpose
            self._greet(_Kind.WELCOME)
        self.is_open = self.was_open = True
        self._owner.opened(self)

    def _decode(self, decoder: msgspec.msgpack.Decoder[_T], body: bytes | memoryview) -> _T | None:
        try:
            return decoder.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._malformed(f"a handshake cannot be decoded: {error}", "malformed_frame")
            return None

    def _malformed(self, message: str, code: str) -> None:
        self.close(Refused(message, code=code), tell=True)

    # --- time ---------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Close the connection if the other side is silent or stuck. Otherwise send a keepalive if nothing
        else was sent.

        The owner must call this every `TICK_S`, even while the connection is being dialled.
        """
        if self._is_closed or self._stream is None:
            return  # the dial has a timeout of its own
        if not self.is_open:
            self._handshake_ticks += 1
            if self._handshake_ticks >= HANDSHAKE_TICKS_MAX:
                self.abort(Unavailable("no handshake in time", code="timeout"))
            return
        if self._heard or not self._is_reading:
            self._heard, self._silent_ticks = False, 0
        else:
            self._silent_ticks += 1
            if self._silent_ticks >= SILENT_TICKS_MAX:
                self.abort(Unavailable(f"nothing heard from {self.peer}", code="timeout"))
                return
        waiting = self._stream.get_write_buffer_size()
        taken = self._written_bytes - waiting
        # Encrypted bytes are a few more than those that were written. So without progress, this number gets smaller.
        self._stuck_ticks = self._stuck_ticks + 1 if waiting and taken <= self._taken_bytes else 0
        self._taken_bytes = taken
        if self._stuck_ticks >= STUCK_TICKS_MAX:
            self.abort(Unavailable(f"{self.peer} does not read what it is sent", code="overloaded"))
            return
        if not self._wrote and not waiting:
            self._written_bytes += _HEADER_BYTES
            self._stream.write(_ALIVE_FRAME)
        self._wrote = False
