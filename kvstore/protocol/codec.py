"""Turns the types of `model.py` into bytes and back. Everything is msgpack, which msgspec checks while it decodes.

There are three formats:

1. **Requests and results** (`encode_request`, `decode_mutation`, `encode_result`, …).
2. **Batches**: the payload of a log entry, `[version, log_time_ms, [[session, seq, acked_below, request, actor], …]]`.
   A `ClockStamp` may follow.
3. **Frames** of the native protocol: a length (4 bytes, big-endian), then one of the frame structs below. A frame
   carries its request still encoded (`Raw`). So the server puts it into a batch without encoding it again. Responses
   come in any order; the `id` says to which frame they belong.

Bytes that cannot be decoded raise `Refused`: `malformed_frame`, `unknown_request` or `invalid_request`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, TypeVar, Union

import msgspec
from msgspec import Raw, Struct

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.protocol.limits import request_too_large

PROTOCOL_VERSION = 2
# Clients of protocol 1 may begin with a frame of this tag. It must never be used again.
_RETIRED_HELLO_TAG = 1
# The largest thing that either side sends is an event with the largest record and the one before it. This is the size
# of both, with their keys and the rest of the frame.
FRAME_BYTES_MAX = 2 * 1024 * 1024 + 64 * 1024
_LENGTH = struct.Struct(">I")


# --- batches: the payload of a log entry -----------------------------------------------------------------------------


class BatchItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """One request of a batch. With `session` 0, a request that is sent twice takes effect twice.

    `actor` is the number of the secret, or of the access key, with which its client has proved who it is
    (`state/access/keys.py`). It is left out for a client without a key.
    """

    session: int
    seq: int
    acked_below: int
    request: model.Mutation
    actor: int = 0


class ClockStamp(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The input of the time of commands (`state/extension.py`).

    - `low_ms`, `high_ms`: the bounds of the real time that the clocks of a majority confirm, since 1970.
    - `elapsed_ms`: at least this time has passed since the stamp before it.
    """

    low_ms: int
    high_ms: int
    elapsed_ms: int


