"""The requests with which transactions take turns after a conflict. `server/writes/intents.py` has the rules.

They travel to the leader in a `Read` frame, and never reach the log. The answer to each is a `DoneResult`. A node that
does not know them refuses them with `invalid_request`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Union

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Add, Append, Delete, Put, Txn

# Writes of other clients wait for a turn. They must still be done within their default timeout, 5 s.
HOLD_MS_MAX = 2_000
# The longest timeout of a call.
WAIT_MS_MAX = 3_600_000
# The leader compares each new turn with all others. A transaction that uses more gets a turn for a part of its keys.
TURN_KEYS_MAX, TURN_RANGES_MAX, TURN_BYTES_MAX = 256, 8, 64 * 1024

_Keys = Annotated[tuple[bytes, ...], Meta(max_length=TURN_KEYS_MAX)]


class TakeTurn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=70):
    """Wait for a turn. `count` in the answer is 1 if the turn has begun, and 0 if the client has lost its place.

    - `session`, `number`: the client's session, and a number of its choice. Together they name the turn.
    - `reads`, `ranges`, `writes`: the keys and ranges that the transaction reads, and the keys that it writes.
    - `wait_ms`: how long to wait for the turn. `hold_ms`: how long the turn may last.
    """

    session: int
    number: int
    reads: _Keys
    ranges: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=TURN_RANGES_MAX)]
    writes: _Keys
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]
    hold_ms: Annotated[int, Meta(ge=0, le=HOLD_MS_MAX)]


class TakeTurnEarly(TakeTurn, frozen=True, tag=72):
    """Like `TakeTurn`, but the answer may come before the earlier writes are applied. Local reads of commands on
    this connection wait for these writes instead. So a gateway can start its scripts meanwhile."""


class EndTurn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=71):
    """End a turn, or stop waiting for it. `seq` is the number of the commit that was sent just before, or 0.

    `count` in the answer is 1 if the turn has held back a write or another turn.
    """

    session: int
    number: int
    seq: int = 0


TurnRequest = Union[TakeTurn, EndTurn, TakeTurnEarly]

_TAGS = (bytes([70]), bytes([71]), bytes([72]))
_decoder: msgspec.msgpack.Decoder[TurnRequest] = msgspec.msgpack.Decoder(TurnRequest)


def encode_turn(request: Struct) -> bytes:
    return msgspec.msgpack.encode(request)


def is_turn(request: Raw) -> bool:
    """Return True if an encoded request is a `TurnRequest`. Looks only at its tag."""
    return memoryview(request)[1:2] in _TAGS


def decode_turn(request: Raw) -> TurnRequest:
    """Return the request. Raises `Refused`: `request_too_large`, `invalid_request`."""
    if len(request) > TURN_BYTES_MAX:
        raise Refused(f"a request for a turn has at most {TURN_BYTES_MAX} bytes", code="request_too_large")
    try:
        return _decoder.decode(request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid request for a turn: {error}") from None


def written_keys(request: object) -> Iterator[bytes]:
    """Yield the single keys that a request may write. For an `Append`, yield a key at the end of its prefix."""
    if isinstance(request, Txn):
        for operation in (*request.success, *request.failure):
            yield from written_keys(operation)
    elif isinstance(request, (Put, Add)):
        yield request.key
    elif isinstance(request, Append):
        yield request.prefix + b"\xff"
    elif isinstance(request, Delete) and request.end is None:
        yield request.start
