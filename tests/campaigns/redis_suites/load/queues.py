"""The job queue libraries: how to start each one, and the records it accumulates over months of use."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import Struct
from redis import Redis

from tests.campaigns.redis_suites.packages import NotInstalled, node_with_bullmq, python_with_libraries

_DRIVERS = Path(__file__).with_name("drivers")
_PIPELINE_SIZE = 500

Command = tuple[str | Path, ...]


class Queue(Struct, frozen=True):
    commands: Callable[[], tuple[Command, Command]]
    """Returns the worker and producer commands. Installs dependencies where possible, or raises `NotInstalled`."""
    unfinished_keys: tuple[str, ...]
    """The keys that hold waiting, running or failed jobs. None may exist at the end."""
    old_record: Callable[[int], tuple[str | int, ...]]
    """Returns the Redis command that writes one old record."""
    is_cleaned: Callable[[Redis], bool] = lambda _: True
    """Returns whether the library has pruned the old records as expected."""

    def write_old_records(self, client: Redis, count: int) -> None:
        for first in range(0, count, _PIPELINE_SIZE):
            pipeline = client.pipeline(transaction=False)
            for number in range(first, min(first + _PIPELINE_SIZE, count)):
                pipeline.execute_command(*self.old_record(number))
            pipeline.execute()


def _bullmq() -> tuple[Command, Command]:
    command = (*node_with_bullmq(), _DRIVERS / "bullmq.js")
    return command, command


def _sidekiq() -> tuple[Command, Command]:
    if not shutil.which("sidekiq"):
        raise NotInstalled("Sidekiq is not installed: apt install ruby-sidekiq")
    driver = _DRIVERS / "sidekiq_jobs.rb"
    return ("sidekiq", "--require", driver), ("ruby", driver)


def _python(module: str) -> tuple[Command, Command]:
    command = (python_with_libraries(), "-m", f"tests.campaigns.redis_suites.load.drivers.{module}")
    return command, command


QUEUES: Final = {
    # Each event trims the stream to about 10,000 entries. All finished jobs are kept.
    "bullmq-load": Queue(
        _bullmq,
        tuple(f"bull:load:{state}" for state in ("wait", "active", "delayed", "failed")),
        lambda number: ("XADD", "bull:load:events", f"{number + 1}-0", "event", "completed", "jobId", number),
        lambda client: client.xlen("bull:load:events") < 11_000,
    ),
    # When a job dies, one command removes all that have been dead for six months.
    "sidekiq-load": Queue(
        _sidekiq,
        ("queue:default", "schedule", "retry"),
        lambda number: ("ZADD", "dead", number, f'{{"class":"Job","args":[],"jid":"{number:024}"}}'),
        lambda client: client.zcard("dead") == 1,
    ),
    # Each result is a key that lives for a day.
    "celery-load": Queue(
        lambda: _python("celery_jobs"),
        ("celery", "unacked", "unacked_index"),
        lambda number: ("SETEX", f"celery-task-meta-{number:036}", 86_400, '{"status": "SUCCESS", "result": 0}'),
    ),
    # When a worker starts, one command removes all finished jobs that have expired.
    "rq-load": Queue(
        lambda: _python("rq_jobs"),
        tuple(f"rq:{state}:default" for state in ("queue", "scheduled", "wip", "failed")),
        lambda number: ("ZADD", "rq:finished:default", number + 1, f"{number:036}"),
        lambda client: not client.zcount("rq:finished:default", 0, 1_000_000_000),
    ),
}
