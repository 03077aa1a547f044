"""Write intent requests. After a conflict, a transaction can declare its keys so that competing writes wait for it.

The requests are sent to the leader in an `Intent` frame and never enter the log. Each returns a `DoneResult`. See
`server/writes/intents.py` for the rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Union, assert_never

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    Add,
    Append,
    ControlRequest,
    Delete,
    Mutation,
    Put,
    PutOnce,
    Range,
    RunCommands,
    SetIndex,
    Txn,
)

# Writes that wait for an intent must still complete within the default timeout of 5 s.
HOLD_MS_MAX = 2_000
# The maximum timeout of a client call.
WAIT_MS_MAX = 3_600_000
# Limited because the leader compares each new intent with all others. A larger transaction declares only some keys.
INTENT_KEYS_MAX = 256
INTENT_RANGES_MAX = 8
INTENT_BYTES_MAX = 64 * 1024

_Keys = Annotated[tuple[bytes, ...], Meta(max_length=INTENT_KEYS_MAX)]


class IntentBegin(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=70):
    """Acquire a write intent. `count` in the response is 1 if it was granted, or 0 if it was dropped while waiting.

    - `session`, `number`: the client's session and a number of its choice, which together identify the intent.
    - `reads`, `ranges`, `writes`: the keys and ranges that the transaction reads, and the keys that it writes. For a
      lookup, send its collection's range, which any ranges of that collection's index entries then narrow down.
    - `wait_ms`, `hold_ms`: the maximum time to wait for the intent, and to hold it.
    - `early`: respond before earlier writes are applied. Local `RunCommands` reads on this connection wait for those
      writes instead, which lets a gateway start its scripts in the meantime.
    """

    session: int
    number: int
    reads: _Keys
    ranges: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=INTENT_RANGES_MAX)]
    writes: _Keys
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]
    hold_ms: Annotated[int, Meta(ge=0, le=HOLD_MS_MAX)]
    early: bool = False


class IntentEnd(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=71):
    """Release an intent, or stop waiting for it. `seq` is the sequence number of the commit just sent, or 0.

    `count` in the response is 1 if the intent delayed a write or another intent.
    """

    session: int
    number: int
    seq: int = 0


IntentRequest = Union[IntentBegin, IntentEnd]

_decoder: msgspec.msgpack.Decoder[IntentRequest] = msgspec.msgpack.Decoder(IntentRequest)


def encode_intent(request: Struct) -> bytes:
    return msgspec.msgpack.encode(request)


def decode_intent(request: Raw) -> IntentRequest:
    """Decode an intent request. Raises `Refused`: `request_too_large`, `invalid_request`."""
    if len(request) > INTENT_BYTES_MAX:
        raise Refused(f"a write intent request must not exceed {INTENT_BYTES_MAX} bytes", code="request_too_large")
    try:
        return _decoder.decode(request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid write intent request: {error}") from None


def written_keys(request: Mutation, *, with_deletes: bool = True) -> Iterator[bytes]:
    """Yield the individual keys that a request may write. For an `Append`, yield a key at the end of its prefix."""
    if isinstance(request, Txn):
        for operation in (*request.success, *request.failure):
            yield from written_keys(operation, with_deletes=with_deletes)
    elif isinstance(request, (Put, Add)):
        yield request.key
    elif isinstance(request, Append):
        yield request.prefix + b"\xff"
    elif isinstance(request, Delete):
        if request.end is None and with_deletes:
            yield request.start
    elif not isinstance(
        request, (Range, PutOnce, RunCommands, ControlRequest, SetIndex)
    ):  # see `Extension.written_keys`
        assert_never(request)


def written_values(request: Mutation) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key, as in `written_keys`, and the value of each record that a request may put or append."""
    if isinstance(request, Txn):
        for operation in (*request.success, *request.failure):
            yield from written_values(operation)
    elif isinstance(request, (Put, Append)):
        yield next(written_keys(request)), request.value
    elif not isinstance(request, (Add, Delete, Range, PutOnce, RunCommands, ControlRequest, SetIndex)):
        assert_never(request)
