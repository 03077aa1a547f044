"""A workload that watches changing records. One watcher runs throughout, while others disconnect and resume."""

from __future__ import annotations

import asyncio
import itertools
import re
from random import Random

from kvstore import Client, Delete, Put, Refused, Unavailable
from kvstore.protocol.model import Operation
from tests.support.checkers.history import History
from tests.support.checkers.verdict import Inconsistent
from tests.support.checkers.watches import Change, Segment, check_watches
from tests.support.workloads.base import ATTEMPTS, run_step_or_burst, try_call

# Only a few keys, so that transactions touch the same ones, and most changes have a previous record.
KEY_COUNT = 6
# The longest that an intermittent watcher stays connected.
WATCH_DURATION_MAX_S = 1.0
# Enough to reconnect, pass a read barrier and receive the remaining events once all faults have healed.
CATCH_UP_TIMEOUT_S = 10.0


class _Watcher:
    """A watcher that resumes across disconnections, and starts a new segment if its position has been compacted."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_busy = False
        self.segments = [Segment(name, 0)]

    @property
    def segment(self) -> Segment:
        return self.segments[-1]

    async def follow(self, kv: Client, prefix: bytes, timeout_s: float, until_revision: int = 0) -> None:
        """Collect events until cancellation, a retryable error, or `until_revision` if it is set."""
        segment = self.segment
        watch = kv.watch(prefix=prefix, from_revision=segment.next, prev=True, marks=True, timeout=timeout_s)
        try:
            await watch.standing()
            segment.first = segment.first or watch.next_revision
            segment.next = max(segment.next, watch.next_revision)
            if until_revision and segment.next > until_revision:
                return
            async for events in watch.revisions():
                if events:
                    segment.revisions.append(events)
                segment.next = watch.next_revision
                if until_revision and segment.next > until_revision:
                    return
        except Unavailable:
            return
        except Refused as error:
            if error.code == "wrong_cluster":  # an empty cluster responds while our disks are unavailable
                await asyncio.sleep(timeout_s / 10)
                return
            oldest = re.search(r"oldest available revision is (\d+)", error.message)
            if error.code != "revision_compacted" or oldest is None or int(oldest[1]) <= segment.next:
                raise Inconsistent("watch_refused", f"{segment}: {error}") from error
            self.segments.append(Segment(self.name, 0))
        finally:
            await watch.close()


class WatchWorkload:
    name = "watches"

    def __init__(self, history: History, *, timeout_s: float, watchers: int = 2, prefix: bytes = b"watches/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._numbers = itertools.count(1)
        self._permanent_watcher = _Watcher("permanent watcher")
        self._intermittent_watchers = [_Watcher(f"watcher {number}") for number in range(1, watchers + 1)]
        self._task: asyncio.Task[None] | None = None
        self._violation: Inconsistent | None = None  # a violation detected while watching

    async def set_up(self, kv: Client) -> None:
        self._task = asyncio.get_running_loop().create_task(self._watch_forever(kv))

    async def _watch_forever(self, kv: Client) -> None:
        try:
            while True:
                await self._permanent_watcher.follow(kv, self._prefix, self._timeout_s)
        except Inconsistent as violation:
            self._violation = violation

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        if rng.random() < 0.2:
            idle = [watcher for watcher in self._intermittent_watchers if not watcher.is_busy]
            if idle:
                # Sometimes resume all idle watchers concurrently, each from its own revision.
                watchers = idle if rng.random() < 0.4 else [rng.choice(idle)]
                for watcher in watchers:
                    watcher.is_busy = True
                await asyncio.gather(
                    *(self._watch_briefly(kv, watcher, WATCH_DURATION_MAX_S * rng.random()) for watcher in watchers)
                )
                return
        await run_step_or_burst(lambda: self._change(kv, worker, rng), rng)

    async def _watch_briefly(self, kv: Client, watcher: _Watcher, duration_s: float) -> None:
        try:
            async with asyncio.timeout(duration_s):
                await watcher.follow(kv, self._prefix, self._timeout_s)
        except TimeoutError:
            return
        except Inconsistent as violation:
            self._violation = violation
        finally:
            watcher.is_busy = False

    async def _change(self, kv: Client, worker: int, rng: Random) -> None:
        writes: dict[bytes, bytes | None] = {}
        for number in rng.sample(range(KEY_COUNT), rng.choice([1, 1, 1, 2, 4, 6])):
            is_delete = rng.random() < 0.2
            writes[self._prefix + b"%d" % number] = None if is_delete else b"%d" % next(self._numbers)
        operations: list[Operation] = [
            Delete(key) if value is None else Put(key, value) for key, value in writes.items()
        ]
        entry = self.history.begin(worker, Change(writes))
        result = await try_call(entry, kv.txn(success=operations, timeout=self._timeout_s))
        if result is not None and not isinstance(result, Refused):
            outcomes = zip(writes.items(), result.results, strict=True)
            changed = {key: value for (key, value), part in outcomes if getattr(part, "deleted", 1)}
            entry.ok(changed, revision=result.revision, changed=bool(changed))

    async def finish(self, kv: Client) -> None:
        assert self._task is not None
        self._task.cancel()
        await asyncio.wait([self._task])
        last_revision = await self._put_last(kv)
        for watcher in (self._permanent_watcher, *self._intermittent_watchers):
            try:
                async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                    while watcher.segment.next <= last_revision:
                        await watcher.follow(kv, self._prefix, self._timeout_s, last_revision)
            except TimeoutError:
                self._violation = Inconsistent(
                    "watch_stalls", f"{watcher.segment} never reached revision {last_revision}"
                )
            except Inconsistent as violation:
                self._violation = violation

    async def _put_last(self, kv: Client) -> int:
        """Write a value that every watcher must see, and return its revision."""
        key = self._prefix + b"last"
        for _ in range(ATTEMPTS):
            writes: dict[bytes, bytes | None] = {key: b"%d" % next(self._numbers)}
            entry = self.history.begin(-1, Change(writes))
            result = await try_call(entry, kv.put(key, writes[key] or b"", timeout=self._timeout_s))
            if result is not None and not isinstance(result, Refused):
                entry.ok(writes, revision=result.revision, changed=True)
                return result.revision
        raise AssertionError(f"{ATTEMPTS} writes failed although all faults have healed")

    def check(self) -> None:
        if self._violation is not None:
            raise self._violation
        segments = [
            segment
            for watcher in (self._permanent_watcher, *self._intermittent_watchers)
            for segment in watcher.segments
        ]
        check_watches(self.history.entries, [segment for segment in segments if segment.first])
