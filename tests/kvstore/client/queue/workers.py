"""Runs queue workers, and inspects and waits for their jobs."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import TypedQueue, unstable
from kvstore.unstable import Job, JobRun, ParkedJob

QUEUE = unstable.Queue(b"queue/")
DONE_PREFIX = b"done/"
Handler = Callable[[JobRun], Awaitable[None]]
OWNERS_PREFIX = QUEUE.workers_prefix + b"owner/"


@asynccontextmanager
async def run_workers(*workers: unstable.Worker) -> AsyncIterator[None]:
    """Run the workers for the duration of the block, and assert that none exits early."""
    tasks = [asyncio.create_task(worker.run()) for worker in workers]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(result) for result in results] == [asyncio.CancelledError] * len(tasks), results


def worker_pool(store: kvstore.Client, count: int = 1, **handlers: Handler) -> Any:
    return run_workers(*(unstable.Worker(store, QUEUE, handlers, stop_s=0) for _ in range(count)))


async def counting_handler(run: JobRun) -> None:
    assert await run.finish(success=[kvstore.Add(DONE_PREFIX + run.job.subject.encode(), 1)])


async def count_keys(store: kvstore.Client, prefix: bytes) -> int:
    return (await store.range(prefix=prefix, count_only=True)).count


async def wait_for_key_count(store: kvstore.Client, prefix: bytes, count: int) -> None:
    async def condition() -> bool:
        return await count_keys(store, prefix) == count

    await until(condition, PATIENCE_S, f"{count} records under {prefix!r}", poll_s=0.005)


async def wait_until_drained(store: kvstore.Client) -> None:
    await wait_for_key_count(store, QUEUE.jobs_prefix, 0)


async def run_one_job(store: kvstore.Client, handler: Handler) -> None:
    """Enqueue a job, and run a worker until the job is finished or dead-lettered."""
    async with worker_pool(store, kind=handler):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await wait_until_drained(store)


async def wait_until(predicate: Callable[[], object], description: str) -> None:
    async def condition() -> bool:
        return bool(predicate())

    await until(condition, PATIENCE_S, description, poll_s=0.005)


async def list_jobs(store: kvstore.Client) -> list[Job]:
    return [job async for record in store.scan(prefix=QUEUE.jobs_prefix) if (job := QUEUE.read(record))]


async def list_dead_letters(store: kvstore.Client) -> list[ParkedJob]:
    return [QUEUE.read_parked(record) async for record in store.scan(prefix=QUEUE.parked_prefix)]


async def requeue_dead_letter(store: kvstore.Client, kind: str, subject: str) -> bool:
    record = await store.get(QUEUE.parked_key(kind, subject))
    change = QUEUE.unpark(record) if record is not None else None
    return change is not None and (await store.txn(*change[1:])).succeeded


@asynccontextmanager
async def run_typed_worker(queue: TypedQueue[Any], handler: Any) -> AsyncIterator[None]:
    task = asyncio.create_task(queue.work(handler, stop_s=0))
    try:
        yield
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def wait_for_counts(queue: TypedQueue[Any], *counts: int) -> None:
    async def condition() -> bool:
        return await queue.counts() == counts

    await until(condition, PATIENCE_S, f"the job counts to reach {counts}", poll_s=0.005)


class GatedHandler:
    """A handler that finishes its jobs only after `release` is set."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.release = asyncio.Event()

    async def __call__(self, run: JobRun) -> None:
        self.started.append(run.job.subject)
        await self.release.wait()
        await counting_handler(run)


async def put(store: kvstore.Client, kind: str, subjects: Iterable[object], **options: Any) -> None:
    puts = [QUEUE.put(kind, str(subject), **options) for subject in subjects]
    for offset in range(0, len(puts), 1000):
        await store.txn(success=puts[offset : offset + 1000])


async def wait_for_shares(store: kvstore.Client, *shares: int) -> None:
    async def condition() -> bool:
        return sorted(Counter([record.lease async for record in store.scan(prefix=OWNERS_PREFIX)]).values()) == sorted(
            shares
        )

    await until(condition, PATIENCE_S, f"the workers to own {shares} partitions", poll_s=0.005)


def record_requests(store: kvstore.Client) -> list[Any]:
    """Return a list to which the client's subsequent requests are appended."""
    requests: list[Any] = []
    store.around_request = lambda request: contextlib.nullcontext(requests.append(request))
    return requests
