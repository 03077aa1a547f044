"""Writes in an open loop: each has a planned time that does not depend on responses, and its latency counts from there.

So a pause of the cluster shows in all writes that were planned during it. The writes go to random records of `bulk.py`.
Every run has the same keys and values in the same order.
"""

from __future__ import annotations

import asyncio
import random
import time
from array import array
from collections.abc import Callable, Coroutine

from msgspec import Struct

from bench.common.results import BenchError, percentile
from bench.store import bulk

# Writes a value to a key: `Client.put`, or the same for a peer.
Put = Callable[[bytes, bytes], Coroutine[None, None, object]]

# Planned writes are sent in batches, this far apart.
_TICK_S = 0.002
# Writes without a response at the same time: some seconds' worth. With more, the rate is not kept, and the run fails.
_UNANSWERED_MAX = 20_000
RESPONSE_S = 60.0
# As many writers find the peak throughput as the core benchmark has connections at most.
_WRITERS_AT_MOST = 256
_VALUES = 100
_RATE_HELD = 0.95


class Latencies(Struct, frozen=True, kw_only=True):
    """Latencies of the writes that were planned in one phase. `per_second` counts their responses."""

    writes: int
    per_second: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float


class Write(Struct, frozen=True):
    """`at_s`: its planned time, since the first write. `late_ms`: the part of its latency before it was sent."""

    at_s: float
    latency_ms: float
    late_ms: float


class PacedWrites:
    """Sends writes at a fixed rate, even if responses are late. Latencies count from the planned time of each write."""

    def __init__(self, put: Put, rate: float, records: int, value_bytes: int) -> None:
        self._put = put
        self._rate = rate
        self._records = records
        self._chance = random.Random(2)
        self._values = [self._chance.randbytes(value_bytes) for _ in range(_VALUES)]
        self._waiting: set[asyncio.Task[object]] = set()
        self._over = False
        self._failed: BaseException | None = None
        # One item for each response. With millions of items in a list, the garbage collector would pause the load.
        self._due, self._latency_ms, self._late_ms = array("d"), array("f"), array("f")
        self._began = time.monotonic()
        self._task = asyncio.get_running_loop().create_task(self._write())

    async def end(self) -> None:
        """Send no more, and wait for all responses. Raises the first error of a write."""
        self._over = True
        await self._task
        if self._waiting:
            await asyncio.wait(self._waiting)
        if self._failed is not None:
            raise self._failed

    def between(self, begin: float, end: float) -> Latencies:
        """Return the latencies of the writes that were planned between two moments. Call `end` first.

        Raises BenchError if the rate was not kept, because then the figures belong to another load.
        """
        taken = sorted(ms for due, ms in zip(self._due, self._latency_ms, strict=True) if begin <= due < end)
        if len(taken) < max(1, int(_RATE_HELD * self._rate * (end - begin))):
            raise BenchError(
                f"only {len(taken) / (end - begin):,.0f} of {self._rate:,.0f} writes per second were sent: more than "
                f"{_UNANSWERED_MAX:,} had no response, or this process had no time"
            )
        return Latencies(
            writes=len(taken),
            per_second=len(taken) / (end - begin),
            p50_ms=percentile(taken, 0.5),
            p99_ms=percentile(taken, 0.99),
            p999_ms=percentile(taken, 0.999),
            max_ms=taken[-1],
        )

    def slowest_by_second(self) -> list[Write]:
        """Return the slowest write of each second, in the order of time. Call `end` first."""
        slowest: dict[int, Write] = {}
        for due, latency_ms, late_ms in zip(self._due, self._latency_ms, self._late_ms, strict=True):
            second = int(due - self._began)
            if second not in slowest or latency_ms > slowest[second].latency_ms:
                slowest[second] = Write(due - self._began, latency_ms, late_ms)
        return [slowest[second] for second in sorted(slowest)]

    async def _write(self) -> None:
        sent = 0
        while not self._over and self._failed is None:
            await asyncio.sleep(_TICK_S)
            now_due = int((time.monotonic() - self._began) * self._rate) + 1  # the first write is due at once
            while sent < now_due and len(self._waiting) < _UNANSWERED_MAX:
                self._send(self._began + sent / self._rate)
                sent += 1

    def _send(self, due: float) -> None:
        late_ms = (time.monotonic() - due) * 1000
        key = bulk.key_of(self._chance.randrange(self._records))
        call = asyncio.get_running_loop().create_task(self._put(key, self._chance.choice(self._values)))

        def answered(call: asyncio.Task[object]) -> None:
            self._waiting.discard(call)
            self._due.append(due)
            self._latency_ms.append((time.monotonic() - due) * 1000)
            self._late_ms.append(late_ms)
            if not call.cancelled() and call.exception() is not None:
                self._failed = self._failed or call.exception()

        self._waiting.add(call)
        call.add_done_callback(answered)


async def highest_rate(put: Put, records: int, value_bytes: int, seconds: float) -> float:
    """Return the peak throughput, in writes per second."""
    chance = random.Random(1)
    values = [chance.randbytes(value_bytes) for _ in range(_VALUES)]
    began = time.monotonic()
    done = 0

    async def write() -> None:
        nonlocal done
        while time.monotonic() - began < seconds:
            await put(bulk.key_of(chance.randrange(records)), chance.choice(values))
            done += 1

    await asyncio.gather(*(write() for _ in range(_WRITERS_AT_MOST)))
    return done / (time.monotonic() - began)
