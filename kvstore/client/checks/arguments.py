"""Argument validation, performed before anything is sent."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Literal, TypeVar

from kvstore.protocol.keys import Key, KeyPart, Value, key_bytes, value_bytes
from kvstore.protocol.model import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, Compare, Record, prefix_end

_K = TypeVar("_K")
_V = TypeVar("_V")

Level = Literal["linearizable", "local"]
Pairs = Mapping[_K, _V] | Iterable[tuple[_K, _V]]

# Longer than any caller would wait, but finite so that an abandoned call is eventually cleaned up.
TIMEOUT_MAX_S = 3600.0


def check_int(name: str, value: object) -> None:
    if type(value) is not int:
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")


def resolve_range(start: Key | None, end: Key | None, prefix: Key | None) -> tuple[bytes, bytes | None]:
    """Return `[start, end)` for explicit bounds or a prefix, defaulting to all keys.

    An `end` of None selects the single key `start`, and an empty one means no upper bound.
    """
    if prefix is not None:
        if start or end is not None:
            raise ValueError("pass either a prefix, or start and end, not both")
        prefix = key_bytes(prefix, "prefix")
        return prefix, prefix_end(prefix)
    if start is None:
        return b"", b"" if end is None else key_bytes(end, "end")
    start = key_bytes(start, "start")
    if end is not None:
        end = key_bytes(end, "end")
    return start, end


def default_record(key: Key, default: Value | None) -> Record | None:
    return None if default is None else Record(key_bytes(key), value_bytes(default, "default"), 0, 0, 0)


def encode_keys(name: str, keys: Iterable[Key | KeyPart], encode: Callable[[Any], bytes] = key_bytes) -> list[bytes]:
    """Encode several keys. A single key is rejected, because its characters or parts would be mistaken for keys."""
    if isinstance(keys, (str, bytes)) or (isinstance(keys, tuple) and not all(type(key) is bytes for key in keys)):
        raise TypeError(f'{name} must be a list, such as ["a", ("b", 1)]; a {type(keys).__name__} is a single key')
    return [encode(key) for key in keys]


def encode_delete_prefix(prefix: Key) -> bytes:
    """Encode a prefix for deletion. An empty prefix is rejected, because it often comes from an unset variable."""
    prefix = key_bytes(prefix, "prefix")
    if not prefix:
        raise ValueError('an empty prefix would delete every key; if this is intended, pass "" and end=""')
    return prefix


def check_callback(name: str, callback: object, *, awaited: bool = False) -> None:
    """Raise `TypeError` if calling `callback`, and awaiting the result if `awaited` is set, would not run its body."""
    if not callable(callback):
        raise TypeError(f"{name} must be a function, not {type(callback).__name__}: pass it without calling it")
    for function in (callback, type(callback).__call__):
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{name} is a generator function, so it would never run: remove `yield`")
        if inspect.iscoroutinefunction(function) and not awaited:
            raise TypeError(f"{name} is never awaited: use `def`, not `async def`")


def check_callback_result(name: str, result: object, *, awaited: bool = False) -> None:
    """Apply the checks of `check_callback` to a result, to catch functions hidden by a lambda or decorator."""
    if inspect.isasyncgen(result) or inspect.isgenerator(result):
        raise TypeError(f"{name} returned a generator, which would never run: remove `yield`")
    if awaited and not inspect.isawaitable(result):
        raise TypeError(f"{name} must be awaitable with an asyncio client: use `async def`, not `def`")
    if not awaited and inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"{name} returned a coroutine, which would never run: await it, or use `def`, not `async def`")


def check_awaited(name: str, value: object) -> None:
    """Raise `TypeError` if a callback has returned unfinished work, as in `return helper()` without `await`."""
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError(f"{name} returned a coroutine, which would never run: await it")
    # A task is meant to run in the background, whereas a plain future usually comes from `gather`.
    if asyncio.isfuture(value) and not isinstance(value, asyncio.Task) and not value.done():
        raise TypeError(f"{name} returned a future that has not finished: await it")


def validate_conditions(compare: Iterable[Compare]) -> tuple[Compare, ...]:
    if compare == ():
        return ()
    if isinstance(compare, Iterable):
        conditions = tuple(compare)
        if all(isinstance(condition, Compare) for condition in conditions):
            return conditions
    raise TypeError("compare must be a list of conditions: compare=[lock.held]")


def validate_timeout(timeout: float) -> float:
    _check_number("timeout", timeout)
    if not 0 < timeout <= TIMEOUT_MAX_S:
        raise ValueError(f"timeout must be greater than 0 and at most {TIMEOUT_MAX_S:.0f} seconds, not {timeout!r}")
    return timeout


def ttl_ms(ttl_s: float, name: str = "ttl_s") -> int:
    _check_number(name, ttl_s)
    if not LEASE_TTL_MS_MIN <= ttl_s * 1000 <= LEASE_TTL_MS_MAX:
        min_s = LEASE_TTL_MS_MIN / 1000
        max_s = LEASE_TTL_MS_MAX / 1000
        raise ValueError(f"lease TTL must be at least {min_s:g} and at most {max_s:.0f} seconds, not {ttl_s!r}")
    return round(ttl_s * 1000)


def lease_for(ttl: float) -> int:
    """Return a `lease` for `Put` and `Append` that makes the record expire after `ttl` seconds. See `Client.put`.

        await kv.txn(success=[kvstore.Put("code/ada", "1234", lease=kvstore.lease_for(60))])

    Raises `ValueError` if `ttl` is less than a second or more than ten years.
    """
    return -ttl_ms(ttl, "ttl")


def resolve_lease(lease: int, ttl: float | None) -> int:
    if type(lease) is not int:
        check_int("lease", lease)
    if ttl is None:
        return lease
    if lease:
        raise ValueError("pass either ttl or lease, not both")
    return lease_for(ttl)


def validate_wait(wait_s: float | None) -> float | None:
    """Validate and return a wait in seconds. None means no limit."""
    if wait_s is None:
        return None
    _check_number("wait_s", wait_s)
    if not wait_s >= 0:
        raise ValueError(f"wait_s must be 0 or more, not {wait_s!r}")
    return wait_s


def _check_number(name: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise TypeError(f"{name} must be a number, not {type(value).__name__}")


def iter_pairs(items: Pairs[_K, _V]) -> Iterable[tuple[_K, _V]]:
    return items.items() if isinstance(items, Mapping) else map(_check_pair, items)


def _check_pair(item: tuple[_K, _V]) -> tuple[_K, _V]:
    """Return `item`, unless unpacking it would yield characters, a dictionary's keys, or parts in no fixed order."""
    if type(item) is not tuple and isinstance(item, (str, bytes, Mapping, Set)):
        raise TypeError(f"each item must be a (key, value) pair, not {type(item).__name__}")
    return item


def check_limit(limit: int, minimum: int = 0) -> None:
    check_int("limit", limit)
    if limit < minimum:
        raise ValueError(f"limit must be at least {minimum}" if minimum else "limit must not be negative")
