"""Conversion between command replies and Lua values.

A script that has called `redis.setresp(3)` gets the values in the last column.

| reply | Lua value | after `setresp(3)` |
|---|---|---|
| `bytes`, `int` | a string, a number | the same |
| `str` | `{ok = text}` | the same |
| `CommandError` | `{err = text}` | the same |
| `None`, `NULL_ARRAY` | `false` | `nil` |
| `float` | a string | `{double = number}` |
| a list | an array | the same |
| `Members` | an array | `{set = {member = true}}` |
| a `dict` | an array of alternating names and values | `{map = {name = value}}` |
| `KeyedResults` | an array of pairs | `{map = {name = value}}` |
| `Pairs` | an array of alternating names and values | an array of pairs |
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import format_float
from kvstore.redis.protocol.reply import NULL_ARRAY, BigNumber, KeyedResults, Members, Pairs, Reply, Verbatim


def to_lua(reply: Any, protocol: int, table: Callable[[Any], Any]) -> Any:
    """Convert a reply to a Lua value. `table` builds a Lua table from a list or dict."""
    if type(reply) is bytes or type(reply) is int:
        return reply
    if reply is None or reply is NULL_ARRAY:
        return None if protocol == 3 else False
    if isinstance(reply, str):
        return table({b"ok": reply.encode()})
    if isinstance(reply, float):
        return table({b"double": reply}) if protocol == 3 else format_float(reply)
    if isinstance(reply, CommandError):
        return table({b"err": to_bytes(reply.text)})
    if isinstance(reply, dict):
        if protocol == 3:
            return table({b"map": table({name: to_lua(value, 3, table) for name, value in reply.items()})})
        reply = (
            list(reply.items())
            if isinstance(reply, KeyedResults)
            else [part for pair in reply.items() for part in pair]
        )
    elif protocol == 3 and isinstance(reply, Members):
        return table({b"set": table(dict.fromkeys(reply, True))})
    elif protocol == 2 and isinstance(reply, Pairs):
        reply = [part for pair in reply for part in pair]
    return table([part if type(part) is bytes else to_lua(part, protocol, table) for part in reply])


def to_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def to_str(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def from_lua(values: list[Any]) -> Reply:
    """Rebuild a reply from its flattened form (see `lualib/replies.lua`)."""
    # Fast path: a tagged value takes at least three slots, so if the lengths agree, this is an array of scalars.
    if values[0] is True and values[1] == b"*" and values[2] == len(values) - 3:
        return [to_int64(part) if type(part) is float else part for part in values[3:]]
    return _read_value(iter(values))


def _read_value(values: Iterator[Any]) -> Reply:
    value = next(values)
    if value is not True:
        return to_int64(value) if type(value) is float else value
    kind = next(values)
    content = next(values)
    if kind == b"*":
        return [_read_value(values) for _ in range(content)]
    if kind == b"+":
        status: str = content.decode(errors="replace")
        return status.replace("\r", " ").replace("\n", " ")
    if kind == b"-":
        return CommandError(to_str(content))
    if kind == b"%":
        return {_to_hashable(_read_value(values)): _read_value(values) for _ in range(content)}
    if kind == b"~":
        return Members([_read_value(values) for _ in range(content)])  # type: ignore[misc]
    if kind == b",":
        return float(content)
    if kind == b"(":
        return BigNumber(content.replace(b"\r", b" ").replace(b"\n", b" "))
    if kind == b"=":
        text = Verbatim(next(values))
        text.format = content[:3].ljust(3)
        return text
    return bool(content)


def to_int64(number: float) -> int:
    """Truncate a number to an integer. As in Redis, values outside the 64-bit range become `INT64_MIN`."""
    return int(number) if INT64_MIN <= number <= INT64_MAX else INT64_MIN


class _MapKey(dict[Any, Any]):
    """A map that is a key of another map. Like a Lua table, it is hashed by identity."""

    __hash__ = object.__hash__  # type: ignore[assignment]


def _to_hashable(reply: Reply) -> Any:
    if isinstance(reply, dict):
        return _MapKey(reply)
    return tuple(map(_to_hashable, reply)) if isinstance(reply, list) else reply
