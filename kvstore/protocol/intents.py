"""The requests for write intents. After a conflict, a transaction names its keys, and other writes of them wait.

The requests travel to the leader in an `Intent` frame, and never reach the log. The response to each is a `DoneResult`.
`server/writes/intents.py` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Union

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Add, Append, Delete, Put, Txn

# Writes of other clients wait for an intent. They must still be done within their default timeout, 5 s.
HOLD_MS_MAX = 2_000
# The longest timeout of a call.
WAIT_MS_MAX = 3_600_000
# The leader compares each new intent with all others. A transaction that uses more gets one for a part of its keys.
INTENT_KEYS_MAX, INTENT_RANGES_MAX, INTENT_BYTES_MAX = 256, 8, 64 * 1024

_Keys = Annotated[tuple[bytes, ...], Meta(max_length=INTENT_KEYS_MAX)]


class IntentBegin(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=70):
    """Ask for a write intent. `count` in the response is 1 if it is granted, and 0 if it was dropped while it waited.

    - `session`, `number`: the client's session, and a number of its choice. Together they name the intent.
    - `reads`, `ranges`, `writes`: the keys and ranges that the transaction reads, and the keys that it writes.
    - `wait_ms`: how long to wait for the intent. `hold_ms`: how long the intent may last.
    - `early`: respond before the earlier writes are applied. Local reads of `RunCommands` on this connection wait for
      these writes instead, so a gateway can start its scripts meanwhile.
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
    """Release an intent, or stop waiting for it. `seq` is the number of the commit that was sent just before, or 0.

    `count` in the response is 1 if the intent has held back a write or another intent.
    """

    session: int
    number: int
    seq: int = 0


IntentRequest = Union[IntentBegin, IntentEnd]

_decoder: msgspec.msgpack.Decoder[IntentRequest] = msgspec.msgpack.Decoder(IntentRequest)


def encode_intent(request: Struct) -> bytes:
    return msgspec.msgpack.encode(request)


def decode_intent(request: Raw) -> IntentRequest:
    """Return the request. Raises `Refused`: `request_too_large`, `invalid_request`."""
    if len(request) > INTENT_BYTES_MAX:
        raise Refused(f"a request for a write intent has at most {INTENT_BYTES_MAX} bytes", code="request_too_large")
    try:
        return _decoder.decode(request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid request for a write intent: {error}") from None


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
