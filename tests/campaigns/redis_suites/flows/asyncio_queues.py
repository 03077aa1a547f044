"""Job queues whose workers are asyncio tasks. The workers keep running across rounds."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from tests.campaigns.redis_suites.flows import HOST, PATIENCE_S, Target, flow


async def stop_worker(worker: asyncio.Task[object]) -> None:
    """Cancel a worker, re-raising its exception if it has already failed."""
    worker.cancel()
    with suppress(asyncio.CancelledError):
        await worker


@flow("arq")
def arq(target: Target) -> None:
    from arq import create_pool
    from arq.connections import RedisSettings
    from arq.worker import Worker, func

    async def add(_: object, left: int, right: int) -> int:
        return left + right

    async def run() -> None:
        settings = RedisSettings(host=HOST, port=target.port, database=target.database)
        pool = await create_pool(settings)
        worker = Worker([func(add, name="add")], redis_settings=settings, handle_signals=False, poll_delay=0.1)
        worker_task = asyncio.create_task(worker.async_run())
        for _ in target.rounds():
            immediate = await pool.enqueue_job("add", 1, 2)
            deferred = await pool.enqueue_job("add", 3, 4, _defer_by=1)
            assert await immediate.result(timeout=PATIENCE_S) == 3
            assert await deferred.result(timeout=PATIENCE_S) == 7
        await stop_worker(worker_task)
        await worker.close()
        await pool.aclose()

    asyncio.run(run())


@flow("taskiq-redis")
def taskiq(target: Target) -> None:
    from taskiq.receiver import Receiver
    from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend, RedisStreamBroker

    async def add(left: int, right: int) -> int:
        return left + right

    async def run() -> None:
        tasks = []
        workers = []
        for broker_class in (ListQueueBroker, RedisStreamBroker):
            broker = broker_class(url=target.url, queue_name=broker_class.__name__)
            broker = broker.with_result_backend(RedisAsyncResultBackend(redis_url=target.url))
            broker.is_worker_process = True
            tasks.append(broker.task(task_name="add")(add))
            await broker.startup()
            receiver = Receiver(broker, max_async_tasks=2, run_startup=False)
            workers.append(asyncio.create_task(receiver.listen(asyncio.Event())))
        for _ in target.rounds():
            for task in tasks:
                job = await task.kiq(1, 2)
                assert (await job.wait_result(timeout=PATIENCE_S)).return_value == 3
        for worker in workers:
            await stop_worker(worker)

    asyncio.run(run())


@flow("saq")
def saq(target: Target) -> None:
    import time

    from saq import Queue, Worker

    async def add(_: object, *, left: int, right: int) -> int:
        return left + right

    async def run() -> None:
        queue = Queue.from_url(target.url)
        worker = Worker(queue, functions=[("add", add)], concurrency=2)
        worker_task = asyncio.create_task(worker.start())
        for _ in target.rounds():
            assert await queue.apply("add", timeout=PATIENCE_S, left=1, right=2) == 3
            scheduled = await queue.enqueue("add", left=3, right=4, scheduled=int(time.time()) + 1)
            await scheduled.refresh(PATIENCE_S)
            assert scheduled.result == 7
        await worker.stop()
        await stop_worker(worker_task)
        await queue.disconnect()

    asyncio.run(run())


@flow("bullmq")
def bullmq(target: Target) -> None:
    from bullmq import Queue, Worker

    done: asyncio.Queue[tuple[str, int]] = asyncio.Queue()

    async def process(job: object, _: str) -> None:
        if job.name == "second-time" and not job.attemptsMade:  # type: ignore[attr-defined]
            raise ValueError("the first attempt fails")
        done.put_nowait((job.name, job.data))  # type: ignore[attr-defined]

    async def run() -> None:
        options = {"connection": target.url}
        queue = Queue("shop", options)
        worker = Worker("shop", process, options)
        for _ in target.rounds():
            await queue.add("now", target.count)
            await queue.add("later", target.count, {"delay": 500})
            await queue.add("second-time", target.count, {"attempts": 3, "backoff": 100})
            async with asyncio.timeout(PATIENCE_S):
                processed = {await done.get() for _ in range(3)}
            assert processed == {(name, target.count) for name in ("now", "later", "second-time")}
        await worker.close()
        await queue.close()

    asyncio.run(run())
