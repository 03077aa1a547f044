"""Shared helpers for the queue tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import kvstore
from kvstore import unstable
from kvstore.unstable import Job, JobRun, ParkedJob
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until

QUEUE = unstable.Queue(b"queue/")
DONE = b"done/"
Handler = Callable[[JobRun], Awaitable[None]]


@asynccontextmanager
async def running(*workers: unstable.Worker) -> AsyncIterator[None]:
    """Run the workers for the duration of the block, and assert that none exits early."""
    tasks = [asyncio.create_task(worker.run()) for worker in workers]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        ended = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(one) for one in ended] == [asyncio.CancelledError] * len(tasks), ended


def working(store: kvstore.Client, count: int = 1, **handlers: Handler) -> Any:
    return running(*(unstable.Worker(store, QUEUE, handlers, stop_s=0) for _ in range(count)))


async def counted(run: JobRun) -> None:
    """Finish the job and increment a counter for its subject."""
    assert await run.finish(success=[kvstore.Add(DONE + run.job.subject.encode(), 1)])


async def count_of(store: kvstore.Client, prefix: bytes) -> int:
    return (await store.range(prefix=prefix, count_only=True)).count


async def count_becomes(store: kvstore.Client, prefix: bytes, count: int) -> None:
    async def is_so() -> bool:
        return await count_of(store, prefix) == count

    await until(is_so, PATIENCE_S, f"{count} records under {prefix!r}", poll_s=0.005)


async def all_done(store: kvstore.Client) -> None:
    await count_becomes(store, QUEUE.jobs_prefix, 0)


async def becomes(holds: Callable[[], object], what: str) -> None:
    async def is_so() -> bool:
        return bool(holds())

    await until(is_so, PATIENCE_S, what, poll_s=0.005)


async def jobs_in(store: kvstore.Client) -> list[Job]:
    return [job async for record in store.scan(prefix=QUEUE.jobs_prefix) if (job := QUEUE.read(record))]


async def parked_in(store: kvstore.Client) -> list[ParkedJob]:
    return [QUEUE.read_parked(record) async for record in store.scan(prefix=QUEUE.parked_prefix)]


async def unpark(store: kvstore.Client, kind: str, subject: str) -> bool:
    record = await store.get(QUEUE.parked_key(kind, subject))
    change = QUEUE.unpark(record) if record is not None else None
    return change is not None and (await store.txn(*change[1:])).succeeded
