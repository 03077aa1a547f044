"""Checks of the arguments of a call: keys, values, numbers and ranges. `seconds.py` checks durations.

An argument of a wrong type raises a `TypeError` that names it, before anything is sent.
"""

from __future__ import annotations

from kvstore.protocol.model import prefix_end


def check_bytes(name: str, value: object) -> None:
    if type(value) is not bytes and not isinstance(value, bytes):
        raise TypeError(f"{name} must be bytes, not {type(value).__name__}")


def check_int(name: str, value: object) -> None:
    if type(value) is not int:
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")


def bounds(start: bytes, end: bytes | None, prefix: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the range `[start, end)` that the caller means: the given one, or that of the prefix."""
    if prefix is not None:
        if start or end is not None:
            raise ValueError("give either a prefix, or start and end, not both")
        check_bytes("prefix", prefix)
        return prefix, prefix_end(prefix)
    check_bytes("start", start)
    if end is not None:
        check_bytes("end", end)
    return start, end
