"""Bounded staleness: moves the reads in a block from the leader to a follower or learner.

A `local` read never returns an older revision than the client has already seen. It therefore sees every write that was
acknowledged before the client's latest linearizable read started. If that read is recent enough, the next one can be
local. Otherwise it stays linearizable, which renews the bound.

The bound depends only on the client's clock. A replica that lags or is partitioned lacks the required revision, so it
rejects the read, and the client tries another node.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from time import monotonic


@dataclass(slots=True)
class _Block:
    max_age_s: float


_current_block: ContextVar[_Block | None] = ContextVar("staleness", default=None)


@contextmanager
def max_staleness(seconds: float) -> Iterator[None]:
    """Let the reads in this block miss what other clients wrote in the last `seconds`.

        with max_staleness(1.0):
            record = await kv.get(b"stock/42")

    This applies to an asyncio client's `get`, `get_many`, `range`, `scan` and `page`, and to a `txn` without conditions
    or writes. Other transactions stay strictly serializable. In a nested `max_staleness(0)`, reads are linearizable.
    """
    block = _Block(seconds)
    token = _current_block.set(block)
    try:
        yield
    finally:
        block.max_age_s = 0  # tasks inherit the block, and may outlive it
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _current_block.reset(token)


class Freshness:
    """Tracks when a client last knew the current revision of its cluster."""

    def __init__(self) -> None:
        self._confirmed_at = -math.inf

    def now(self) -> float:
        return monotonic()

    def confirm(self, started_at: float) -> None:
        """Record the success of a linearizable read. Its start counts, because the response may have been delayed."""
        self._confirmed_at = max(self._confirmed_at, started_at)

    def reset(self) -> None:
        self._confirmed_at = -math.inf

    def allows_local_read(self) -> bool:
        """Return whether a local read would satisfy the enclosing `max_staleness` block, or False if there is none."""
        block = _current_block.get()
        return block is not None and self.now() - self._confirmed_at < block.max_age_s
