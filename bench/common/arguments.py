"""Types of command-line arguments. With them, argparse refuses a wrong value before anything is started."""

from __future__ import annotations

from argparse import ArgumentTypeError
from collections.abc import Callable, Collection
from pathlib import Path


def between(lowest: float, highest: float, kind: Callable[[str], float] = int) -> Callable[[str], float]:
    """Return a parser of a number from `lowest` to `highest`."""

    def number(text: str) -> float:
        if not lowest <= kind(text) <= highest:
            raise ArgumentTypeError(f"must be from {lowest:,} to {highest:,}")
        return kind(text)

    return number


def some_of(known: Collection[str]) -> Callable[[str], tuple[str, ...]]:
    """Return a parser of names with commas between them. `none` is the empty list."""

    def names(text: str) -> tuple[str, ...]:
        chosen = () if text == "none" else tuple(dict.fromkeys(text.split(",")))
        if not set(chosen) <= set(known):
            raise ArgumentTypeError(f"choose from {', '.join(known)}")
        return chosen

    return names


def absolute(text: str) -> Path:
    """Parse a path for child processes, which have another working directory."""
    return Path(text).resolve()
