"""Parsers for expiry times and timeouts."""

from __future__ import annotations

import math

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.arguments.registry import Args
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import parse_float, parse_int
from kvstore.redis.storage.database import Database

# Maps each option to its unit in milliseconds, and whether the time is relative.
_EXPIRY_OPTIONS = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}


def is_expiry_option(option: bytes) -> bool:
    return option in _EXPIRY_OPTIONS


def parse_deadline(db: Database, command: str, option: bytes, text: bytes) -> int:
    """Parse an expiry option with a positive value into a deadline, in milliseconds of Redis time."""
    unit_ms, is_relative = _EXPIRY_OPTIONS[option]
    deadline_ms = parse_signed_deadline(db, command, unit_ms, text, is_relative=is_relative)
    if parse_int(text) <= 0:
        raise _invalid_expire_time(command)
    return deadline_ms


def parse_signed_deadline(db: Database, command: str, unit_ms: int, text: bytes, *, is_relative: bool) -> int:
    """Parse a deadline for the EXPIRE family, which also accepts zero and negative values."""
    deadline_ms = time_ms = parse_int(text) * unit_ms
    if is_relative:
        deadline_ms += db.shared.ttl_base_ms if time_ms > 0 else db.now_ms
        db.shared.relative_deadlines.append(deadline_ms)
    if time_ms < INT64_MIN or deadline_ms > INT64_MAX:
        raise _invalid_expire_time(command)
    return deadline_ms


def parse_timeout(text: bytes) -> float:
    """Parse a timeout in seconds, where 0 means no timeout. Raises `CommandError`."""
    wait_ms = 1000 * parse_float(text, "ERR timeout is not a float or out of range")
    if not -1 < wait_ms < INT64_MAX:
        raise CommandError("ERR timeout is negative")  # Redis uses this message for overflow too
    return max(0, math.ceil(wait_ms)) / 1000


def _invalid_expire_time(command: str) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{command}' command")


def parse_trailing_timeout(args: Args) -> float:
    return parse_timeout(args[-1])
