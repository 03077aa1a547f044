"""Waiting jobs, which have failed and are backing off. Staff can list them and retry them early.

Jobs that have never run are excluded, because a scheduled job such as order expiry must not run early. Scans look no
further ahead than the queue's maximum backoff.

Jobs that were queued while a clock was ahead lie beyond that, among years of scheduled jobs, so they are listed only on
request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

import kvstore
from kvstore import unstable
from kvstore.unstable import Job
from services.shared.problems import Problem
from services.shared.store.clocks import END_OF_TIME_MS, is_misdated
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import ACCOUNT_EMAIL_JOB, EMAIL_BATCH_JOB, EMAIL_JOB, queue_of

# Jobs scanned per page and queue, including the expiry jobs of unpaid orders.
_SCANNED_MAX: Final = 1000
_DUE_JOBS_MAX: Final = 100  # enough to show that the workers are behind
# A lookup is repeated only if a worker runs the job concurrently.
_ATTEMPTS_MAX: Final = 8
# Unlike expiries and erasures, these do no harm if they run early.
_EARLY_KINDS: Final = ("payment", "refund", "issue-documents", EMAIL_JOB, EMAIL_BATCH_JOB, ACCOUNT_EMAIL_JOB)


class WaitingJobsPage(Struct, frozen=True):
    """A page of waiting jobs, ordered by due time. `last` is the next cursor, or empty on the final page."""

    jobs: list[Job]
    last: bytes


async def list_waiting(
    store: kvstore.Client, service: Service, after: bytes, limit: int, *, include_misdated: bool
) -> WaitingJobsPage:
    """Return up to `limit` waiting jobs after the cursor `after`. A page may be empty even if more follow."""
    jobs: dict[bytes, Job] = {}  # by cursor, which sorts by due time in every queue
    page_ends: list[bytes] = []
    for queue in {queue_of(service), queue_of(service, EMAIL_JOB)}:
        until_ms = END_OF_TIME_MS if include_misdated else _horizon_ms(queue)
        records, cursor = await queue.page(store, until_ms, _SCANNED_MAX, after)
        jobs |= {queue.cursor_of(record): job for record in records if (job := queue.read(record)) and _is_waiting(job)}
        if cursor:
            page_ends.append(cursor)
    cursors = sorted(jobs)
    if len(cursors) > limit:
        page_ends.append(cursors[limit - 1])
    last = min(page_ends, default=b"")  # ending any later would skip jobs
    return WaitingJobsPage([jobs[cursor] for cursor in cursors if not last or cursor <= last], last)


async def list_due(store: kvstore.Client, service: Service) -> tuple[list[Job], bool]:
    """Return the first due jobs, and whether there are more."""
    queue = queue_of(service)
    records, cursor = await queue.page(store, now_ms(), _DUE_JOBS_MAX)
    return [job for record in records if (job := queue.read(record)) is not None], bool(cursor)


async def run_now(
    store: kvstore.Client,
    service: Service,
    command: IdempotentRequest,
    kind: str,
    subject: str,
    build_response: Callable[[Job], Response],
) -> Response:
    """Make a waiting job due immediately, without resetting its backoff. Raises `Problem` `not_found`."""

    queue = queue_of(service, kind)

    async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
        record, job = await _find_waiting_job(store, queue, kind, subject)
        rescheduled_job, compare, success = queue.move(record, job, min(job.due_ms, now_ms()))
        return Attempt(build_response(rescheduled_job), compare, success)

    return await command.run(store, prepare)


async def _find_waiting_job(
    store: kvstore.Client, queue: unstable.Queue, kind: str, subject: str
) -> tuple[kvstore.Record, Job]:
    for _ in range(_ATTEMPTS_MAX):
        records = [await store.get(key) for key in await queue.find_keys(store, kind, subject, END_OF_TIME_MS)]
        if None in records:
            continue
        for record in filter(None, records):
            job = queue.read(record)
            if job is not None and _is_waiting(job):
                return record, job
        raise Problem("not_found", "No such job is waiting for a retry")
    raise Problem("contended", f"Workers are currently retrying {kind} {subject}. Try again")


def _is_waiting(job: Job) -> bool:
    if job.attempt:
        return True
    return job.kind in _EARLY_KINDS and is_misdated(min(job.created_ms, job.due_ms), now_ms())


def _horizon_ms(queue: unstable.Queue) -> int:
    return now_ms() + int(queue.pause_max_s * 1000)
