"""Argument types for argparse, which reject invalid values before any server is started."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from collections.abc import Callable, Collection
from pathlib import Path


def between(lowest: float, highest: float, parse: Callable[[str], float] = int) -> Callable[[str], float]:
    """Return a parser for numbers between `lowest` and `highest`, inclusive."""

    def number(text: str) -> float:
        if not lowest <= parse(text) <= highest:
            raise ArgumentTypeError(f"must be between {lowest:,} and {highest:,}")
        return parse(text)

    return number


def regex(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise ArgumentTypeError(f"is not a regular expression: {error}") from error


def subset_of(choices: Collection[str]) -> Callable[[str], tuple[str, ...]]:
    """Return a parser for a comma-separated list of choices. `none` stands for the empty list."""

    def names(text: str) -> tuple[str, ...]:
        selection = () if text == "none" else tuple(dict.fromkeys(text.split(",")))
        if not set(selection) <= set(choices):
            raise ArgumentTypeError(f"choose from {', '.join(choices)}")
        return selection

    return names


def absolute_path(text: str) -> Path:
    """Resolve a path so that it stays valid in child processes with a different working directory."""
    return Path(text).resolve()
