"""Identifies a job that crashes its worker, without penalising the jobs that ran alongside it.

Normally nothing is written when a job starts, so a crash leaves no record of which jobs were running. The culprit is
narrowed down over successive crashes, using *marks* in the store. The transaction that ends an attempt deletes its
mark.

| state found by the partition's new owner | action |
|---|---|
| no mark, but the partition was not released cleanly | run normally, marked `MANY` |
| marked `MANY`, which makes the job a *suspect* | run in isolation, marked `ALONE` |
| marked `MANY`, with more than 32 suspects | run with at most 31 other suspects, marked `FEW` |
| marked `FEW`, or the last attempt was `interrupted` | run in isolation, marked `ALONE` |
| marked `ALONE` | fail the attempt with the code `interrupted` |

A crash kills every worker in the process, so isolation is process-wide, across all queues.

Releasing a partition reverts the marks of its cancelled jobs, so a clean shutdown never counts as a crash.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from kvstore.client.checks.forks import register_for_forks
from kvstore.client.queue.attempts import INTERRUPTED, JobRun
from kvstore.client.queue.jobs import Queue, position_after
from kvstore.client.queue.store import Store
from kvstore.protocol.model import TXN_OPERATIONS_MAX, Compare, Delete, Operation, Put, prefix_end

MANY = b"many"
FEW = b"few"
ALONE = b"alone"
POLL_INTERVAL_S: Final = 0.02  # for in-memory checks while waiting for running jobs to finish
# A busy worker leaves a thousand suspects. Running them one at a time would block other work for many minutes.
_CONCURRENT_SUSPECTS_MAX: Final = 32
_LONG_RUN_MIN_S: Final = 1.0  # longer than a typical external call


class Marks:
    """The marks of one partition, valid while `fence` holds. Call `load` first."""

    def __init__(self, queue: Queue, number: int, fence: Compare) -> None:
        assert isinstance(fence.operand, int)
        self.fence = fence
        self.claim_revision = fence.operand
        self.inherited: dict[bytes, bytes] = {}  # marks of unfinished jobs, left by previous owners
        self._queue = queue
        self._jobs_prefix = queue.partition_prefixes[number]
        self._key = queue.owner_count_key(number)
        self._written_keys: set[bytes] = set()  # marks of unfinished jobs, written by this owner
        self._crash_cutoff_ms = -1  # jobs due by this time may have crashed a previous owner

    async def load(self, store: Store, assumes_crash: bool) -> None:
        """Read the marks left by previous owners. Raises `KvError`."""
        self.inherited = {record.key: record.value async for record in store.scan(prefix=self._key)}
        if self.inherited.pop(self._key, b"1") != b"1" or assumes_crash:
            self._crash_cutoff_ms = self._queue.clock_ms()

    def prepare(self, run: JobRun, suspect_count: int) -> bytes:
        """Assign and return an attempt's mark, which may be empty. `suspect_count` covers the whole worker."""
        job = run.job
        predates_crash = job.due_ms <= self._crash_cutoff_ms and run.revision < self.claim_revision
        if not (predates_crash or self.inherited or job.code == INTERRUPTED):
            return b""
        key = b"%b/%b" % (self._key, hashlib.sha256(run.key).hexdigest()[:32].encode())  # the job's key may be long
        previous_mark = self.inherited.get(key)
        if previous_mark == ALONE:
            run._mark = Put(key, ALONE)
            run._has_crashed = True
            return b""
        if previous_mark == MANY and suspect_count > _CONCURRENT_SUSPECTS_MAX:
            mark = FEW
        elif previous_mark or job.code == INTERRUPTED:
            mark = ALONE
        elif predates_crash:
            mark = MANY
        else:
            return b""
        run._mark = Put(key, mark)
        self._written_keys.add(key)
        return mark

    def forget(self, run: JobRun) -> None:
        if run._mark is not None and run.is_ended:
            self.inherited.pop(run._mark.key, None)
            self._written_keys.discard(run._mark.key)

    async def release(self, store: Store) -> None:
        """Release the partition cleanly if we still own it. Safe to retry. Raises `KvError`."""
        writes: list[Operation] = [Delete(self._key, end=prefix_end(self._key))]
        if self._crash_cutoff_ms >= 0:
            end = self._jobs_prefix + position_after(self._crash_cutoff_ms)
            if (await store.range(self._jobs_prefix, end, limit=1)).records:  # the next owner continues the search
                writes = [
                    Put(key, self.inherited[key]) if key in self.inherited else Delete(key)
                    for key in self._written_keys
                ]
        writes.append(Delete(self.fence.key))
        for offset in range(0, len(writes), TXN_OPERATIONS_MAX - 1):
            await store.txn([self.fence], writes[offset : offset + TXN_OPERATIONS_MAX - 1])


