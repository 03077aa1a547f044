"""How long a test waits for a condition.

A test waits for a condition, or it controls the clock. It never races the machine, which may be slow or busy. So this
limit is far above the time that any machine needs. It only ends a wait that would last for ever, and names the missing
condition. Without it, pytest's own limit would end the test without a reason.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

PATIENCE_S = 120.0
_POLL_S = 0.002


async def until(condition: Callable[[], object], within_s: float = PATIENCE_S) -> None:
    """Wait for a condition that depends on other callbacks of this loop. Raise AssertionError if it does not hold in
    time."""
    deadline = asyncio.get_running_loop().time() + within_s
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "the condition did not hold in time"
        await asyncio.sleep(_POLL_S)


def block_until(condition: Callable[[], object]) -> None:
    """Do the same for a condition that depends on other threads."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold in time"
        time.sleep(_POLL_S)
