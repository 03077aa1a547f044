"""Serialisation of the types in `model.py`. Everything is msgpack, validated by msgspec during decoding.

There are three formats:

1. **Requests and results** (`encode_request`, `decode_mutation`, `encode_result`, …).
2. **Batches**: the payload of a log entry,
   `[version, log_time_ms, [[session, seq, acked_below, request, credential_id], …]]`,
   optionally followed by a `ClockStamp`.
3. **Frames** of the native protocol: a 4-byte big-endian length, then one of the frame structs below. The request in a
   frame stays encoded (`Raw`), so the server can add it to a batch without re-encoding it. Responses may arrive out of
   order and are matched to requests by `id`.

Invalid input raises `Refused`: `malformed_frame`, `unknown_request` or `invalid_request`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, TypeVar, Union

import msgspec
from msgspec import Raw, Struct

from kvstore.protocol import model
from kvstore.protocol.errors import KvError, Refused, error_for
from kvstore.protocol.limits import request_too_large

PROTOCOL_VERSION = 3
PREVIOUS_PROTOCOL = 2  # the same without `model.DetailedError`
# Fits the largest possible message: an event whose new and previous records are both of the maximum size.
FRAME_BYTES_MAX = 2 * 1024 * 1024 + 64 * 1024
_LENGTH = struct.Struct(">I")


# --- batches: the payload of a log entry -----------------------------------------------------------------------------


class BatchItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """One request in a batch. Requests with `session` 0 are not deduplicated.

    `credential_id` identifies the secret or access key that the client authenticated with (`state/access/keys.py`).
    It is omitted for anonymous clients.
    """

    session: int
    seq: int
    acked_below: int
    request: model.Mutation
    credential_id: int = 0


class ClockStamp(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The clock readings from which command time is derived (`state/extension.py`).

    - `low_ms`, `high_ms`: bounds on the Unix time, confirmed by a majority of the nodes.
    - `elapsed_ms`: a lower bound on the time since the previous stamp.
    """

    low_ms: int
    high_ms: int
    elapsed_ms: int