class _ProcessState:
    """State shared by all gates in a process, across threads."""

    def __init__(self) -> None:
        self._reset_after_fork()
        register_for_forks(self)

    def _reset_after_fork(self) -> None:
        self.running: dict[JobRun, float] = {}  # start times
        self.isolation_lock = threading.Lock()  # held by the suspect that is running in isolation or is next
        self.is_open = True  # attempts may start
        self.isolated_since: float | None = None


_process: Final = _ProcessState()


class Gate:
    """Tracks a worker's running attempts, and blocks new ones while any suspect in the process runs in isolation."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        self._suspect_lock = asyncio.Lock()
        self._suspect_slots = asyncio.Semaphore(_CONCURRENT_SUSPECTS_MAX)
        self._poll_lock = asyncio.Lock()  # ensures that only the first waiting attempt polls
        self._last_duration_s = 0.0
        self.running: dict[JobRun, float] = {}  # start times, oldest first

    def enter(self, run: JobRun) -> None:
        self.running[run] = _process.running[run] = self._time()

    def leave(self, run: JobRun) -> None:
        _process.running.pop(run, None)
        self._last_duration_s = self._time() - self.running.pop(run)

    def age_s(self, run: JobRun) -> float:
        return self._time() - self.running[run]

    def is_long(self, age_s: float) -> bool:
        """Return whether `age_s` far exceeds the last attempt's duration. Other jobs should not wait for such a run."""
        return age_s > _LONG_RUN_MIN_S + 2 * self._last_duration_s

    @property
    def is_open(self) -> bool:
        """True if an unmarked attempt may start now."""
        return _process.is_open

    @property
    def isolated_for_s(self) -> float:
        """How long the current suspect has been running in isolation, in seconds, or 0."""
        since = _process.isolated_since
        return 0.0 if since is None else self._time() - since

    @asynccontextmanager
    async def admit(self, mark: bytes) -> AsyncIterator[None]:
        """Wait until an attempt with this mark may start. Call `enter` immediately afterwards."""
        if mark == ALONE:
            async with self._suspect_lock:
                async with self._isolate():
                    yield
                await asyncio.sleep(POLL_INTERVAL_S)  # let waiting jobs start before the next suspect
        elif mark == FEW:
            async with self._suspect_slots, self.admit(MANY):
                yield
        else:
            async with self._poll_lock:
                while not self.is_open:  # noqa: ASYNC110  # another thread may open it
                    await asyncio.sleep(POLL_INTERVAL_S)
            yield

    @asynccontextmanager
    async def _isolate(self) -> AsyncIterator[None]:
        lock = _process.isolation_lock
        while not lock.acquire(blocking=False):  # noqa: ASYNC110  # another thread may hold it
            await asyncio.sleep(POLL_INTERVAL_S)
        try:
            waiting_since = self._time()
            _process.is_open = False
            while running := _process.running.copy():
                # Keep admitting other jobs while a long one runs. To stop overlapping long jobs from starving the
                # suspect, a job must also be long relative to the suspect's wait.
                age_s = self._time() - min(running.values())
                _process.is_open = self.is_long(age_s) and age_s > (self._time() - waiting_since) / 2
                await asyncio.sleep(POLL_INTERVAL_S)
            _process.is_open, _process.isolated_since = False, self._time()
            yield
        finally:
            _process.is_open = True
            _process.isolated_since = None
            lock.release()
