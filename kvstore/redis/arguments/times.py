"""Expiry times and timeouts in the arguments of commands."""

from __future__ import annotations

import math

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.arguments.registry import Args
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import integer, real
from kvstore.redis.storage.database import Database

# Option -> milliseconds in its unit, and whether the time counts from now on.
_OPTIONS = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}


def is_time_option(option: bytes) -> bool:
    """Return whether this option, in capitals, sets an expiry time by the argument that follows it."""
    return option in _OPTIONS


def deadline(db: Database, command: str, option: bytes, text: bytes) -> int:
    """Return the time at which a key expires, in milliseconds of Redis time.

    Raises `CommandError` unless the number is positive.
    """
    unit_ms, is_relative = _OPTIONS[option]
    deadline_ms = deadline_or_past(db, command, unit_ms, text, is_relative=is_relative)
    if integer(text) <= 0:
        raise _invalid(command)
    return deadline_ms


def deadline_or_past(db: Database, command: str, unit_ms: int, text: bytes, *, is_relative: bool) -> int:
    """Return the same for EXPIRE and its like, which delete the key if the time is over."""
    deadline_ms = time_ms = integer(text) * unit_ms
    if is_relative:
        deadline_ms += db.shared.lives_from_ms if time_ms > 0 else db.now_ms
        db.shared.relative_deadlines.append(deadline_ms)
    if time_ms < INT64_MIN or deadline_ms > INT64_MAX:
        raise _invalid(command)
    return deadline_ms


def timeout(text: bytes) -> float:
    """Return for how many seconds a command may wait. 0: for ever. Raises `CommandError`."""
    wait_ms = 1000 * real(text, "ERR timeout is not a float or out of range")
    if not -1 < wait_ms < INT64_MAX:
        raise CommandError("ERR timeout is negative")  # Redis says so as well if it is too large
    return max(0, math.ceil(wait_ms)) / 1000


def _invalid(command: str) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{command}' command")


def last_timeout(args: Args) -> float:
    """Return the last argument as a timeout. Raises `CommandError`."""
    return timeout(args[-1])