class Batch(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """`version` is the cluster's when the entry was proposed. A node that does not know it cannot apply the batch."""

    version: int
    log_time_ms: int
    items: tuple[BatchItem, ...]
    clocks: ClockStamp | None = None


class RawBatchItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A `BatchItem` whose request is still encoded. The batcher writes these."""

    session: int
    seq: int
    acked_below: int
    request: Raw


class RawActorItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A `RawBatchItem` of a client with an access key."""

    session: int
    seq: int
    acked_below: int
    request: Raw
    actor: int


# --- frames, client to server ----------------------------------------------------------------------------------------


class Hello(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=12):
    """The first frame on a connection. An empty `cluster_id` accepts any cluster; the response, `Welcome`, has its id.

    `name` and `secret` are those of the client's access key. Both are empty if it has none, or shows a certificate.
    """

    id: int
    protocol: int
    cluster_id: str = ""
    name: str = ""
    secret: str = ""

    def __repr__(self) -> str:
        return f"Hello({self.id}, {self.protocol}, {self.cluster_id!r}, {self.name!r}, '…')"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [("name", self.name), ("secret", "…")]


class Write(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """A mutation in a session. `acked_below`: the client will not ask again for the response to a lower `seq`."""

    id: int
    session: int
    seq: int
    acked_below: int
    request: Raw


class ReadLevel:
    LINEARIZABLE = 0
    LOCAL = 1


class Read(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """A request that changes nothing. A `LOCAL` read is served when the node has `min_revision`."""

    id: int
    level: int
    min_revision: int
    request: Raw


class StatusRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    """Ask for a `NodeStatus`. With `digest`, the node also hashes its whole state."""

    id: int
    digest: bool = False


class MemberAdd(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Add a learner. `cluster_id` is that of the new node: the leader refuses a node of another cluster."""

    id: int
    cluster_id: str
    name: str
    peer_address: str
    client_address: str
    node_id: str


class MemberPromote(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=6):
    id: int
    name: str


class MemberRemove(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=7):
    """With `force`, remove the member even if the leader does not hear from a majority of the rest."""

    id: int
    name: str
    force: bool = False


class TransferLeader(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=8):
    """Hand leadership to `name`. If it is empty, the leader chooses."""

    id: int
    name: str = ""


class Watch(Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=9):
    """Ask for the events of a key or range, from a revision on (0: from now on).

    The response is `Watching`. The events follow in frames with the same id, until a `Failure` or a `WatchCancel` ends
    the watch. `future` allows a `from_revision` that the store has not reached yet. `window_bytes` is how many bytes of
    events the node may send before a `WatchCredit` gives some back.

    A watch that continues an earlier one shows the last `fingerprint` that it has got. If the history does not have it,
    the watch is refused with `revision_compacted`.
    """

    id: int
    start: bytes
    end: bytes | None
    from_revision: int
    prev: bool
    puts: bool
    deletes: bool
    future: bool
    window_bytes: int
    fingerprint: model.Fingerprint | None = None


class WatchCredit(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=10):
    """The client has consumed `size_bytes` of events of watch `id`: the node may send as many more. No response."""

    id: int
    size_bytes: int


class WatchCancel(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=11):
    """Cancel watch `id`. There is no response. Frames that are on their way may still arrive."""

    id: int


class Intent(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=14):
    """Ask for or release a write intent at the leader. `request` is an `intents.IntentRequest`."""

    id: int
    request: Raw


RelayableFrame = Union[Write, Read, Intent, StatusRequest, MemberAdd, MemberPromote, MemberRemove, TransferLeader]
"""A frame that has exactly one response, so another node can pass it on."""


class Relayed(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=13):
    """Pass a frame on to the leader, or to the member that has the address `to` for clients. The response is that of
    the frame. Send this only to a node whose status says that it `relays`."""

    frame: RelayableFrame
    to: str = ""

    @property
    def id(self) -> int:
        return self.frame.id


ClientFrame = Union[
    Hello,
    Write,
    Read,
    Intent,
    StatusRequest,
    MemberAdd,
    MemberPromote,
    MemberRemove,
    TransferLeader,
    Watch,
    WatchCredit,
    WatchCancel,
    Relayed,
]


# --- frames, server to client ----------------------------------------------------------------------------------------


class Welcome(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=1):
    id: int
    protocol: int
    cluster_id: str
    name: str
    leader_client_address: str


class Answer(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """The encoded `model.Result` of a request. An `ErrorResult` is one as well."""

    id: int
    result: Raw


class Failure(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """There is no result: the request was not taken, or its outcome is unknown. `leader` is the leader's address if the
    code is `not_leader`. A `Failure` with id 0 is about the connection, which the server then closes."""

    id: int
    code: str
    message: str
    leader: str = ""


class StatusAnswer(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    id: int
    status: model.NodeStatus


class AdminAnswer(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """A membership change or a leadership transfer is done. `members` is the configuration after it."""

    id: int
    members: tuple[model.Member, ...] = ()


class Watching(Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=6):
    """The watch is open. Its first event has `from_revision` or a later one."""

    id: int
    from_revision: int
    fingerprint: model.Fingerprint | None = None


class WatchEvents(
    Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=7
):
    """Events of watch `id`, in order. `size_bytes` is how much they take of the window.

    The client now has every event up to `revision`. If `more` is true, `revision` has further events: they follow in
    the next frame. That frame may be empty, which says that there were none left.
    """

    id: int
    revision: int
    events: tuple[model.Event, ...]
    size_bytes: int
    more: bool = False
    fingerprint: model.Fingerprint | None = None


class WatchProgress(
    Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=8
):
    """All watches of this connection have their events up to `revision`, except for those in `behind`. `id` is 0."""

    id: int
    revision: int
    behind: tuple[int, ...] = ()
    fingerprint: model.Fingerprint | None = None


ServerFrame = Union[Welcome, Answer, Failure, StatusAnswer, AdminAnswer, Watching, WatchEvents, WatchProgress]


class RawWatchEvents(Struct, array_like=True, omit_defaults=True, frozen=True, gc=False, tag=7):
    """A `WatchEvents` whose events are still encoded. The watch hub sends these."""

    id: int
    revision: int
    events: list[Raw]
    size_bytes: int
    more: bool = False
    fingerprint: model.Fingerprint | None = None


SentFrame = Union[ServerFrame, RawWatchEvents]
"""A frame that the server sends."""
Frame = Union[ClientFrame, SentFrame]

# An encoded result or request is a small array: the second byte is the tag. This one is that of `model.ErrorResult`.
_ERROR_TAG = 127
# KeepSession and KeepLease.
_KEEP_TAGS = (18, 23)

_encoder = msgspec.msgpack.Encoder()
_mutation_decoder: msgspec.msgpack.Decoder[model.Mutation] = msgspec.msgpack.Decoder(model.Mutation)
_read_decoder: msgspec.msgpack.Decoder[model.Read] = msgspec.msgpack.Decoder(model.Read)
_result_decoder: msgspec.msgpack.Decoder[model.Result] = msgspec.msgpack.Decoder(model.Result)
_event_decoder: msgspec.msgpack.Decoder[model.Event] = msgspec.msgpack.Decoder(model.Event)
_batch_decoder: msgspec.msgpack.Decoder[Batch] = msgspec.msgpack.Decoder(Batch)
_client_frame_decoder: msgspec.msgpack.Decoder[ClientFrame] = msgspec.msgpack.Decoder(ClientFrame)
_server_frame_decoder: msgspec.msgpack.Decoder[ServerFrame] = msgspec.msgpack.Decoder(ServerFrame)

Buffer = Union[bytes, bytearray, memoryview, Raw]
_T = TypeVar("_T")


def _decode(decoder: msgspec.msgpack.Decoder[_T], data: Buffer, what: str, code: str) -> _T:
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid {what}: {error}", code=code) from None


def encode_request(request: model.Mutation | model.Read) -> bytes:
    return _encoder.encode(request)


def decode_mutation(data: Buffer) -> model.Mutation:
    """Return the request. Raises `Refused`: `invalid_request`, `too_many_operations`."""
    if len(data) > _UNCOUNTED_BYTES_MAX:
        _count_parts(data)
    return _decode(_mutation_decoder, data, "request", "invalid_request")


def decode_read(data: Buffer) -> model.Read:
    """Return the request. Raises `Refused`: `invalid_request`, `too_many_operations`."""
    if len(data) > _UNCOUNTED_BYTES_MAX:
        _count_parts(data)
    return _decode(_read_decoder, data, "read", "invalid_request")


# A request has room for a million parts, and decoding them would take half a second without a pause. So the parts of a
# larger request than this are counted first. The limits of `limits.py` are checked later, and are lower.
_UNCOUNTED_BYTES_MAX = 64 * 1024
_PARTS_MAX = 2 * model.COMMANDS_MAX
_Parts = Annotated[tuple[Raw, ...], msgspec.Meta(max_length=_PARTS_MAX)]


class _TxnParts(Struct, array_like=True):
    tag: int
    compare: _Parts = ()
    success: _Parts = ()
    failure: _Parts = ()


class _CommandsParts(Struct, array_like=True):
    tag: int
    root: Raw
    blocks: _Parts


class _BlockParts(Struct, array_like=True):
    database: int
    protocol: int
    commands: _Parts
    watched: _Parts = ()


_txn_parts, _commands_parts, _block_parts = map(msgspec.msgpack.Decoder, (_TxnParts, _CommandsParts, _BlockParts))


def _count_parts(request: Buffer) -> None:
    """Raise `Refused` if an encoded request has far too many parts. Decodes only the lists that hold them."""
    if len(request) > model.REQUEST_BYTES_MAX:
        raise request_too_large(len(request))
    count, waiting = 0, [(request, 1)]
    try:
        while waiting and count <= _PARTS_MAX:
            encoded, depth = waiting.pop()
            tag = _tag_of(encoded)
            if tag == model.Txn.__struct_config__.tag:
                txn = _txn_parts.decode(encoded)
                count += len(txn.compare) + len(txn.success) + len(txn.failure)
                count += _PARTS_MAX * (depth > model.TXN_DEPTH_MAX) + 1
                waiting += [(part, depth + 1) for part in (*txn.success, *txn.failure)]
            elif tag == model.RunCommands.__struct_config__.tag:
                blocks = map(_block_parts.decode, _commands_parts.decode(encoded).blocks)
                while count <= _PARTS_MAX and (block := next(blocks, None)) is not None:
                    count += 1 + len(block.commands) + len(block.watched)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        if "length <=" not in str(error):
            raise Refused(f"not a valid request: {error}", code="invalid_request") from None
        count = _PARTS_MAX + 1
    if count > _PARTS_MAX:
        raise Refused(
            f"this request has too many parts, or they are nested too deep; the limits are {model.TXN_OPERATIONS_MAX} "
            f"operations and {model.COMMANDS_MAX} commands",
            code="too_many_operations",
        )


def _tag_of(encoded: Buffer) -> int:
    """Return the first number of an encoded array, in whatever way msgpack allows to write the two."""
    head = bytes(memoryview(encoded)[:14]).ljust(14, b"\0")
    at = {0xDC: 3, 0xDD: 5}.get(head[0], 1)
    return head[at] if head[at] < 0x80 else int.from_bytes(head[at + 1 : at + 1 + (1 << head[at] % 4)])


def encode_result(result: model.Result) -> bytes:
    return _encoder.encode(result)


def decode_result(data: Buffer) -> model.Result:
    """Return the result. Raises `Refused(malformed_frame)`."""
    return _decode(_result_decoder, data, "result", "malformed_frame")


def is_refusal(result: Raw) -> bool:
    """Return True if an encoded result is an `ErrorResult`. Looks only at its tag."""
    return memoryview(result)[1] == _ERROR_TAG


def is_keep_alive(request: Buffer) -> bool:
    """Return True if an encoded mutation is a `KeepSession` or a `KeepLease`. Looks only at its tag."""
    view = memoryview(request)
    return len(view) > 1 and view[1] in _KEEP_TAGS


def encode_event(event: model.Event) -> bytes:
    return _encoder.encode(event)


def decode_events(events: list[Raw]) -> tuple[model.Event, ...]:
    """Return the events. Raises `Refused(malformed_frame)`."""
    return tuple(_decode(_event_decoder, event, "event", "malformed_frame") for event in events)


def encode_batch(
    log_time_ms: int, items: Sequence[RawBatchItem | RawActorItem], version: int, clocks: ClockStamp | None = None
) -> bytes:
    """Return an encoded `Batch`."""
    return _encoder.encode((version, log_time_ms, items) if clocks is None else (version, log_time_ms, items, clocks))


def decode_batch(data: Buffer) -> Batch:
    """Return the batch in a log entry's payload. Raises `Refused(invalid_request)`."""
    return _decode(_batch_decoder, data, "batch", "invalid_request")


def encode_frame(frame: Frame) -> bytes:
    """Return the whole frame: its length, then its body."""
    body = _encoder.encode(frame)
    return _LENGTH.pack(len(body)) + body


def decode_client_frame(body: Buffer) -> ClientFrame:
    """Return the frame. Raises `Refused`: `unknown_request` for a kind that this version does not know,
    `version_mismatch` for the hello of protocol 1, otherwise `malformed_frame`."""
    try:
        return _client_frame_decoder.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        code = "unknown_request" if "Invalid value" in str(error) and "`$[0]`" in str(error) else "malformed_frame"
        if code == "unknown_request" and _tag_of(body) == _RETIRED_HELLO_TAG:
            raise other_protocol(1) from None
        raise Refused(f"not a valid frame: {error}", code=code) from None


def other_protocol(protocol: int) -> Refused:
    """Return the refusal of a client that speaks another version of the protocol."""
    message = f"this node speaks protocol {PROTOCOL_VERSION}, and the client {protocol}; upgrade the older side"
    return Refused(message, code="version_mismatch")


def decode_server_frame(body: Buffer) -> ServerFrame:
    """Return the frame. Raises `Refused(malformed_frame)`."""
    return _decode(_server_frame_decoder, body, "frame", "malformed_frame")


def oversized(size: int, size_max: int) -> Refused:
    """Return the error for a frame whose length, its first four bytes, is over the limit.

    The code is `frame_too_large`, or `tls_not_offered` if these are the first bytes of a connection with TLS.
    """
    if size >> 16 == 0x1603:
        return Refused("this port does not use TLS, because its node has no certificate", code="tls_not_offered")
    return Refused(f"a frame of {size} bytes is over the limit of {size_max}", code="frame_too_large")


class FrameReader:
    """Cuts a stream of bytes into the bodies of frames. It does no input or output itself.

    It holds at most one frame of `FRAME_BYTES_MAX` and the data of the last `feed`. New data is only appended until the
    frame is complete. Otherwise, a stranger who sends a large frame byte by byte would keep the process busy with
    copies. `frame_bytes_max` may be changed at any time.
    """

    __slots__ = ("_buffer", "_need_bytes", "frame_bytes_max")

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._need_bytes = 0  # the buffer holds no complete frame before it has this size
        self.frame_bytes_max = frame_bytes_max

    @property
    def held_bytes(self) -> int:
        """The size of the frame that is not complete yet."""
        return len(self._buffer)

    def keep(self, data: bytes) -> None:
        """Take data without looking at it. The next `feed` yields its frames, also if it brings no data itself."""
        self._buffer += data

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield every body that is complete now. Raises the error of `oversized`."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._need_bytes:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        at, end, self._need_bytes = 0, len(data), 0
        try:
            while end - at >= 4:
                (size,) = _LENGTH.unpack_from(data, at)
                if size > self.frame_bytes_max:
                    raise oversized(size, self.frame_bytes_max)
                if end - at - 4 < size:
                    self._need_bytes = 4 + size
                    break
                body = data[at + 4 : at + 4 + size]
                at += 4 + size
                yield body
        finally:
            if at < end:
                self._buffer += data[at:]
