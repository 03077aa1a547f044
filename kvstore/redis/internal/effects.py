"""Script effects: the read set and write set of a batch of scripts.

A gateway runs scripts on a copy of the records. It could send their commands for every node to run again, but writing
the resulting records takes less than half as long. Where possible, it therefore sends `_EFFECTS packed` instead
(`redis/gateway/scripts/mirror.py`).

A node cannot interpret these records, so the client must have read and write access to the entire root. Such a client
could write the same records in a transaction anyway.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import DecodeError, Meta, Struct, msgpack

from kvstore.redis.protocol.errors import RequestRefused

# Checking and writing this much takes a node tens of milliseconds. Beyond that, the commands are usually smaller.
RECORDS_MAX = 4096
PACKED_BYTES_MAX = 256 * 1024


class Effects(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A conditional write. `written` maps each record key to its new value, or to None for a deletion.

    It is applied only if:

    - each record in `read` is still at the given revision (0 for a missing record), and
    - Redis time is certain and within `[from_ms, until_ms)`, so the same keys have expired as when the scripts ran.
    """

    read: Annotated[dict[bytes, int], Meta(max_length=RECORDS_MAX)]
    written: Annotated[dict[bytes, bytes | None], Meta(max_length=RECORDS_MAX)]
    from_ms: int
    until_ms: int


_decode = msgpack.Decoder(Effects).decode


def pack_if_small(effects: Effects) -> bytes | None:
    if max(len(effects.read), len(effects.written)) > RECORDS_MAX:
        return None
    packed = msgpack.encode(effects)
    return packed if len(packed) <= PACKED_BYTES_MAX else None


def unpack(packed: bytes) -> Effects:
    if len(packed) > PACKED_BYTES_MAX:
        raise RequestRefused(f"ERR the effects of scripts may have {PACKED_BYTES_MAX} bytes")
    try:
        return _decode(packed)
    except DecodeError:
        raise RequestRefused("ERR these are not the effects of scripts") from None
