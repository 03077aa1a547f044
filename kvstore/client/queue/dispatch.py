"""Finds the jobs of the partitions that a worker owns, and starts each one when it is due and there is room.

**The watch.** Each partition has one. Its events carry the new jobs. A job that can start at once needs no read.

**Cursors.** Any other job is not kept in memory. It only moves a cursor back to its position. The rule: each job before
the cursor of its kind is running, or waits for a running job of the same name, or the watch has still to bring it. So a
partition is read only when a cursor is due, and only from there. After a takeover, and after a gap in the watch, all
cursors go back to the beginning.

**Kinds.** Each kind has its own room and its own cursors. So a slow kind does not delay the others. But a read
goes through the jobs of all kinds by their times. So a job that needs a read waits until the reads have reached it.

**No job starts twice.** A read leaves out the records that the watch has still to bring, and those whose job has ended
while the read was under way.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from kvstore.client.queue.attempts import JobRun, Results
from kvstore.client.queue.jobs import POSITION, Queue, position_after
from kvstore.client.queue.store import Store
from kvstore.client.queue.suspects import Gate, Marks
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Record, key_after
from kvstore.system.timing.backoff import backoff_s

PAUSE_S: Final = 1.0  # after an error of the store
# The pause of a job doubles while the store cannot take its outcome, because each attempt may call another system.
PAUSE_MAX_S: Final = 60.0
_PAGE_JOBS_MAX: Final = 256  # a node reads them in about a millisecond
# A read also looks for the next job that is not due yet. It looks only this far, because cancelled jobs leave
# tombstones in the future. If it finds a job, the next read looks less far: there may be very many.
_AHEAD_MAX_MS: Final = 60_000
_AHEAD_MIN_MS: Final = 250
_AHEAD_GROWTH: Final = 16
# If jobs come due all the time, one read takes those of this time together. A job may start this much too late.
_GATHER_MS: Final = 100
_WATCH_MIN_MS: Final = 1000  # a watch that ends sooner does not prove that watches work again
_OTHER_KINDS: Final = b""
_END: Final = b"\xff"  # after all positions


class _Name:
    """A kind and subject that has a job running. `waiting` has the keys of its other jobs that are due."""

    __slots__ = ("run", "task", "waiting")
    task: asyncio.Task[None]

    def __init__(self, run: JobRun) -> None:
        self.run = run
        self.waiting: dict[bytes, None] = {}


class Partition:
    """A partition that this worker owns while the fence of its `marks` holds."""

    watching: asyncio.Task[None]

    def __init__(self, prefix: bytes, marks: Marks, now_ms: int) -> None:
        self.prefix = prefix
        self.marks = marks
        self.is_open = True  # new jobs may start
        self.cursors: dict[bytes, bytes] = {}  # by kind. Empty until the watch stands
        self.watched_to = 0  # the watch brings all records from this revision on
        self.unwatched_since_ms: int | None = now_ms  # None while the watch stands
        self.unread_since_ms: int | None = None  # None unless the last read has failed
        self.read_ms = 0
        self.ahead_ms = _AHEAD_MAX_MS
        self.names: dict[bytes, _Name] = {}


class Dispatcher:
    """Runs jobs under one lease. All its tasks belong to `group`.

    `attempt` returns False if the job may still be in the store as it was. `warn` gets a text and an error's code.
    """

    def __init__(
        self,
        store: Store,
        queue: Queue,
        kinds: Iterable[str],
        at_once: int,
        group: asyncio.TaskGroup,
        attempt: Callable[[JobRun], Awaitable[bool]],
        warn: Callable[[str, str], None],
    ) -> None:
        self._store = store
        self._results = Results(store)
        self._queue = queue
        self._group = group
        self._attempt = attempt
        self._warn = warn
        self._at_once = at_once
        # The watch leaves the last places to reads. Otherwise new jobs would keep a backlog waiting for ever.
        self._page_jobs = min(_PAGE_JOBS_MAX, max(1, at_once // 4))
        self._readable_at = at_once - self._page_jobs
        self._held = dict.fromkeys((_OTHER_KINDS, *(kind.encode() for kind in kinds)), 0)  # running or waiting
        self._ended: set[tuple[bytes, int]] | None = None  # keys and revisions, while a read is under way
        self._woken = asyncio.Event()
        self.partitions: dict[int, Partition] = {}
        self.gate = Gate()
        self.unwritten_since_ms: int | None = None  # the worker sets it if the store keeps failing its attempts
        group.create_task(self._read_when_due())

    @property
    def trouble_since_ms(self) -> int | None:
        """Since when a partition cannot be watched or read, or outcomes cannot be written. None if all is well."""
        unseen = [ms for one in self.partitions.values() for ms in (one.unwatched_since_ms, one.unread_since_ms)]
        return min((ms for ms in (*unseen, self.unwritten_since_ms) if ms is not None), default=None)

    @property
    def oldest_due_ms(self) -> int | None:
        """Since when the oldest running job is due. A backlog is read from its oldest job on. If a partition cannot be
        watched or read, a job may have been due there since that began."""
        due = [name.run.job.due_since_ms for one in self.partitions.values() for name in one.names.values()]
        return min((ms for ms in (*due, self.trouble_since_ms) if ms is not None), default=None)

    def open(self, number: int, marks: Marks) -> None:
        """Begin to do the jobs of a partition."""
        queue = self._queue
        partition = self.partitions[number] = Partition(queue.partition_prefixes[number], marks, queue.clock_ms())
        partition.watching = self._group.create_task(self._watch(partition))

    def shed(self, share: int, *, is_leaving: bool) -> list[int]:
        """Start no jobs in the partitions above `share`. Return the numbers of those in which no job runs any more.

        Idle partitions are chosen first. A partition with a long job goes on working, unless the worker `is_leaving`.
        So its other jobs do not wait for the long one. Call this again and again, until the share is reached.
        """
        gate, surplus = self.gate, len(self.partitions) - share

        def cost(number: int) -> tuple[bool, bool, bool]:
            partition = self.partitions[number]
            runs = [name.run for name in partition.names.values() if name.run in gate.running]
            return not is_leaving and any(gate.is_long(gate.age_s(run)) for run in runs), bool(runs), partition.is_open

        costs = sorted((cost(number), number) for number in self.partitions)[:surplus] if surplus > 0 else []
        is_busy = {number: has_runs for (has_long_run, has_runs, _), number in costs if not has_long_run}
        for number, partition in self.partitions.items():
            if not partition.is_open and number not in is_busy:  # it has ignored jobs meanwhile
                partition.cursors = dict.fromkeys(partition.cursors, b"")
                self._woken.set()
            partition.is_open = number not in is_busy
        return [number for number, has_runs in is_busy.items() if not has_runs]

    async def close(self, number: int) -> None:
        """Forget a partition, cut off its running jobs, and return when they have ended."""
        partition = self.partitions.pop(number, None)
        if partition is None:
            return
        self._cut_off(partition)
        partition.watching.cancel()
        if tasks := [name.task for name in partition.names.values()]:
            await asyncio.sleep(0)  # a task that is cancelled before it begins would not free its places
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def stop(self) -> None:
        """Start no more attempts. Call it before `group` cancels its tasks: a handler may swallow its cancellation."""
        for partition in self.partitions.values():
            self._cut_off(partition)

    def _cut_off(self, partition: Partition) -> None:
        partition.is_open = False
        for name in partition.names.values():
            name.run._is_cut_off = True

    # --- finding jobs -------------------------------------------------------------------------------------------------

    async def _watch(self, partition: Partition) -> None:
        while True:
            since_ms, stood_ms = partition.unwatched_since_ms, 0
            try:
                async with self._store.watch(prefix=partition.prefix, deletes=False) as watch:
                    stood_ms = self._queue.clock_ms()
                    partition.watched_to, partition.unwatched_since_ms = watch.next_revision, None
                    partition.cursors = dict.fromkeys(self._held, b"")
                    self._woken.set()
                    async for events in watch.revisions():
                        now = self._queue.clock_ms()
                        for event in events:
                            assert event.record is not None
                            partition.watched_to = event.revision + 1
                            self._offer(partition, event.record, now, max(1, self._readable_at))
            except KvError as error:
                now = self._queue.clock_ms()
                has_worked = stood_ms and now - stood_ms > _WATCH_MIN_MS
                partition.unwatched_since_ms = now if has_worked else since_ms
                self._warn("the watch of jobs has ended, and begins again", error.code)
                await asyncio.sleep(PAUSE_S)

    async def _read_when_due(self) -> None:
        while True:
            self._woken.clear()
            due_ms, start, partition = min(self._reads(), key=lambda read: read[:2], default=(0, b"", None))
            wait_s = (due_ms - self._queue.clock_ms()) / 1000
            if partition is None or wait_s > 0:
                with contextlib.suppress(TimeoutError):
                    # The clock may be set meanwhile, so do not wait too long.
                    async with asyncio.timeout(None if partition is None else min(wait_s, _AHEAD_MAX_MS / 1000)):
                        await self._woken.wait()
                continue
            try:
                await self._read(partition, start)
            except KvError as error:
                if partition.unread_since_ms is None:
                    partition.unread_since_ms = self._queue.clock_ms()
                self._warn("jobs cannot be read now", error.code)
                await asyncio.sleep(PAUSE_S)

    def _reads(self) -> Iterable[tuple[int, bytes, Partition]]:
        """Yield the next read of each partition: its time, and its first position. Only kinds with room count."""
        kinds = [kind for kind, held in self._held.items() if held <= self._readable_at]
        for partition in self.partitions.values():
            if kinds and partition.is_open and partition.cursors:
                start = min(partition.cursors[kind] for kind in kinds)
                due_ms = int(start[:16]) if start[:16].isdigit() else 0
                is_backlog = due_ms <= partition.read_ms
                yield due_ms if is_backlog else max(due_ms, partition.read_ms + _GATHER_MS), start, partition

    async def _read(self, partition: Partition, start: bytes) -> None:
        """Read one page from the position `start` on, and move the cursors over it."""
        prefix, now = partition.prefix, self._queue.clock_ms()
        end = position_after(now + partition.ahead_ms)
        # While the read is under way, the watch may move cursors back. So begin anew, and take the lower one later.
        moved = {kind: cursor for kind, cursor in partition.cursors.items() if cursor >= start}
        partition.cursors.update(dict.fromkeys(moved, _END))
        ended = self._ended = set()
        try:
            page = await self._store.range(prefix + min(start, end), prefix + end, limit=self._page_jobs)
            reached = key_after(page.records[-1].key)[len(prefix) :] if page.more else end
            moved = {kind: reached if cursor == start else max(cursor, reached) for kind, cursor in moved.items()}
        finally:
            self._ended = None
            for kind, cursor in moved.items():
                partition.cursors[kind] = min(partition.cursors[kind], cursor)
        partition.read_ms, partition.unread_since_ms = now, None
        partition.ahead_ms = _AHEAD_MIN_MS if page.records else min(_AHEAD_MAX_MS, partition.ahead_ms * _AHEAD_GROWTH)
        for record in page.records:
            if record.mod_revision < partition.watched_to and (record.key, record.mod_revision) not in ended:
                self._offer(partition, record, now, self._at_once)

    def _offer(self, partition: Partition, record: Record, now_ms: int, held_max: int) -> None:
        """Start a job, or let it wait for the running job of its name, or leave it to a later read."""
        if not partition.is_open:
            return
        position = POSITION.fullmatch(record.key, len(partition.prefix))
        if position is None:  # only a person can have written it
            self._warn(f"{record.key!r} is not the key of a job, and is ignored", "invalid_key")
            return
        kind = position[3] if position[3] in self._held else _OTHER_KINDS
        name = partition.names.get(position[2])
        if name is not None:
            is_running = name.run.key == record.key and name.run.revision == record.mod_revision
            if is_running or record.key in name.waiting:
                return
        if self._held[kind] >= held_max or not self._is_due(record, int(position[1]) - now_ms):
            if position[0] < partition.cursors[kind]:
                partition.cursors[kind] = position[0]
                self._woken.set()
            return
        self._held[kind] += 1
        if name is not None:
            name.waiting[record.key] = None
            return
        name = partition.names[position[2]] = _Name(self._new_run(partition, record))
        name.task = self._group.create_task(self._run(partition, kind, position[2], name))

    def _is_due(self, record: Record, in_ms: int) -> bool:
        """A job that was due at once for its writer is also due here, although the writer's clock may be ahead."""
        if in_ms <= 0:
            return True
        job = self._queue.read(record) if in_ms < _AHEAD_MAX_MS else None
        return job is not None and job.due_ms <= job.created_ms and not job.attempt

    # --- running jobs -------------------------------------------------------------------------------------------------

    def _new_run(self, partition: Partition, record: Record) -> JobRun:
        return JobRun(self._results, self._queue, record, partition.marks.fence)

    async def _run(self, partition: Partition, kind: bytes, named: bytes, name: _Name) -> None:
        """Do the jobs of one name, one after the other."""
        interruptions = 0
        try:
            while True:
                run = name.run
                if await self._pass_gate(partition, run):
                    if self._ended is not None:
                        self._ended.add((run.key, run.revision))
                    record, interruptions = None, 0
                elif not partition.is_open:
                    return
                else:
                    await asyncio.sleep(backoff_s(interruptions, PAUSE_S, PAUSE_MAX_S, 1.0))
                    interruptions += 1
                    record = await self._current(partition, run.key)
                while record is None and name.waiting:
                    key = next(iter(name.waiting))
                    del name.waiting[key]
                    self._release(kind, 1)
                    record = await self._current(partition, key)
                if record is None:
                    return
                name.run = self._new_run(partition, record)
        finally:
            del partition.names[named]
            self._release(kind, 1 + len(name.waiting))
            self.unwritten_since_ms = None

    async def _pass_gate(self, partition: Partition, run: JobRun) -> bool:
        """Make an attempt when the gate lets it. Return False if the job may still be in the store as it was."""
        marks = partition.marks
        mark = marks.prepare(run, sum(len(one.marks.found) for one in self.partitions.values()) if marks.found else 0)
        if not mark and self.gate.is_open:
            return await self._pass(partition, run)
        async with self.gate.admitted(mark):
            return await self._pass(partition, run)

    async def _pass(self, partition: Partition, run: JobRun) -> bool:
        if not partition.is_open:
            return False
        self.gate.enter(run)
        try:
            return await self._attempt(run)
        finally:
            self.gate.leave(run)
            partition.marks.forget(run)

    async def _current(self, partition: Partition, key: bytes) -> Record | None:
        """Return the record of a job as it is now. Return None if it is gone, or the watch has still to bring it, or
        the partition is being closed."""
        while partition.is_open:
            try:
                record = await self._store.get(key)
            except KvError:  # the attempt before it, or the watch, has logged this
                await asyncio.sleep(PAUSE_S)
            else:
                is_ours = partition.is_open and record is not None and record.mod_revision < partition.watched_to
                return record if is_ours else None
        return None

    def _release(self, kind: bytes, places: int) -> None:
        before = self._held[kind]
        self._held[kind] = before - places
        if before > self._readable_at >= before - places:
            self._woken.set()
