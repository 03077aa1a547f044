"""Finds the job that kills its worker, without charging the jobs that ran beside it.

The usual job writes nothing before it runs. So after a crash, nobody knows which jobs were running. They are found in
steps, with *marks* in the store. The transaction that ends an attempt deletes its mark.

| the new owner of a partition finds | it runs the job |
|---|---|
| no mark, but the last owner has not released the partition | as usual, with the mark `MANY` |
| the mark `MANY`: the job is a *suspect* | alone, with the mark `ALONE` |
| the mark `MANY`, among more than 32 suspects | with at most 31 other suspects, and the mark `FEW` |
| the mark `FEW`, or a job whose last attempt was `interrupted` | alone, with the mark `ALONE` |
| the mark `ALONE` | not now: the attempt has failed, with the code `interrupted` |

A crash ends all workers of a process. So *alone* means alone in the process, whatever queues it has.

A worker that releases a partition takes back the marks of the jobs that it has cut off. So a stop is never a crash.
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

MANY, FEW, ALONE = b"many", b"few", b"alone"
POLL_S: Final = 0.02  # while a suspect or the release of a partition waits for running jobs. It only looks at memory
# A busy worker leaves a thousand suspects. One after the other, they would keep it from other work for many minutes.
_FEW_MAX: Final = 32
_PATIENCE_MIN_S: Final = 1.0  # longer than a usual call to another system


class Marks:
    """The marks of one partition, while `fence` holds. Call `load` first."""

    def __init__(self, queue: Queue, number: int, fence: Compare) -> None:
        self.fence = fence
        self.found: dict[bytes, bytes] = {}  # the marks that earlier owners have left, of jobs that have not ended
        self._queue = queue
        self._jobs_prefix = queue.partition_prefixes[number]
        self._key = queue.begun_key(number)
        self._written: set[bytes] = set()  # by this owner, for jobs that have not ended
        self._doubt_until_ms = -1  # a job that was due by then may have killed an earlier owner

    async def load(self, store: Store, assumes_crash: bool) -> None:
        """Read what earlier owners have left. Raises `KvError`."""
        self.found = {record.key: record.value async for record in store.scan(prefix=self._key)}
        if self.found.pop(self._key, b"1") != b"1" or assumes_crash:
            self._doubt_until_ms = self._queue.clock_ms()

    def prepare(self, run: JobRun, suspects: int) -> bytes:
        """Give an attempt its mark, and return the mark, which may be empty. The worker has `suspects` in all."""
        job, taken = run.job, self.fence.operand
        assert isinstance(taken, int)
        is_in_doubt = job.due_ms <= self._doubt_until_ms and run.revision < taken
        if not (is_in_doubt or self.found or job.code == INTERRUPTED):
            return b""
        key = b"%b/%b" % (self._key, hashlib.sha256(run.key).hexdigest()[:32].encode())  # the job's key may be long
        last = self.found.get(key)
        if last == ALONE:
            run._mark, run._has_crashed = Put(key, ALONE), True
            return b""
        if last == MANY and suspects > _FEW_MAX:
            mark = FEW
        elif last or job.code == INTERRUPTED:
            mark = ALONE
        elif is_in_doubt:
            mark = MANY
        else:
            return b""
        run._mark = Put(key, mark)
        self._written.add(key)
        return mark

    def forget(self, run: JobRun) -> None:
        """Note that an attempt is over."""
        if run._mark is not None and run.is_ended:
            self.found.pop(run._mark.key, None)
            self._written.discard(run._mark.key)

    async def release(self, store: Store) -> None:
        """Give the partition up in good order, if it is still ours. May be called again. Raises `KvError`."""
        writes: list[Operation] = [Delete(self._key, prefix_end(self._key))]
        if self._doubt_until_ms >= 0:
            end = self._jobs_prefix + position_after(self._doubt_until_ms)
            if (await store.range(self._jobs_prefix, end, limit=1)).records:  # the next owner goes on with the search
                writes = [Put(key, self.found[key]) if key in self.found else Delete(key) for key in self._written]
        writes.append(Delete(self.fence.key))
        for at in range(0, len(writes), TXN_OPERATIONS_MAX - 1):
            await store.txn([self.fence], writes[at : at + TXN_OPERATIONS_MAX - 1])


class _Process:
    """The state that all gates of a process share, also across threads."""

    def __init__(self) -> None:
        self._reset_after_fork()
        register_for_forks(self)

    def _reset_after_fork(self) -> None:
        self.running: dict[JobRun, float] = {}  # when each attempt began
        self.alone_lock = threading.Lock()  # held by the suspect that runs alone, or is the next to do so
        self.is_open = True  # attempts may begin
        self.alone_since: float | None = None


_process: Final = _Process()


class Gate:
    """Knows which attempts of a worker are running, and keeps them back while a suspect of the process runs alone."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        self._one = asyncio.Lock()
        self._few = asyncio.Semaphore(_FEW_MAX)
        self._polling = asyncio.Lock()  # of a thousand attempts that wait, only the first one polls
        self._took_s = 0.0
        self.running: dict[JobRun, float] = {}  # when each began, the oldest first

    def enter(self, run: JobRun) -> None:
        self.running[run] = _process.running[run] = self._time()

    def leave(self, run: JobRun) -> None:
        _process.running.pop(run, None)
        self._took_s = self._time() - self.running.pop(run)

    def age_s(self, run: JobRun) -> float:
        """Return for how many seconds an attempt has been running."""
        return self._time() - self.running[run]

    def is_long(self, age_s: float) -> bool:
        """Return True if an attempt takes much longer than the last one. No other job should wait for its end."""
        return age_s > _PATIENCE_MIN_S + 2 * self._took_s

    @property
    def is_open(self) -> bool:
        """True if an attempt without a mark may begin now."""
        return _process.is_open

    @property
    def alone_for_s(self) -> float:
        """For how many seconds a suspect has been running alone, or 0."""
        since = _process.alone_since
        return 0.0 if since is None else self._time() - since

    @asynccontextmanager
    async def admitted(self, mark: bytes) -> AsyncIterator[None]:
        """Wait until an attempt with this mark may begin. Call `enter` at once."""
        if mark == ALONE:
            async with self._one:
                async with self._alone():
                    yield
                await asyncio.sleep(POLL_S)  # the jobs that have waited begin before the next suspect
        elif mark == FEW:
            async with self._few, self.admitted(MANY):
                yield
        else:
            async with self._polling:
                while not self.is_open:  # noqa: ASYNC110  # another thread may open it
                    await asyncio.sleep(POLL_S)
            yield

    @asynccontextmanager
    async def _alone(self) -> AsyncIterator[None]:
        lock = _process.alone_lock
        while not lock.acquire(blocking=False):  # noqa: ASYNC110  # another thread may hold it
            await asyncio.sleep(POLL_S)
        try:
            since, _process.is_open = self._time(), False
            while running := _process.running.copy():
                # Other jobs go on beside a long one. If long jobs keep overlapping, the suspect would wait for ever.
                # So a job must also be long compared with the suspect's wait.
                age_s = self._time() - min(running.values())
                _process.is_open = self.is_long(age_s) and age_s > (self._time() - since) / 2
                await asyncio.sleep(POLL_S)
            _process.is_open, _process.alone_since = False, self._time()
            yield
        finally:
            _process.is_open, _process.alone_since = True, None
            lock.release()
