"""A worker that attempts each due job once, and returns.

It claims the free partitions without becoming a member, so other workers keep theirs and it never waits for them. It
runs only jobs that were stored before the claim, which excludes its own retries and the jobs that its handlers add.
"""

from __future__ import annotations

import asyncio

from kvstore.client.coordination.lease import Lease
from kvstore.client.queue.attempts import JobRun, ResultWriter
from kvstore.client.queue.sharing import Member
from kvstore.client.queue.suspects import Gate, Marks
from kvstore.client.queue.worker import Worker
from kvstore.system.cancellation import anyio_shield, clean_up


class SinglePassWorker(Worker):
    """A `Worker` whose `run` returns, and raises `KvError` instead of waiting out an outage.

    Jobs must have distinct subjects. Set `_assumes_crash`, because writing a job's mark is what detects that it was
    cancelled after its page was read.
    """

    _is_stopping = False

    async def _work(self, member: Member) -> None:
        until_ms = self._queue.clock_ms()
        lease_lost = asyncio.Event()
        async with self._store.lease(self._lease_s, on_lost=lease_lost.set) as lease:
            try:
                await self._supervise(lease, lease_lost, await member.claim_free_partitions(lease.id), until_ms)
            finally:
                if lease.lost:
                    self.on_lease_lost()
                else:
                    await clean_up(member.release())

    async def _supervise(
        self, lease: Lease, lease_lost: asyncio.Event, partitions: dict[int, Marks], until_ms: int
    ) -> None:
        """Run the jobs until all have had their attempt, the lease is lost, or a cancellation's grace period ends."""
        gate = Gate()
        running = asyncio.create_task(self._run_jobs(lease, gate, partitions, until_ms))
        tasks = [running, asyncio.create_task(lease_lost.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._is_stopping = True
            with anyio_shield():
                await asyncio.wait(tasks, timeout=self._stop_s, return_when=asyncio.FIRST_COMPLETED)
            raise
        finally:
            self._is_stopping = True
            for run in gate.running:
                run._is_cancelled = True
            for task in tasks:
                task.cancel()
            await clean_up(asyncio.wait(tasks))
        if not running.cancelled():
            running.result()

    async def _run_jobs(self, lease: Lease, gate: Gate, partitions: dict[int, Marks], until_ms: int) -> None:
        queue = self._queue
        results = ResultWriter(self._store)
        slots = asyncio.Semaphore(self._concurrency)

        async def attempt(run: JobRun, marks: Marks) -> None:
            suspect_count = sum(len(owned.inherited) for owned in partitions.values())
            async with gate.admit(marks.prepare(run, suspect_count)):
                gate.enter(run)
                try:
                    if not self._is_stopping:
                        await self._run_attempt(lease, run)
                finally:
                    gate.leave(run)
                    marks.forget(run)
            slots.release()

        try:
            async with asyncio.TaskGroup() as group:
                async for record in queue.scan(self._store, until_ms):
                    marks = partitions.get(queue.partition_of(record))
                    if marks is not None and record.mod_revision < marks.claim_revision:
                        await slots.acquire()
                        if self._is_stopping:
                            break
                        group.create_task(attempt(JobRun(results, queue, record, marks.fence), marks))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
