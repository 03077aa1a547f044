"""Encodes the return values of commands as RESP2 or RESP3, whichever the client has chosen.

| return value | RESP3 | RESP2 |
|---|---|---|
| `bytes` | a bulk string | the same |
| `str` | a status, such as `OK` | the same |
| `int` | an integer | the same |
| `float` | a double | a bulk string |
| `None` | null | a null string |
| `NULL_ARRAY` | null | a null array |
| a list or tuple | an array | the same |
| a `dict` | a map | an array of alternating names and values |
| `KeyedResults` | a map | an array of pairs |
| `Pairs` | an array of pairs | an array of alternating names and values |
| `Members` | a set | an array |
| `CommandError` | an error | the same |
| `bool` | a boolean | 1 or 0 |
| `BigNumber` | a big number | a bulk string |
| `Verbatim` | a verbatim string | a bulk string |

Only scripts return the last three.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Union

from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import format_float
from kvstore.work import paced


class NullArray:
    """The type of `NULL_ARRAY`."""


class Members(list[bytes]):
    """The members of a set, kept in a list because all replicas must produce the same reply."""


class Pairs(list[Any]):
    """(name, value) pairs, such as the members of a sorted set with their scores."""


class KeyedResults(dict[bytes, Any]):
    """Results by key name, such as the new entries of each stream."""


class BigNumber(bytes):
    """The digits of an integer that may exceed 64 bits."""


class Verbatim(bytes):
    """A string with a three-letter format: `txt` for plain text, or `mkd` for Markdown."""

    format = b"txt"


NULL_ARRAY = NullArray()
_PACED_ITEMS_MIN = 8  # shorter lists are not worth metering (`kvstore/work.py`)
# A reply must fit in the memory of both the client and the gateway.
REPLY_BYTES_MAX = 256 * 1024 * 1024
Reply = Union[bytes, str, int, float, None, NullArray, Sequence[Any], Mapping[Any, Any], CommandError]


class ReplyTooLarge(Exception):
    """A reply exceeds its size limit, for example because `MGET` repeats one large key a thousand times."""


def encode(reply: Reply, protocol: int = 3, bytes_max: int = REPLY_BYTES_MAX) -> bytes:
    """Encode a reply in RESP2 or RESP3. Raises `ReplyTooLarge` if a list or map exceeds `bytes_max`."""
    kind = type(reply)
    if kind is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)  # type: ignore[arg-type,str-format]
    if kind is int:
        return b":%d\r\n" % reply  # type: ignore[str-format]
    if kind is str:
        return b"+%b\r\n" % reply.encode()  # type: ignore[union-attr]
    if reply is None:
        return b"_\r\n" if protocol == 3 else b"$-1\r\n"
    buffer = bytearray()
    _encode_into(buffer, reply, protocol, bytes_max)
    return bytes(buffer)


def encode_all(replies: Iterable[Reply], protocol: int, bytes_max: int) -> bytes:
    """Encode several replies. Raises `ReplyTooLarge` as soon as their total size exceeds `bytes_max`."""
    parts = []
    for reply in replies:
        parts.append(encode(reply, protocol, bytes_max))
        bytes_max -= len(parts[-1])
        if bytes_max < 0:
            raise ReplyTooLarge
    return b"".join(parts)


def _encode_into(buffer: bytearray, reply: Any, protocol: int, bytes_max: int) -> None:
    if isinstance(reply, (list, tuple)):
        if protocol == 2 and isinstance(reply, Pairs):
            buffer.extend(b"*%d\r\n" % (2 * len(reply)))
            for pair in paced(reply, 4):
                _encode_items(buffer, pair, protocol, bytes_max)
        else:
            buffer.extend(b"%b%d\r\n" % (b"~" if protocol == 3 and isinstance(reply, Members) else b"*", len(reply)))
            _encode_items(buffer, reply, protocol, bytes_max)
    elif isinstance(reply, dict):
        if protocol == 2 and isinstance(reply, KeyedResults):
            _encode_into(buffer, list(reply.items()), protocol, bytes_max)
            return
        buffer.extend(b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply)))
        for pair in paced(reply.items(), 2):
            _encode_items(buffer, pair, protocol, bytes_max)
    elif isinstance(reply, float):
        text = format_float(reply)
        buffer.extend(b",%b\r\n" % text if protocol == 3 else b"$%d\r\n%b\r\n" % (len(text), text))
    elif isinstance(reply, CommandError):
        buffer.extend(encode_error(reply.text))
    elif reply is NULL_ARRAY:
        buffer.extend(b"_\r\n" if protocol == 3 else b"*-1\r\n")
    elif isinstance(reply, bool):
        buffer.extend((b"#t\r\n" if reply else b"#f\r\n") if protocol == 3 else b":%d\r\n" % reply)
    elif isinstance(reply, (BigNumber, Verbatim)):
        if protocol == 2:
            buffer.extend(encode(bytes(reply)))
        elif isinstance(reply, BigNumber):
            buffer.extend(b"(%b\r\n" % reply)
        else:
            buffer.extend(b"=%d\r\n%b:%b\r\n" % (len(reply) + 4, reply.format, reply))
    else:
        buffer.extend(encode(reply, protocol))


def _encode_items(buffer: bytearray, replies: Sequence[Any], protocol: int, bytes_max: int) -> None:
    for reply in replies if len(replies) < _PACED_ITEMS_MIN else paced(replies, 2):
        if type(reply) is bytes:
            buffer.extend(b"$%d\r\n%b\r\n" % (len(reply), reply))
        elif type(reply) is int:
            buffer.extend(b":%d\r\n" % reply)
        elif reply is None:
            buffer.extend(b"_\r\n" if protocol == 3 else b"$-1\r\n")
        else:
            _encode_into(buffer, reply, protocol, bytes_max)
        if len(buffer) > bytes_max:
            raise ReplyTooLarge


def encode_error(text: str) -> bytes:
    return b"-%b\r\n" % text.encode(errors="surrogateescape").replace(b"\r", b" ").replace(b"\n", b" ")
