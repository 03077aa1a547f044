"""How long the tests run that repeat one trial many times: short in `make test`, and long in `make verify`."""

from __future__ import annotations

import os
from typing import TypeVar

T = TypeVar("T")


def length(*, short: T, long: T) -> T:
    """Return the rounds, seeds or examples for this run. Both forms make the same checks."""
    return long if os.environ.get("LONG_TESTS") else short
