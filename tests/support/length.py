"""Sizes for repetitive tests: short under `make test`, and long under `make verify`."""

from __future__ import annotations

import os
from typing import TypeVar

T = TypeVar("T")


def length(*, short: T, long: T) -> T:
    """Return `long` if `LONG_TESTS` is set, else `short`. Use it for counts of rounds, seeds or examples."""
    return long if os.environ.get("LONG_TESTS") else short
