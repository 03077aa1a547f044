"""The sequential model of Redis strings, hashes, lists and sorted sets.

An operation is an atomic block of commands: a single command, a transaction or a script. Keys that are used together
form a *group*, and groups are checked independently.

The model produces RESP2 replies for the commands in `_COMMANDS`. Hash fields are unordered, so callers must sort them
before recording a reply.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

from msgspec import Struct

from tests.support.checkers.history import Entry
from tests.support.checkers.linearizability import UNKNOWN

Command = tuple[bytes, ...]
State = tuple[tuple[bytes, Any], ...]
"""Sorted (key, value) pairs. A string is stored as bytes, a list as a tuple, a hash as sorted (field, value) pairs, and
a sorted set as (score, member) pairs."""
_Keys = dict[bytes, Any]


class Block(Struct, frozen=True):
    """Commands that run atomically on one group of keys. The result is the tuple of their replies.

    With WATCH, the leading commands are reads that the client sent earlier, and `seen` contains their replies. The
    remaining commands take effect only if those replies still hold.
    """

    group: str
    commands: tuple[Command, ...]
    seen: tuple[Any, ...] = ()

    def __str__(self) -> str:
        commands = "; ".join(b" ".join(command).decode() for command in self.commands)
        return f"{self.group}: {commands}{' (watched)' if self.seen else ''}"


class RedisModel:
    initial: State = ()

    def key(self, operation: Block) -> Hashable:
        return operation.group

    def describe(self, state: State) -> str:
        return ", ".join(f"{name.decode()} = {value!r}" for name, value in state) or "no keys"

    def step(self, state: State, operation: Block, result: Any) -> tuple[bool, State]:
        keys = dict(state)
        replies = tuple([_COMMANDS[name](keys, *args) for name, *args in operation.commands])
        after = tuple(sorted(keys.items()))
        if result is UNKNOWN:
            return replies[: len(operation.seen)] == operation.seen and after != state, after
        return replies == result, after

    def filter_relevant(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        return [entry for entry in unknown if not all(command[0] in _READS for command in entry.operation.commands)]


def _put(keys: _Keys, name: bytes, members: Any) -> None:
    if members:
        keys[name] = members
    else:
        keys.pop(name, None)


def _get(keys: _Keys, name: bytes) -> bytes | None:
    return keys.get(name)


def _set(keys: _Keys, name: bytes, value: bytes) -> bytes:
    keys[name] = value
    return b"OK"


def _incrby(keys: _Keys, name: bytes, delta: bytes) -> int:
    total = int(keys.get(name, b"0")) + int(delta)
    keys[name] = b"%d" % total
    return total


def _delete(keys: _Keys, name: bytes) -> int:
    return int(keys.pop(name, None) is not None)


def _hset(keys: _Keys, name: bytes, *pairs: bytes) -> int:
    fields = dict(keys.get(name, ()))
    before = len(fields)
    fields.update(zip(pairs[::2], pairs[1::2], strict=True))
    keys[name] = tuple(sorted(fields.items()))
    return len(fields) - before


def _hincrby(keys: _Keys, name: bytes, field: bytes, delta: bytes) -> int:
    total = int(dict(keys.get(name, ())).get(field, b"0")) + int(delta)
    _hset(keys, name, field, b"%d" % total)
    return total


def _hdel(keys: _Keys, name: bytes, field: bytes) -> int:
    fields = dict(keys.get(name, ()))
    removed = fields.pop(field, None)
    _put(keys, name, tuple(sorted(fields.items())))
    return int(removed is not None)


def _hgetall(keys: _Keys, name: bytes) -> tuple[Any, ...]:
    return tuple(keys.get(name, ()))


def _lpush(keys: _Keys, name: bytes, *elements: bytes) -> int:
    keys[name] = elements[::-1] + keys.get(name, ())
    return len(keys[name])


def _rpush(keys: _Keys, name: bytes, *elements: bytes) -> int:
    keys[name] = keys.get(name, ()) + elements
    return len(keys[name])


def _lpop(keys: _Keys, name: bytes) -> bytes | None:
    elements = keys.get(name, ())
    _put(keys, name, elements[1:])
    return elements[0] if elements else None


def _rpop(keys: _Keys, name: bytes) -> bytes | None:
    elements = keys.get(name, ())
    _put(keys, name, elements[:-1])
    return elements[-1] if elements else None


def _blpop(keys: _Keys, name: bytes, _timeout: bytes) -> tuple[bytes, bytes] | None:
    element = _lpop(keys, name)
    return None if element is None else (name, element)


def _lrange(keys: _Keys, name: bytes, _start: bytes, _stop: bytes) -> tuple[bytes, ...]:
    return tuple(keys.get(name, ()))


def _zadd(keys: _Keys, name: bytes, score: bytes, member: bytes) -> int:
    others = [pair for pair in keys.get(name, ()) if pair[1] != member]
    is_new = len(others) == len(keys.get(name, ()))
    keys[name] = tuple(sorted([*others, (int(score), member)]))
    return int(is_new)


def _zpopmin(keys: _Keys, name: bytes) -> tuple[bytes, ...]:
    pairs = keys.get(name, ())
    _put(keys, name, pairs[1:])
    return _flatten(pairs[:1])


def _zrange(keys: _Keys, name: bytes, _start: bytes, _stop: bytes, _with_scores: bytes) -> tuple[bytes, ...]:
    return _flatten(keys.get(name, ()))


def _flatten(pairs: tuple[tuple[int, bytes], ...]) -> tuple[bytes, ...]:
    return tuple([part for score, member in pairs for part in (member, b"%d" % score)])


_COMMANDS: dict[bytes, Callable[..., Any]] = {
    b"GET": _get,
    b"SET": _set,
    b"INCRBY": _incrby,
    b"DEL": _delete,
    b"HSET": _hset,
    b"HINCRBY": _hincrby,
    b"HDEL": _hdel,
    b"HGETALL": _hgetall,
    b"LPUSH": _lpush,
    b"RPUSH": _rpush,
    b"LPOP": _lpop,
    b"RPOP": _rpop,
    b"BLPOP": _blpop,
    b"LRANGE": _lrange,  # always the whole list
    b"ZADD": _zadd,
    b"ZPOPMIN": _zpopmin,
    b"ZRANGE": _zrange,  # always the whole set, with scores
}
_READS = frozenset({b"GET", b"HGETALL", b"LRANGE", b"ZRANGE"})
