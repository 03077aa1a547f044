"""A Celery worker or producer, with Redis as both broker and result backend."""

from __future__ import annotations

import os

from celery import Celery, signals

from tests.campaigns.redis_suites.load.drivers import job, produce, record


def main() -> None:
    url = f"redis://127.0.0.1:{os.environ['PORT']}"
    app = Celery("load", broker=url, backend=url)
    task = app.task(name="job")(job)
    if os.environ["ROLE"] == "producer":
        produce(lambda number, delay_s: task.apply_async((number,), countdown=delay_s or None))
        return
    signals.worker_ready.connect(lambda **_: record("ready"), weak=False)
    for failure in (signals.task_failure, signals.task_internal_error):
        failure.connect(lambda exception, **_: record("error", repr(exception)), weak=False)
    app.worker_main(["--quiet", "worker", "--concurrency", "4", "--hostname", f"worker-{os.getpid()}"])


if __name__ == "__main__":
    main()
