"""The jobs of queues whose workers import them by name."""

from __future__ import annotations


def add(left: int, right: int) -> int:
    return left + right


def fail(left: int, right: int) -> int:
    raise ValueError(f"{left} and {right} make no sum")
