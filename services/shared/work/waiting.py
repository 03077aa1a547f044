"""Waiting jobs: those that failed and are in backoff before a retry. Staff can list them, and retry one now.

A job that was never tried does not count as waiting: an order's expiry, for example, is due at its own time and must
not come early. The next attempt of a job that failed is at most the queue's longest backoff away. So only jobs that are
due by then are read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

import kvstore
from kvstore import unstable
from kvstore.unstable import Job
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of

# Jobs read for one page. Among them are the expiry jobs of all orders that wait to be paid.
_SCANNED_MAX: Final = 1000
_DUE_MAX: Final = 100  # enough to see that the workers are behind
# Each try fails only if a worker tried the job in between, and it failed again.
_RACES_MAX: Final = 8


class Found(Struct, frozen=True):
    """Some waiting jobs, ordered by their due time. `last` is the cursor of the last job that was read, or empty if no
    more follow."""

    jobs: list[Job]
    last: bytes


async def waiting(store: kvstore.Client, service: Service, after: bytes, limit: int) -> Found:
    """Return at most `limit` waiting jobs after the cursor `after`. There may be none, though more follow."""
    queue = queue_of(service)
    records, last = await queue.page(store, _until_ms(queue), _SCANNED_MAX, after)
    jobs: list[Job] = []
    for number, record in enumerate(records):
        job = queue.read(record)
        if job is not None and job.attempt:
            jobs.append(job)
            if len(jobs) == limit and number + 1 < len(records):
                return Found(jobs, queue.cursor_of(record))
    return Found(jobs, last)


async def due(store: kvstore.Client, service: Service) -> tuple[list[Job], bool]:
    """Return the first jobs whose time has come, and whether more follow."""
    queue = queue_of(service)
    records, last = await queue.page(store, now_ms(), _DUE_MAX)
    return [job for record in records if (job := queue.read(record)) is not None], bool(last)


async def run_now(
    store: kvstore.Client,
    service: Service,
    command: IdempotentRequest,
    kind: str,
    subject: str,
    response: Callable[[Job], Response],
) -> Response:
    """Make a waiting job due now, so that the next free worker tries it. `response` makes the command's response from
    the changed job.

    This brings the next attempt forward. If it fails, its backoff continues as before. A job that is due already is not
    changed. Raises `Problem` `not_found` if no such job is waiting."""

    queue = queue_of(service, kind)

    async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
        record, job = await _failed(store, queue, kind, subject)
        moved, compare, success = queue.move(record, job, min(job.due_ms, now_ms()))
        return Attempt(response(moved), compare, success)

    return await command.run(store, prepare)


async def _failed(store: kvstore.Client, queue: unstable.Queue, kind: str, subject: str) -> tuple[kvstore.Record, Job]:
    """Return the record of a waiting job, and the job. Raises `Problem`: `not_found`, `contended`."""
    for _ in range(_RACES_MAX):
        records = [await store.get(key) for key in await queue.find_keys(store, kind, subject, _until_ms(queue))]
        if None in records:
            continue
        for record in filter(None, records):
            job = queue.read(record)
            if job is not None and job.attempt:
                return record, job
        raise Problem("not_found", "No such job has failed and waits to be tried again")
    raise Problem("contended", f"Workers were trying {kind} {subject} each time it was read. Try again")


def _until_ms(queue: unstable.Queue) -> int:
    return now_ms() + int(queue.pause_max_s * 1000)
