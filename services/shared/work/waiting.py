"""Waiting jobs: those that failed and wait for their next attempt. Staff can list them, and have one tried now.

A job that was never tried does not count as waiting: an order's expiry, for example, is due at its own time and must
not come early. The next attempt of a job that failed is at most `BACKOFF_MAX_S` away. So only jobs that are due by
then are read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

import kvstore
from services.shared.problems import Problem
from services.shared.store.idempotency import Answer, Attempt, IdempotentRequest
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import BACKOFF_MAX_S, Job, job_key, jobs_of, move, read_job

# Jobs read for one page. They must fit into one result of the store. Among them are the expiry jobs of all orders
# that wait to be paid.
_SCANNED_MAX: Final = 1000
_DUE_MAX: Final = 100  # enough to see that the workers are behind
# Each try fails only if a worker tried the job in between, and it failed again.
_RACES_MAX: Final = 8


class Found(Struct, frozen=True):
    """Some waiting jobs, ordered by their due time. `last` is the key of the last job that was read, or empty if no
    more follow."""

    jobs: list[Job]
    last: bytes


async def waiting(store: kvstore.Client, service: Service, after: bytes, limit: int) -> Found:
    """Return at most `limit` waiting jobs, from the key `after` on. There may be none, though more follow."""
    end = _end(service)
    if after >= end:
        return Found([], b"")
    found = await store.range(after, end, limit=_SCANNED_MAX)
    jobs: list[Job] = []
    for number, record in enumerate(found.records):
        job = read_job(record)
        if job is not None and job.attempt:
            jobs.append(job)
            if len(jobs) == limit and (found.more or number + 1 < len(found.records)):
                return Found(jobs, record.key)
    return Found(jobs, found.records[-1].key if found.more else b"")


async def due(store: kvstore.Client, service: Service) -> tuple[list[Job], bool]:
    """Return the first jobs whose time has come, and whether more follow."""
    found = await store.range(jobs_of(service), job_key(service, "", "", now_ms()), limit=_DUE_MAX)
    return [job for record in found.records if (job := read_job(record)) is not None], found.more


async def run_now(
    store: kvstore.Client,
    service: Service,
    command: IdempotentRequest,
    kind: str,
    subject: str,
    answer: Callable[[Job], Answer],
) -> Answer:
    """Make a waiting job due now, so that the next free worker tries it. `answer` makes the command's answer from the
    changed job.

    This brings the next attempt forward. If it fails, the pause after it is as long as it would have been. A job that
    is due already is not changed. Raises `Problem` `not_found` if no such job is waiting."""

    async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
        job, revision = await _failed(store, service, kind, subject)
        now = now_ms()
        moved, operations = move(job, now) if job.due_ms > now else (job, [])
        return Attempt(answer(moved), [kvstore.unchanged(job.key, revision)], operations)

    return await command.run(store, prepare)


async def _failed(store: kvstore.Client, service: Service, kind: str, subject: str) -> tuple[Job, int]:
    """Return the waiting job and its revision. Raises `Problem`: `not_found`, `contended`."""
    for _ in range(_RACES_MAX):
        records = [await store.get(key) for key in await _keys(store, service, kind, subject)]
        if None in records:
            continue
        seen = [(read_job(record), record.mod_revision) for record in records if record is not None]
        for job, revision in seen:
            if job is not None and job.attempt:
                return job, revision
        raise Problem("not_found", "No such job has failed and waits to be tried again")
    raise Problem("contended", f"Workers were trying {kind} {subject} each time it was read. Try again")


async def _keys(store: kvstore.Client, service: Service, kind: str, subject: str) -> list[bytes]:
    """Return the keys of the jobs with this kind and subject. Keys begin with the due time, so this reads all keys
    that are due by then. That is fine for a request that a person makes now and then."""
    name = f"/{kind}/{subject}".encode()
    first = len(jobs_of(service)) + 16  # the name follows the 16 digits of the time
    records = store.scan(jobs_of(service), _end(service), keys_only=True)
    return [record.key async for record in records if record.key[first:] == name]


def _end(service: Service) -> bytes:
    return b"%b%016d0" % (jobs_of(service), now_ms() + int(BACKOFF_MAX_S * 1000))
