"""With many watches open, each receives all its events in order and the nodes' memory stays bounded.

Every write matches one narrow watch, which has its own prefix, and all broad watches. Values are per-key sequence
numbers, so a watcher can detect missing, duplicate and reordered events. `make verify NAME=watches` sets `WATCHES` and
also checks that the nodes sustain the write rate.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest

from bench.rig.cluster import Cluster
from bench.rig.patience import until
from kvstore import Client

pytestmark = pytest.mark.slow

IS_FULL_RUN = "WATCHES" in os.environ
NARROW_WATCHES = int(os.environ.get("WATCHES", 500))
BROAD_WATCHES, CONNECTIONS = (10, 100) if IS_FULL_RUN else (3, 10)
WRITES_PER_S, DURATION_S = (2000, 60.0) if IS_FULL_RUN else (300, 4.0)
GROWTH_MB_MAX = 300 if IS_FULL_RUN else 100
PREFIX = b"w/"
_BATCH_INTERVAL_S = 0.005
_DRAIN_TIMEOUT_S = 20.0  # time allowed for events to arrive after the last write
_IN_FLIGHT_MAX = 2000
_CONCURRENT_OPENS_MAX = 1000


class Watcher:
    """The consumer of one watch. `event_counts` holds the number of events received per key."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.event_counts: Counter[bytes] = Counter()
        self.is_open = False

    async def read(self, kv: Client, open_slots: asyncio.Semaphore) -> None:
        watch = kv.watch(prefix=self.prefix)
        revision = 0
        async with open_slots:
            await watch.standing()
        self.is_open = True
        async for event in watch:
            assert event.record is not None, "unexpected delete event"
            self.event_counts[event.key] += 1
            assert int(event.record.value) == self.event_counts[event.key], (
                f"event out of sequence on {self.prefix!r}: {event}"
            )
            assert event.revision >= revision, f"revision went backwards on {self.prefix!r}: {event}"
            revision = event.revision


async def write(kv: Client) -> Counter[bytes]:
    """Write to random prefixes at a fixed rate, and return the number of writes per key."""
    rng = Random(1)
    write_counts = Counter[bytes]()
    sent_count = 0
    in_flight: set[asyncio.Task[object]] = set()
    started_at = time.monotonic()
    async with asyncio.TaskGroup() as writes:
        while (elapsed_s := time.monotonic() - started_at) < DURATION_S:
            while sent_count < int(elapsed_s * WRITES_PER_S) and len(in_flight) < _IN_FLIGHT_MAX:
                key = PREFIX + b"%06d/k" % rng.randrange(NARROW_WATCHES)
                write_counts[key] += 1  # the session keeps concurrent writes to a key in order
                put = writes.create_task(kv.put(key, b"%d" % write_counts[key]))
                in_flight.add(put)
                put.add_done_callback(in_flight.discard)
                sent_count += 1
            await asyncio.sleep(_BATCH_INTERVAL_S)
    assert sent_count >= (0.95 * WRITES_PER_S * DURATION_S if IS_FULL_RUN else 1), "the write rate was not sustained"
    return write_counts


def resident_mb(cluster: Cluster) -> list[float]:
    statuses = [Path(f"/proc/{node.pid}/status").read_text() for node in cluster.nodes.values()]
    return [int(re.findall(r"VmRSS:\s*(\d+)", status)[0]) / 1024 for status in statuses]


async def test_each_watch_is_complete_and_in_order(tmp_path: Path) -> None:
    narrow_watchers = [Watcher(PREFIX + b"%06d/" % number) for number in range(NARROW_WATCHES)]
    broad_watchers = [Watcher(PREFIX) for _ in range(BROAD_WATCHES)]
    watchers = [*narrow_watchers, *broad_watchers]
    open_slots = asyncio.Semaphore(_CONCURRENT_OPENS_MAX)
    async with Cluster(tmp_path) as cluster, AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        before_mb = resident_mb(cluster)
        writer, *clients = [await stack.enter_async_context(cluster.client()) for _ in range(1 + CONNECTIONS)]
        readers = [
            group.create_task(watcher.read(clients[index % CONNECTIONS], open_slots))
            for index, watcher in enumerate(watchers)
        ]
        await until(lambda: all(watcher.is_open for watcher in watchers))
        write_counts = await write(writer)
        expected_events = (1 + BROAD_WATCHES) * write_counts.total()
        await until(
            lambda: sum(watcher.event_counts.total() for watcher in watchers) >= expected_events, _DRAIN_TIMEOUT_S
        )
        assert max(now - before for now, before in zip(resident_mb(cluster), before_mb, strict=True)) <= GROWTH_MB_MAX
        for task in readers:
            task.cancel()
    assert [watcher.event_counts for watcher in broad_watchers] == [write_counts] * BROAD_WATCHES
    assert [watcher.event_counts for watcher in narrow_watchers] == [
        Counter({watcher.prefix + b"k": write_counts[watcher.prefix + b"k"]}) for watcher in narrow_watchers
    ]
