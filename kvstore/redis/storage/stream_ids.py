"""Stream entry ids: a time in milliseconds and a sequence number, such as `1526919030474-55`.

Internally, an id is two big-endian unsigned 64-bit integers, so ids sort as bytes and can be used in member names.
"""

from __future__ import annotations

import struct

from kvstore.redis.protocol.errors import CommandError

LOWEST, HIGHEST = bytes(16), b"\xff" * 16
_ID_STRUCT = struct.Struct(">QQ")
_SEQUENCE_MAX = 2**64 - 1
_TEXT_BYTES_MAX = 127  # Redis rejects longer ids


def to_text(entry_id: bytes) -> bytes:
    return b"%d-%d" % _ID_STRUCT.unpack(entry_id)


def from_time(time_ms: int) -> bytes:
    """Return the first id of a millisecond."""
    return _ID_STRUCT.pack(time_ms, 0)


def successor(entry_id: bytes) -> bytes:
    """Return the next id. `entry_id` must not be `HIGHEST`."""
    return (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def predecessor(entry_id: bytes) -> bytes:
    """Return the previous id. `entry_id` must not be `LOWEST`."""
    return (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


def parse(text: bytes, default_sequence: int = 0) -> bytes:
    """Parse an id whose sequence number is optional. Raises `CommandError`."""
    time, dash, sequence = text.partition(b"-")
    if len(text) > _TEXT_BYTES_MAX:
        raise _invalid_id()
    try:
        return _ID_STRUCT.pack(_parse_unsigned(time), _parse_unsigned(sequence) if dash else default_sequence)
    except struct.error:  # a number is too large
        raise _invalid_id() from None


def parse_partial(text: bytes) -> bytes:
    """Parse the id argument of XADD. For `<time>-*`, return only the first 8 bytes. Raises `CommandError`."""
    return parse(text[:-2])[:8] if text.endswith(b"-*") and text.count(b"-") == 1 else parse(text)


def parse_bound(text: bytes, default_sequence: int = 0) -> bytes:
    if text == b"-":
        return LOWEST
    return HIGHEST if text == b"+" else parse(text, default_sequence)


def parse_range_start(text: bytes) -> bytes:
    """Return the first id of a range. A `(` prefix makes the bound exclusive. Raises `CommandError`."""
    if text[:1] != b"(" or len(text) == 1:
        return parse_bound(text)
    bound = parse(text[1:])
    if bound == HIGHEST:
        raise CommandError("ERR invalid start ID for the interval")
    return successor(bound)


def parse_range_end(text: bytes) -> bytes:
    """Return the last id of a range. A `(` prefix makes the bound exclusive. Raises `CommandError`."""
    if text[:1] != b"(" or len(text) == 1:
        return parse_bound(text, _SEQUENCE_MAX)
    bound = parse(text[1:], _SEQUENCE_MAX)
    if bound == LOWEST:
        raise CommandError("ERR invalid end ID for the interval")
    return predecessor(bound)


def _parse_unsigned(text: bytes) -> int:
    if not text.isdigit():
        text = text.lstrip().removeprefix(b"+")  # Redis also accepts forms such as " +5"
        if not text.isdigit():
            raise _invalid_id()
    return int(text)


def _invalid_id() -> CommandError:
    return CommandError("ERR Invalid stream ID specified as stream command argument")
