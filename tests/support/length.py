"""Sizes for repetitive tests: short under `make test`, and long under `make verify`."""

from __future__ import annotations

import os
from typing import TypeVar

T = TypeVar("T")
IS_LONG_RUN = bool(os.environ.get("LONG_TESTS"))


def length(*, short: T, long: T) -> T:
    return long if IS_LONG_RUN else short
