"""Argument types for argparse, which reject invalid values before any server is started."""

from __future__ import annotations

from argparse import ArgumentTypeError
from collections.abc import Callable, Collection
from pathlib import Path


def between(lowest: float, highest: float, kind: Callable[[str], float] = int) -> Callable[[str], float]:
    """Return a parser for numbers between `lowest` and `highest`, inclusive."""

    def number(text: str) -> float:
        if not lowest <= kind(text) <= highest:
            raise ArgumentTypeError(f"must be between {lowest:,} and {highest:,}")
        return kind(text)

    return number


def some_of(known: Collection[str]) -> Callable[[str], tuple[str, ...]]:
    """Return a parser for a comma-separated list of choices. `none` stands for the empty list."""

    def names(text: str) -> tuple[str, ...]:
        chosen = () if text == "none" else tuple(dict.fromkeys(text.split(",")))
        if not set(chosen) <= set(known):
            raise ArgumentTypeError(f"choose from {', '.join(known)}")
        return chosen

    return names


def absolute(text: str) -> Path:
    """Resolve a path so that it stays valid in child processes with a different working directory."""
    return Path(text).resolve()
