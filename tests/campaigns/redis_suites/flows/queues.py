"""Job queues whose workers are threads or processes.

The workers keep running across rounds, so they are waiting for jobs when a node is killed.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from threading import Thread

from tests.campaigns.redis_suites.flows import HOST, PATIENCE_S, Target, flow
from tests.campaigns.redis_suites.flows.jobs import add, fail


def until(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {PATIENCE_S:g} s waiting for {description}"
        time.sleep(0.05)


@flow("celery")
def celery(target: Target) -> None:
    from celery import Celery, chord, group
    from celery.contrib.testing.worker import start_worker

    app = Celery("shop", broker=target.url, backend=target.url)
    app.conf.update(broker_connection_retry_on_startup=True, worker_hijack_root_logger=False)
    add_task = app.task(name="add")(add)

    @app.task(name="total")
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    with start_worker(app, pool="threads", concurrency=4, perform_ping_check=False):
        for _ in target.rounds():
            assert add_task.delay(1, 2).get(timeout=PATIENCE_S) == 3
            sums = [add_task.s(number, number) for number in range(5)]
            assert group(sums)().get(timeout=PATIENCE_S) == [0, 2, 4, 6, 8]
            assert chord(sums, total.s())().get(timeout=PATIENCE_S) == 20
            assert add_task.apply_async((1, 1), countdown=1).get(timeout=PATIENCE_S) == 2


@flow("celery-redbeat")
def redbeat(target: Target) -> None:
    from celery import Celery
    from celery.beat import Service
    from celery.schedules import schedule
    from redbeat import RedBeatScheduler, RedBeatSchedulerEntry

    app = Celery("shop", broker=target.url)
    app.conf.update(redbeat_redis_url=target.url, redbeat_lock_timeout=60, beat_max_loop_interval=0.2)
    app.task(name="add")(add)
    beat = Service(app, scheduler_cls=RedBeatScheduler)
    Thread(target=beat.start, daemon=True).start()
    for name in target.rounds():
        entry = RedBeatSchedulerEntry(name, "add", schedule(0.3), args=(1, 2), app=app)
        entry.save()
        until(lambda key=entry.key: RedBeatSchedulerEntry.from_key(key, app=app).total_run_count > 2, "three runs")
        entry.delete()
    beat.stop()


@flow("dramatiq")
def dramatiq(target: Target) -> None:
    import dramatiq as library
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=target.url)
    broker.add_middleware(Results(backend=RedisBackend(url=target.url)))
    library.set_broker(broker)
    add_actor = library.actor(add, store_results=True)
    attempts = []

    @library.actor(store_results=True, max_retries=3, min_backoff=100, max_backoff=200)
    def fail_once(name: str) -> str:
        attempts.append(name)
        if attempts.count(name) == 1:
            raise ValueError("the first attempt fails")
        return name

    worker = library.Worker(broker, worker_threads=2)
    worker.start()
    timeout_ms = int(1000 * PATIENCE_S)
    for name in target.rounds():
        assert add_actor.send(1, 2).get_result(block=True, timeout=timeout_ms) == 3
        delayed = add_actor.send_with_options(args=(2, 2), delay=500)
        assert fail_once.send(name).get_result(block=True, timeout=timeout_ms) == name
        assert delayed.get_result(block=True, timeout=timeout_ms) == 4
    worker.stop()


@flow("huey")
def huey(target: Target) -> None:
    from huey import PriorityRedisHuey

    queue = PriorityRedisHuey("shop", host=HOST, port=target.port, db=target.database)
    add_task = queue.task(retries=1)(add)

    @queue.task()
    @queue.lock_task("alone")
    def exclusive() -> str:
        return "done"

    consumer = queue.create_consumer(workers=2, scheduler_interval=1)
    consumer.start()
    for _ in target.rounds():
        assert add_task(1, 2)(blocking=True, timeout=PATIENCE_S) == 3
        assert exclusive()(blocking=True, timeout=PATIENCE_S) == "done"
        assert add_task.schedule((1, 1), delay=1)(blocking=True, timeout=PATIENCE_S) == 2
        revoked = add_task.schedule((1, 1), delay=60)
        revoked.revoke()
        assert revoked.is_revoked()
    consumer.stop(graceful=True)


@contextmanager
def rq_worker(target: Target) -> Iterator[None]:
    command = [sys.executable, "-m", "rq.cli", "worker", "--url", target.url, "--worker-class", "rq.SimpleWorker"]
    process = subprocess.Popen([*command, "--with-scheduler", "--quiet"])
    try:
        yield
        assert process.poll() is None, "the worker exited early"
    finally:
        process.terminate()
        process.wait()


@flow("rq")
def rq(target: Target) -> None:
    from redis import Redis
    from rq import Queue, Retry

    queue = Queue(connection=Redis(port=target.port, db=target.database))
    with rq_worker(target):
        for _ in target.rounds():
            first = queue.enqueue(add, 1, 2)
            second = queue.enqueue(add, 3, 4, depends_on=first)
            delayed = queue.enqueue_in(timedelta(seconds=1), add, 5, 6)
            failing = queue.enqueue(fail, 1, 2, retry=Retry(max=1))
            for job, result in ((first, 3), (second, 7), (delayed, 11)):
                until(lambda job=job: job.return_value(refresh=True), f"{job}")
                assert job.return_value() == result
            until(lambda job=failing: job in queue.failed_job_registry, "the job to fail")
