"""RQ workers or an RQ producer.

The only non-default setting is `SimpleWorker`, because forking for each job would saturate a small machine.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
from datetime import timedelta

from redis import Redis
from rq import Queue, SimpleWorker

from tests.campaigns.redis_suites.load.drivers import job, produce, record

# Several are needed, because a worker runs one job at a time and each job waits for several writes.
_WORKERS = 4


def connect() -> Redis:
    return Redis(port=int(os.environ["PORT"]))


def work() -> None:
    worker = SimpleWorker(
        ["default"],
        connection=connect(),
        exception_handlers=[lambda _job, _type, error, _: record("error", repr(error))],
    )
    worker.work(with_scheduler=True, logging_level="WARNING")


def main() -> None:
    if os.environ["ROLE"] == "producer":
        queue = Queue(connection=connect())

        def add(number: int, delay_s: int) -> object:
            return queue.enqueue_in(timedelta(seconds=delay_s), job, number) if delay_s else queue.enqueue(job, number)

        produce(add)
        return
    workers = [multiprocessing.get_context("fork").Process(target=work) for _ in range(_WORKERS)]
    for worker in workers:
        worker.start()
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGCHLD})
    record("ready")
    if signal.sigwait({signal.SIGTERM, signal.SIGCHLD}) == signal.SIGCHLD:
        record("error", "a worker exited early")
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.join()


if __name__ == "__main__":
    main()
