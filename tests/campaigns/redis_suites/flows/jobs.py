"""Job functions that workers import by name."""

from __future__ import annotations


def add(left: int, right: int) -> int:
    return left + right


def fail(left: int, right: int) -> int:
    raise ValueError(f"cannot add {left} and {right}")