class Batch(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The requests in one log entry. `version` is the cluster version when the entry was proposed."""

    version: int
    log_time_ms: int
    items: tuple[BatchItem, ...]
    clocks: ClockStamp | None = None


class RawBatchItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A `BatchItem` with an already encoded request, as written by the batcher."""

    session: int
    seq: int
    acked_below: int
    request: Raw


class RawAuthenticatedItem(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A `RawBatchItem` from an authenticated client."""

    session: int
    seq: int
    acked_below: int
    request: Raw
    credential_id: int


# --- frames, client to server ----------------------------------------------------------------------------------------


class Hello(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=12):
    """The first frame on a connection, answered by `Welcome`. An empty `cluster_id` accepts any cluster.

    `name` and `secret` are the client's access key. Both are empty if the client is anonymous or uses a certificate.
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
    """A mutation in a session. The client promises not to retry any `seq` below `acked_below`."""

    id: int
    session: int
    seq: int
    acked_below: int
    request: Raw


class ReadLevel:
    LINEARIZABLE = 0
    LOCAL = 1


class Read(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """A read-only request. A `LOCAL` read waits until the node has applied `min_revision`."""

    id: int
    level: int
    min_revision: int
    request: Raw


class StatusRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    """Ask for a `NodeStatus`. With `digest`, the node also hashes its whole state."""

    id: int
    digest: bool = False


class MemberAdd(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Add a learner. The leader rejects the request unless the new node's `cluster_id` matches its own."""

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
    """Remove a member. With `force`, do so even if a majority of the remaining members is not reachable."""

    id: int
    name: str
    force: bool = False


class TransferLeader(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=8):
    """Transfer leadership to `name`, or to a member of the leader's choice if `name` is empty."""

    id: int
    name: str = ""


class Watch(Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=9):
    """Subscribe to the events for a key or range, starting at `from_revision` (0 means now).

    The response is `Watching`. Events follow in frames with the same id until a `Failure` or `WatchCancel` ends the
    watch. `future` allows a `from_revision` that the store has not reached yet. `window_bytes` is the flow control
    window, which `WatchCredit` replenishes.

    To resume a watch, pass the last `fingerprint` received. If it does not match the history, the watch is rejected
    with `revision_compacted`.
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
    """Return `size_bytes` to the flow control window of watch `id`. There is no response."""

    id: int
    size_bytes: int


class WatchCancel(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=11):
    """Cancel watch `id`. There is no response, and frames already in flight may still arrive."""

    id: int


class Intent(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=14):
    """Acquire or release a write intent on the leader. `request` is an `intents.IntentRequest`."""

    id: int
    request: Raw


RelayableFrame = Union[Write, Read, Intent, StatusRequest, MemberAdd, MemberPromote, MemberRemove, TransferLeader]
"""A frame that can be relayed, because it receives exactly one response."""


class Relayed(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=13):
    """Forward `frame` to the leader, or to the member whose client address is `to`, and relay the response.

    Send this only to a node that reports `relays` in its status.
    """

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
    """The encoded `model.Result` of a request, which may be an `ErrorResult`."""

    id: int
    result: Raw


class Failure(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """Sent instead of a result when the request was not accepted or its outcome is unknown.

    `leader` is the leader's address if the code is `not_leader`. An `id` of 0 reports a connection error, after which
    the server closes the connection.
    """

    id: int
    code: str
    message: str
    leader: str = ""


class StatusAnswer(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    id: int
    status: model.NodeStatus


class AdminAnswer(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Confirms a membership change or leadership transfer. `members` is the resulting configuration."""

    id: int
    members: tuple[model.Member, ...] = ()


class Watching(Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=6):
    """Confirms that a watch is open and will deliver events starting at `from_revision`."""

    id: int
    from_revision: int
    fingerprint: model.Fingerprint | None = None


class WatchEvents(
    Struct, array_like=True, forbid_unknown_fields=True, omit_defaults=True, frozen=True, gc=False, tag=7
):
    """Events for watch `id`, in order. They consume `size_bytes` of the flow control window.

    All events up to `revision` have now been sent, unless `more` is true. In that case, the remaining events of
    `revision` follow in the next frame, which is empty if none turn out to be left.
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
    """Reports that all watches on the connection, except those in `behind`, have reached `revision`. `id` is 0."""

    id: int
    revision: int
    behind: tuple[int, ...] = ()
    fingerprint: model.Fingerprint | None = None


ServerFrame = Union[Welcome, Answer, Failure, StatusAnswer, AdminAnswer, Watching, WatchEvents, WatchProgress]


class RawWatchEvents(Struct, array_like=True, omit_defaults=True, frozen=True, gc=False, tag=7):
    """A `WatchEvents` with already encoded events, as sent by the watch hub."""

    id: int
    revision: int
    events: list[Raw]
    size_bytes: int
    more: bool = False
    fingerprint: model.Fingerprint | None = None


SentFrame = Union[ServerFrame, RawWatchEvents]
"""A frame that the server sends."""
Frame = Union[ClientFrame, SentFrame]

# Requests and results are encoded as short arrays, so the tag is the second byte.
_DETAILED_ERROR_TAG = 126
_ERROR_TAGS = (_DETAILED_ERROR_TAG, 127)
# KeepSession and KeepLease.
_KEEP_ALIVE_TAGS = (18, 23)

_encoder = msgspec.msgpack.Encoder()
_mutation_decoder: msgspec.msgpack.Decoder[model.Mutation] = msgspec.msgpack.Decoder(model.Mutation)
_read_decoder: msgspec.msgpack.Decoder[model.Read] = msgspec.msgpack.Decoder(model.Read)
_result_decoder: msgspec.msgpack.Decoder[model.Result] = msgspec.msgpack.Decoder(model.Result)
_error_decoder = msgspec.msgpack.Decoder(model.DetailedError)
_event_decoder: msgspec.msgpack.Decoder[model.Event] = msgspec.msgpack.Decoder(model.Event)
_batch_decoder: msgspec.msgpack.Decoder[Batch] = msgspec.msgpack.Decoder(Batch)
_client_frame_decoder: msgspec.msgpack.Decoder[ClientFrame] = msgspec.msgpack.Decoder(ClientFrame)
_server_frame_decoder: msgspec.msgpack.Decoder[ServerFrame] = msgspec.msgpack.Decoder(ServerFrame)

Buffer = Union[bytes, bytearray, memoryview, Raw]
_T = TypeVar("_T")


def _decode(decoder: msgspec.msgpack.Decoder[_T], data: Buffer, label: str, code: str) -> _T:
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid {label}: {error}", code=code) from None


def encode_request(request: model.Mutation | model.Read) -> bytes:
    return _encoder.encode(request)


def decode_mutation(data: Buffer) -> model.Mutation:
    """Decode a write request. Raises `Refused`: `invalid_request`, `request_too_large`, `too_many_operations`."""
    if len(data) > _PRECHECK_THRESHOLD_BYTES:
        _check_part_count(data)
    return _decode(_mutation_decoder, data, "request", "invalid_request")


def decode_read(data: Buffer) -> model.Read:
    """Decode a read request. Raises `Refused`: `invalid_request`, `request_too_large`, `too_many_operations`."""
    if len(data) > _PRECHECK_THRESHOLD_BYTES:
        _check_part_count(data)
    return _decode(_read_decoder, data, "read", "invalid_request")


# A request can contain a million operations, and decoding them would block for half a second. Requests above this size
# therefore have their parts counted first. The stricter limits in `limits.py` are checked after decoding.
_PRECHECK_THRESHOLD_BYTES = 64 * 1024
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


def _check_part_count(request: Buffer) -> None:
    """Raise `Refused` if an encoded request has far too many parts, without decoding the parts themselves."""
    if len(request) > model.REQUEST_BYTES_MAX:
        raise request_too_large(len(request))
    count = 0
    stack = [(request, 1)]
    try:
        while stack and count <= _PARTS_MAX:
            encoded, depth = stack.pop()
            tag = _peek_tag(encoded)
            if tag == model.Txn.__struct_config__.tag:
                txn = _txn_parts.decode(encoded)
                count += len(txn.compare) + len(txn.success) + len(txn.failure)
                count += (_PARTS_MAX + 1) * (depth > model.TXN_DEPTH_MAX)
                stack += [(part, depth + 1) for part in (*txn.success, *txn.failure)]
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
            f"this request has too many parts or is nested too deeply; the limits are {model.TXN_OPERATIONS_MAX} "
            f"operations and {model.COMMANDS_MAX} commands",
            code="too_many_operations",
        )


def _peek_tag(encoded: Buffer) -> int:
    """Return the integer that starts an encoded array, accepting any msgpack encoding of the array and the integer."""
    head = bytes(memoryview(encoded)[:14]).ljust(14, b"\0")
    offset = {0xDC: 3, 0xDD: 5}.get(head[0], 1)
    return (
        head[offset] if head[offset] < 0x80 else int.from_bytes(head[offset + 1 : offset + 1 + (1 << head[offset] % 4)])
    )


def encode_result(result: model.Result) -> bytes:
    return _encoder.encode(result)


def decode_result(data: Buffer) -> model.Result:
    return _decode(_result_decoder, data, "result", "malformed_frame")


def is_error_result(result: Raw) -> bool:
    """Return whether an encoded result is an `ErrorResult`, without decoding it."""
    return memoryview(result)[1] in _ERROR_TAGS


def to_exception(response: model.ErrorResult | Failure) -> KvError:
    error = error_for(response.code, response.message, () if isinstance(response, Failure) else response.operation)
    return error._with_facts(response.facts if isinstance(response, model.DetailedError) else None)


def without_facts(result: bytes) -> bytes:
    """Return an encoded result as the previous release encodes it, which has no `DetailedError`."""
    if result[1] != _DETAILED_ERROR_TAG:
        return result
    error = _error_decoder.decode(result)
    return _encoder.encode(model.ErrorResult(error.code, error.message, error.operation))


def for_previous_release(frame: ServerFrame) -> ServerFrame:
    return Answer(frame.id, Raw(without_facts(bytes(frame.result)))) if isinstance(frame, Answer) else frame


def replicated_part(result: bytes) -> bytes:
    """Return the part of an encoded result that replicas must agree on, which omits a `DetailedError`'s message."""
    if result[1] != _DETAILED_ERROR_TAG:
        return result
    return _encoder.encode(msgspec.structs.replace(_error_decoder.decode(result), message=""))


def counted_bytes(result: bytes) -> int:
    """Return the size that an encoded result counts for in replicated limits, whatever the wording of its message."""
    # The factor leaves room for the message, which takes up to four bytes for each byte of a key that it quotes.
    return 8 * len(replicated_part(result)) if result[1] == _DETAILED_ERROR_TAG else len(result)


def is_keep_alive(request: Buffer) -> bool:
    """Return whether an encoded mutation is a `KeepSession` or `KeepLease`, without decoding it."""
    view = memoryview(request)
    return len(view) > 1 and view[1] in _KEEP_ALIVE_TAGS


def encode_event(event: model.Event) -> bytes:
    return _encoder.encode(event)


def decode_events(events: list[Raw]) -> tuple[model.Event, ...]:
    return tuple(_decode(_event_decoder, event, "event", "malformed_frame") for event in events)


def encode_batch(
    log_time_ms: int,
    items: Sequence[RawBatchItem | RawAuthenticatedItem],
    version: int,
    clocks: ClockStamp | None = None,
) -> bytes:
    return _encoder.encode((version, log_time_ms, items) if clocks is None else (version, log_time_ms, items, clocks))


def decode_batch(data: Buffer) -> Batch:
    return _decode(_batch_decoder, data, "batch", "invalid_request")


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame, including its length prefix."""
    body = _encoder.encode(frame)
    return _LENGTH.pack(len(body)) + body


def decode_client_frame(body: Buffer) -> ClientFrame:
    """Decode a frame sent by a client.

    Raises `Refused`: `unknown_request` for an unknown frame type, and `malformed_frame` otherwise.
    """
    try:
        return _client_frame_decoder.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        code = "unknown_request" if "Invalid value" in str(error) and "`$[0]`" in str(error) else "malformed_frame"
        raise Refused(f"not a valid frame: {error}", code=code) from None


def protocol_mismatch(protocol: int) -> Refused:
    message = f"this node speaks protocol {PROTOCOL_VERSION}, but the client speaks {protocol}; upgrade the older side"
    return Refused(message, code="version_mismatch")


def decode_server_frame(body: Buffer) -> ServerFrame:
    return _decode(_server_frame_decoder, body, "frame", "malformed_frame")


def frame_size_error(size: int, size_max: int) -> Refused:
    """Return the error for an oversized length prefix, which may really be the start of a TLS handshake."""
    if size >> 16 == 0x1603:
        return Refused("this port does not use TLS, because its node has no certificate", code="tls_not_offered")
    return Refused(f"a frame of {size} bytes is over the limit of {size_max}", code="frame_too_large")


class FrameReader:
    """Splits a byte stream into frame bodies. Performs no I/O.

    Buffers at most one frame plus the data from the last `feed`. The buffer is not copied until the frame is complete,
    so an attacker cannot cause quadratic work by sending a large frame byte by byte. `frame_bytes_max` may be changed
    at any time.
    """

    __slots__ = ("_buffer", "_need_bytes", "frame_bytes_max")

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._need_bytes = 0  # buffer size at which the pending frame is complete
        self.frame_bytes_max = frame_bytes_max

    @property
    def held_bytes(self) -> int:
        return len(self._buffer)

    def append(self, data: bytes) -> None:
        """Buffer data without parsing it. The next `feed` yields its frames, even if called with no data."""
        self._buffer += data

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the body of each complete frame. Raises `Refused` if a frame is too large."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._need_bytes:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        offset = 0
        end = len(data)
        self._need_bytes = 0
        try:
            while end - offset >= 4:
                (size,) = _LENGTH.unpack_from(data, offset)
                if size > self.frame_bytes_max:
                    raise frame_size_error(size, self.frame_bytes_max)
                if end - offset - 4 < size:
                    self._need_bytes = 4 + size
                    break
                body = data[offset + 4 : offset + 4 + size]
                offset += 4 + size
                yield body
        finally:
            if offset < end:
                self._buffer += data[offset:]
