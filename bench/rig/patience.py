"""Helpers that wait for a condition.

Tests either wait for a condition or control the clock, and never depend on the machine's speed. `PATIENCE_S` is
therefore far longer than any machine needs. It exists only to turn a hang into a failure that points at the condition.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

PATIENCE_S = 120.0
_POLL_INTERVAL_S = 0.002


async def until(condition: Callable[[], object], within_s: float = PATIENCE_S) -> None:
    """Poll `condition` without blocking the event loop. Raise AssertionError on timeout."""
    deadline = asyncio.get_running_loop().time() + within_s
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "the condition did not hold in time"
        await asyncio.sleep(_POLL_INTERVAL_S)


def block_until(condition: Callable[[], object]) -> None:
    """Block until another thread makes `condition` true. Raise AssertionError on timeout."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold in time"
        time.sleep(_POLL_INTERVAL_S)
