"""Discovers the jobs in a worker's partitions, and starts them when they are due and a slot is free.

**Watches.** Each partition has a watch whose events contain the new jobs, so a job that can start immediately needs no
read.

**Cursors.** Other jobs are not kept in memory, and only rewind a cursor to their position. Invariant: every job before
its kind's cursor is running, queued behind a running job with the same name (kind and subject), or yet to be delivered
by the watch. A partition is therefore read only when a cursor is due, starting at that cursor. All cursors are reset
after a takeover or a gap in the watch.

**Kinds.** Each kind has its own slots and cursors, so a slow kind does not delay the others. However, reads scan all
kinds in order of due time, so a job that needs a read waits until the scan reaches it.

**Lanes.** Jobs with the same name run one after another in a single slot. Waiting jobs take no slots, because they
cannot run yet and may already have been replaced. If too many are waiting, the lane rewinds the cursor when it ends.

**No job starts twice.** A read skips records that the watch has yet to deliver, and jobs that ended while the read was
in flight.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from kvstore.client.queue.attempts import JobRun, ResultWriter
from kvstore.client.queue.jobs import POSITION, Queue, position_after
from kvstore.client.queue.store import Store
from kvstore.client.queue.suspects import Gate, Marks
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Record, key_after
from kvstore.system.timing.backoff import backoff_s

RETRY_DELAY_S: Final = 1.0  # after a store error
# Back off exponentially while a job's outcome cannot be written, because each attempt may call an external system.
RETRY_DELAY_MAX_S: Final = 60.0
_PAGE_JOBS_MAX: Final = 256  # about a millisecond of work for a node
# Reads also look ahead for the next scheduled job. The lookahead is bounded because cancelled jobs leave tombstones at
# future times, and it shrinks after finding a job because there may be many more.
_LOOKAHEAD_MAX_MS: Final = 60_000
_LOOKAHEAD_MIN_MS: Final = 250
_LOOKAHEAD_GROWTH: Final = 16
# Jobs that fall due within this interval share one read, so a job may start up to this late.
_READ_INTERVAL_MS: Final = 100
_WATCH_UPTIME_MIN_MS: Final = 1000  # a watch that fails sooner does not count as a recovery
# Per lane. This bounds memory and the reads wasted on replaced jobs, but each overflow rescans the whole backlog.
_WAITING_KEYS_MAX: Final = 1024
_OTHER_KINDS: Final = b""
_END: Final = b"\xff"  # sorts after all positions


class _Lane:
    """The running job for one kind and subject, and the keys of the due jobs queued behind it."""

    __slots__ = ("overflow_position", "run", "task", "waiting")
    task: asyncio.Task[None]

    def __init__(self, run: JobRun) -> None:
        self.run = run
        self.waiting: dict[bytes, None] = {}
        self.overflow_position = _END  # of the earliest job that did not fit in `waiting`

    def enqueue(self, key: bytes, position: bytes) -> None:
        """Queue a job. After an overflow no more keys are accepted, so that the lane ends and the rest are read."""
        if len(self.waiting) < _WAITING_KEYS_MAX and self.overflow_position == _END:
            self.waiting[key] = None
        else:
            self.overflow_position = min(self.overflow_position, position)


class Partition:
    """A partition that this worker owns for as long as `marks.fence` holds."""

    watch_task: asyncio.Task[None]

    def __init__(self, prefix: bytes, marks: Marks, now_ms: int) -> None:
        self.prefix = prefix
        self.marks = marks
        self.is_open = True  # new jobs may start
        self.cursors: dict[bytes, bytes] = {}  # by kind; empty until the watch is established
        self.watch_revision = 0  # the first revision that the watch has yet to deliver
        self.watch_down_since_ms: int | None = now_ms  # None while the watch is healthy
        self.reads_failing_since_ms: int | None = None  # None unless the last read failed
        self.last_read_ms = 0
        self.lookahead_ms = _LOOKAHEAD_MAX_MS
        self.lanes: dict[bytes, _Lane] = {}


class Dispatcher:
    """Runs jobs under one lease. All its tasks belong to `group`.

    `attempt` returns False if the job may still be in the store unchanged. `warn` takes a message and an error code.
    """

    def __init__(
        self,
        store: Store,
        queue: Queue,
        kinds: Iterable[str],
        concurrency: int,
        group: asyncio.TaskGroup,
        attempt: Callable[[JobRun], Awaitable[bool]],
        warn: Callable[[str, str], None],
    ) -> None:
        self._store = store
        self._results = ResultWriter(store)
        self._queue = queue
        self._group = group
        self._attempt = attempt
        self._warn = warn
        self._concurrency = concurrency
        # Reserve the last slots for reads, so that new jobs from the watch cannot starve a backlog.
        self._read_threshold = concurrency - min(_PAGE_JOBS_MAX, max(1, concurrency // 4))
        self._used_slots = dict.fromkeys((_OTHER_KINDS, *(kind.encode() for kind in kinds)), 0)  # one per lane
        self._ended_during_read: set[tuple[bytes, int]] | None = None  # (key, revision)
        self._wakeup = asyncio.Event()
        self.partitions: dict[int, Partition] = {}
        self.gate = Gate()
        self.writes_failing_since_ms: int | None = None  # set by the worker while outcomes cannot be written
        group.create_task(self._read_when_due())

    @property
    def failing_since_ms(self) -> int | None:
        """When watches, reads or result writes started failing, or None if the dispatcher is healthy."""
        failure_times = [
            ms
            for partition in self.partitions.values()
            for ms in (partition.watch_down_since_ms, partition.reads_failing_since_ms)
        ]
        return min((ms for ms in (*failure_times, self.writes_failing_since_ms) if ms is not None), default=None)

    @property
    def oldest_due_ms(self) -> int | None:
        """When the oldest running job became due, or `failing_since_ms` if that is earlier.

        This approximates the age of the backlog, which is read oldest first.
        """
        due_times = [
            lane.run.job.due_since_ms for partition in self.partitions.values() for lane in partition.lanes.values()
        ]
        return min((ms for ms in (*due_times, self.failing_since_ms) if ms is not None), default=None)

    def open(self, number: int, marks: Marks) -> None:
        queue = self._queue
        partition = self.partitions[number] = Partition(queue.partition_prefixes[number], marks, queue.clock_ms())
        partition.watch_task = self._group.create_task(self._watch(partition))

    def shed(self, share: int, *, is_leaving: bool) -> list[int]:
        """Drain the partitions in excess of `share`, and return the numbers of those that are now idle.

        Idle partitions are preferred. Unless the worker `is_leaving`, a partition with a long-running job stays open so
        that its other jobs are not held up. Call this repeatedly until the share is reached.
        """
        gate = self.gate
        surplus = len(self.partitions) - share

        def cost(number: int) -> tuple[bool, bool, bool]:
            partition = self.partitions[number]
            runs = [lane.run for lane in partition.lanes.values() if lane.run in gate.running]
            return not is_leaving and any(gate.is_long(gate.age_s(run)) for run in runs), bool(runs), partition.is_open

        costs = sorted((cost(number), number) for number in self.partitions)[:surplus] if surplus > 0 else []
        draining = {number: has_runs for (has_long_run, has_runs, _), number in costs if not has_long_run}
        for number, partition in self.partitions.items():
            if not partition.is_open and number not in draining:  # rescan for jobs skipped while draining
                partition.cursors = dict.fromkeys(partition.cursors, b"")
                self._wakeup.set()
            partition.is_open = number not in draining
        return [number for number, has_runs in draining.items() if not has_runs]

    async def close(self, number: int) -> None:
        """Drop a partition, cancel its running jobs, and wait for them to exit."""
        partition = self.partitions.pop(number, None)
        if partition is None:
            return
        self._mark_cancelled(partition)
        partition.watch_task.cancel()
        if tasks := [lane.task for lane in partition.lanes.values()]:
            await asyncio.sleep(0)  # a task cancelled before it starts would not free its slot
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def stop(self) -> None:
        """Prevent new attempts. Call this before `group` cancels its tasks, as handlers may swallow cancellation."""
        for partition in self.partitions.values():
            self._mark_cancelled(partition)

    def _mark_cancelled(self, partition: Partition) -> None:
        partition.is_open = False
        for lane in partition.lanes.values():
            lane.run._is_cancelled = True

    # --- finding jobs -------------------------------------------------------------------------------------------------

    async def _watch(self, partition: Partition) -> None:
        while True:
            since_ms = partition.watch_down_since_ms
            established_at_ms = 0
            try:
                async with self._store.watch(prefix=partition.prefix, deletes=False) as watch:
                    established_at_ms = self._queue.clock_ms()
                    partition.watch_revision = watch.next_revision
                    partition.watch_down_since_ms = None
                    partition.cursors = dict.fromkeys(self._used_slots, b"")
                    self._wakeup.set()
                    async for events in watch.revisions():
                        now = self._queue.clock_ms()
                        for event in events:
                            assert event.record is not None
                            partition.watch_revision = event.revision + 1
                            self._offer(partition, event.record, now, max(1, self._read_threshold))
            except KvError as error:
                now = self._queue.clock_ms()
                was_healthy = established_at_ms and now - established_at_ms > _WATCH_UPTIME_MIN_MS
                partition.watch_down_since_ms = now if was_healthy else since_ms
                self._warn("job watch failed; restarting it", error.code)
                await asyncio.sleep(RETRY_DELAY_S)

    async def _read_when_due(self) -> None:
        while True:
            self._wakeup.clear()
            due_ms, start, partition = min(self._next_reads(), key=lambda read: read[:2], default=(0, b"", None))
            wait_s = (due_ms - self._queue.clock_ms()) / 1000
            if partition is None or wait_s > 0:
                with contextlib.suppress(TimeoutError):
                    # Cap the wait, because the wall clock may be adjusted.
                    async with asyncio.timeout(None if partition is None else min(wait_s, _LOOKAHEAD_MAX_MS / 1000)):
                        await self._wakeup.wait()
                continue
            try:
                await self._read(partition, start)
            except KvError as error:
                if partition.reads_failing_since_ms is None:
                    partition.reads_failing_since_ms = self._queue.clock_ms()
                self._warn("cannot read jobs; retrying", error.code)
                await asyncio.sleep(RETRY_DELAY_S)

    def _kinds_with_room(self) -> list[bytes]:
        return [kind for kind, used in self._used_slots.items() if used <= self._read_threshold]

    def _next_reads(self) -> Iterable[tuple[int, bytes, Partition]]:
        """Yield the time and start position of each partition's next read, ignoring kinds without enough free slots."""
        kinds = self._kinds_with_room()
        for partition in self.partitions.values():
            if kinds and partition.is_open and partition.cursors:
                start = min(partition.cursors[kind] for kind in kinds)
                due_ms = int(start[:16]) if start[:16].isdigit() else 0
                if due_ms > partition.last_read_ms:  # a backlog is read without delay
                    due_ms = max(due_ms, partition.last_read_ms + _READ_INTERVAL_MS)
                yield due_ms, start, partition

    async def _read(self, partition: Partition, start: bytes) -> None:
        """Read one page from `start`, and advance the cursors past it."""
        limit = self._page_size(partition, start)
        prefix = partition.prefix
        now = self._queue.clock_ms()
        end = position_after(now + partition.lookahead_ms)
        # The watch may rewind cursors during the read, so set them to the end and keep the lower value afterwards.
        new_cursors = {kind: cursor for kind, cursor in partition.cursors.items() if cursor >= start}
        partition.cursors.update(dict.fromkeys(new_cursors, _END))
        ended_jobs = self._ended_during_read = set()
        try:
            page = await self._store.page(prefix, start=prefix + min(start, end), end=prefix + end, limit=limit)
            page_end = key_after(page.records[-1].key)[len(prefix) :] if page.cursor else end
            new_cursors = {
                kind: page_end if cursor == start else max(cursor, page_end) for kind, cursor in new_cursors.items()
            }
        finally:
            self._ended_during_read = None
            for kind, cursor in new_cursors.items():
                partition.cursors[kind] = min(partition.cursors[kind], cursor)
        partition.last_read_ms = now
        partition.reads_failing_since_ms = None
        if not page.records:
            partition.lookahead_ms = min(_LOOKAHEAD_MAX_MS, partition.lookahead_ms * _LOOKAHEAD_GROWTH)
        elif page_end > position_after(now):  # a page within the backlog says nothing about scheduled jobs
            partition.lookahead_ms = _LOOKAHEAD_MIN_MS
        for record in page.records:
            if record.mod_revision < partition.watch_revision and (record.key, record.mod_revision) not in ended_jobs:
                self._offer(partition, record, now, self._concurrency)

    def _page_size(self, partition: Partition, start: bytes) -> int:
        """Return the number of jobs to read from `start`.

        A page can fill all slots, because quick jobs end during the read, and the next ones share their commits if they
        start together. Jobs of unknown kinds are rare, so the search for them passes over a backlog in larger pages.
        """
        kinds = [kind for kind in self._kinds_with_room() if partition.cursors[kind] == start]
        return _PAGE_JOBS_MAX if kinds == [_OTHER_KINDS] else min(_PAGE_JOBS_MAX, self._concurrency)

    def _offer(self, partition: Partition, record: Record, now_ms: int, slots_max: int) -> None:
        """Start a job, queue it behind the running job with the same name, or leave it for a later read."""
        if not partition.is_open:
            return
        position = POSITION.fullmatch(record.key, len(partition.prefix))
        if position is None:  # must have been written by hand
            self._warn(f"ignoring {record.key!r}, which is not a valid job key", "invalid_key")
            return
        kind = position[3] if position[3] in self._used_slots else _OTHER_KINDS
        lane = partition.lanes.get(position[2])
        if lane is not None:
            is_running = lane.run.key == record.key and lane.run.revision == record.mod_revision
            if is_running or record.key in lane.waiting:
                return
        if self._used_slots[kind] >= slots_max or not self._is_due(record, int(position[1]) - now_ms):
            self._rewind(partition, kind, position[0])
            return
        if lane is not None:
            lane.enqueue(record.key, position[0])
            return
        self._used_slots[kind] += 1
        lane = partition.lanes[position[2]] = _Lane(self._new_run(partition, record))
        lane.task = self._group.create_task(self._run_lane(partition, kind, position[2], lane))

    def _rewind(self, partition: Partition, kind: bytes, position: bytes) -> None:
        if position < partition.cursors[kind]:
            partition.cursors[kind] = position
            self._wakeup.set()

    def _is_due(self, record: Record, due_in_ms: int) -> bool:
        """Return whether a job is due, treating undelayed jobs as due even if the producer's clock is ahead."""
        if due_in_ms <= 0:
            return True
        job = self._queue.read(record) if due_in_ms < _LOOKAHEAD_MAX_MS else None
        return job is not None and job.due_ms <= job.created_ms and not job.attempt

    # --- running jobs -------------------------------------------------------------------------------------------------

    def _new_run(self, partition: Partition, record: Record) -> JobRun:
        return JobRun(self._results, self._queue, record, partition.marks.fence)

    async def _run_lane(self, partition: Partition, kind: bytes, job_name: bytes, lane: _Lane) -> None:
        interruption_count = 0
        try:
            while True:
                run = lane.run
                if await self._attempt_when_admitted(partition, run):
                    if self._ended_during_read is not None:
                        self._ended_during_read.add((run.key, run.revision))
                    record = None
                    interruption_count = 0
                elif not partition.is_open:
                    return
                else:
                    await asyncio.sleep(backoff_s(interruption_count, RETRY_DELAY_S, RETRY_DELAY_MAX_S, 1.0))
                    interruption_count += 1
                    record = await self._reload(partition, run.key)
                while record is None and lane.waiting:
                    key = next(iter(lane.waiting))
                    del lane.waiting[key]
                    record = await self._reload(partition, key)
                if record is None:
                    return
                lane.run = self._new_run(partition, record)
        finally:
            del partition.lanes[job_name]
            self._rewind(partition, kind, lane.overflow_position)
            self._release_slot(kind)
            self.writes_failing_since_ms = None

    async def _attempt_when_admitted(self, partition: Partition, run: JobRun) -> bool:
        marks = partition.marks
        mark = marks.prepare(
            run, sum(len(owned.marks.inherited) for owned in self.partitions.values()) if marks.inherited else 0
        )
        if not mark and self.gate.is_open:
            return await self._run_attempt(partition, run)
        async with self.gate.admit(mark):
            return await self._run_attempt(partition, run)

    async def _run_attempt(self, partition: Partition, run: JobRun) -> bool:
        if not partition.is_open:
            return False
        self.gate.enter(run)
        try:
            return await self._attempt(run)
        finally:
            self.gate.leave(run)
            partition.marks.forget(run)

    async def _reload(self, partition: Partition, key: bytes) -> Record | None:
        """Fetch a job's record, or None if it is gone, the watch has yet to deliver it, or the partition is closing."""
        while partition.is_open:
            try:
                record = await self._store.get(key)
            except KvError:  # already logged by the previous attempt or the watch
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                is_runnable = (
                    partition.is_open and record is not None and record.mod_revision < partition.watch_revision
                )
                return record if is_runnable else None
        return None

    def _release_slot(self, kind: bytes) -> None:
        self._used_slots[kind] -= 1
        if self._used_slots[kind] == self._read_threshold:
            self._wakeup.set()
