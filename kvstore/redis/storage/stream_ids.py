"""Stream entry ids: a time in milliseconds and a sequence number, such as `1526919030474-55`.

Internally, an id is two big-endian unsigned 64-bit integers, so ids sort as bytes and can be used in member names.
"""

from __future__ import annotations

import struct

from kvstore.redis.protocol.errors import CommandError

LOWEST, HIGHEST = bytes(16), b"\xff" * 16
_TWO = struct.Struct(">QQ")
_NUMBER_MAX = 2**64 - 1
_TEXT_BYTES_MAX = 127  # Redis rejects longer ids


def written(entry_id: bytes) -> bytes:
    """Return the id as clients see it."""
    return b"%d-%d" % _TWO.unpack(entry_id)


def of_time(time_ms: int) -> bytes:
    """Return the first id of a millisecond."""
    return _TWO.pack(time_ms, 0)


def after(entry_id: bytes) -> bytes:
    """Return the next id. `entry_id` must not be `HIGHEST`."""
    return (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def before(entry_id: bytes) -> bytes:
    """Return the previous id. `entry_id` must not be `LOWEST`."""
    return (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


def read(text: bytes, missing: int = 0) -> bytes:
    """Parse an id whose sequence number is optional. Raises `CommandError`."""
    time, dash, number = text.partition(b"-")
    if len(text) > _TEXT_BYTES_MAX:
        raise _invalid()
    try:
        return _TWO.pack(_unsigned(time), _unsigned(number) if dash else missing)
    except struct.error:  # a number is too large
        raise _invalid() from None


def read_new(text: bytes) -> bytes:
    """Parse the id argument of XADD. For `<time>-*`, return only the first 8 bytes. Raises `CommandError`."""
    return read(text[:-2])[:8] if text.endswith(b"-*") and text.count(b"-") == 1 else read(text)


def read_any(text: bytes, missing: int = 0) -> bytes:
    """Parse an id, also accepting `-` for the lowest id and `+` for the highest."""
    if text == b"-":
        return LOWEST
    return HIGHEST if text == b"+" else read(text, missing)


def read_first(text: bytes) -> bytes:
    """Return the first id of a range. A `(` prefix makes the bound exclusive. Raises `CommandError`."""
    if text[:1] != b"(" or len(text) == 1:
        return read_any(text)
    limit = read(text[1:])
    if limit == HIGHEST:
        raise CommandError("ERR invalid start ID for the interval")
    return after(limit)


def read_last(text: bytes) -> bytes:
    """Return the last id of a range. A `(` prefix makes the bound exclusive. Raises `CommandError`."""
    if text[:1] != b"(" or len(text) == 1:
        return read_any(text, _NUMBER_MAX)
    limit = read(text[1:], _NUMBER_MAX)
    if limit == LOWEST:
        raise CommandError("ERR invalid end ID for the interval")
    return before(limit)


def _unsigned(text: bytes) -> int:
    if not text.isdigit():
        text = text.lstrip().removeprefix(b"+")  # Redis also accepts forms such as " +5"
        if not text.isdigit():
            raise _invalid()
    return int(text)


def _invalid() -> CommandError:
    return CommandError("ERR Invalid stream ID specified as stream command argument")
