"""The effects of scripts: the records that they have read, and those that they have written.

A gateway runs scripts on a copy of the records. It could then send their commands, and each node would run them again.
But to write the resulting records takes a node less than half as long. So the gateway sends the block
`_EFFECTS packed`, if it can (`redis/gateway/scripts/mirror.py`).

A node cannot tell what such records mean. So the client must be allowed to read and write all records of the root.
It could then write the same records with a transaction.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import DecodeError, Meta, Struct, msgpack

from kvstore.redis.protocol.errors import RequestRefused

# A node checks and writes this much in some tens of milliseconds. Larger effects are mostly larger than their commands.
RECORDS_MAX, PACKED_BYTES_MAX = 4096, 256 * 1024


class Effects(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """`written` has the new value of each record, or None if it is deleted. It takes effect only if:

    - each record in `read` has this revision. 0: there is no such record;
    - Redis time is sure, and is in `[from_ms, until_ms)`. So the same keys have expired as when the scripts ran.
    """

    read: Annotated[dict[bytes, int], Meta(max_length=RECORDS_MAX)]
    written: Annotated[dict[bytes, bytes | None], Meta(max_length=RECORDS_MAX)]
    from_ms: int
    until_ms: int


_decode = msgpack.Decoder(Effects).decode


def packed_if_small(effects: Effects) -> bytes | None:
    """Return the packed effects, or None if they are too large for a node."""
    if max(len(effects.read), len(effects.written)) > RECORDS_MAX:
        return None
    packed = msgpack.encode(effects)
    return packed if len(packed) <= PACKED_BYTES_MAX else None


def unpack(packed: bytes) -> Effects:
    """Return the effects that `packed_if_small` has encoded. Raises `RequestRefused`."""
    if len(packed) > PACKED_BYTES_MAX:
        raise RequestRefused(f"ERR the effects of scripts may have {PACKED_BYTES_MAX} bytes")
    try:
        return _decode(packed)
    except DecodeError:
        raise RequestRefused("ERR these are not the effects of scripts") from None
