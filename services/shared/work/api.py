"""Staff endpoints for listing, retrying and discarding failed jobs and dead letters (parked jobs)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

from aiohttp import web
from msgspec import Meta, Struct

import kvstore
from kvstore.unstable import Job, ParkedJob
from services.shared.api.endpoints import Access, Call, get, post
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor, read_page
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import Timestamp, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import body_of, encode
from services.shared.work.jobs import ACCOUNT_EMAIL_JOB, EMAIL_BATCH_JOB, EMAIL_JOB, queue_of
from services.shared.work.waiting import list_due, list_waiting, run_now

JobKind = Annotated[str, Meta(max_length=40, pattern=r"\A[a-z]+([.-][a-z]+)*\Z")]
Subject = Annotated[
    str, Meta(max_length=100, pattern=r"\A[0-9A-Za-z_/-]+\Z", description="In a path, encode slashes as %2F.")
]
# Discarding any other job would leave a payment, a refund, an invoice or an erasure unfinished.
_DISCARDABLE_KINDS: Final = (EMAIL_JOB, EMAIL_BATCH_JOB, ACCOUNT_EMAIL_JOB)


class ParkedJobBody(Struct, frozen=True):
    """A dead letter: a job that workers no longer retry. `code` is the reason. `subject` identifies the job's resource,
    such as `12-1` for payment attempt 1 of order 12. An email about an order has its id in `arguments.order`."""

    kind: str
    subject: str
    code: str
    detail: str
    attempts: int
    created_at: Timestamp
    parked_at: Timestamp
    arguments: dict[str, Any]
    is_discardable: bool = False


class WaitingJobBody(Struct, frozen=True, rename={"attempt": "attempts"}):
    """A job that failed and will be retried at `due_at`. `code` says why the last attempt failed."""

    kind: str
    subject: str
    code: str
    attempt: int
    created_at: Timestamp
    due_at: Timestamp
    arguments: dict[str, Any]


class WaitingJobsQuery(PageQuery, frozen=True):
    include_misdated: Annotated[
        bool, Meta(description="Also search for jobs that were queued while a clock was ahead. This is slower.")
    ] = False


class DueJobsBody(Struct, frozen=True):
    """Jobs that are due but unfinished. At most 100 are counted, and `has_more` is true if there are more. `due_since`
    is when the oldest counted job became due, or null."""

    count: int
    has_more: bool
    due_since: Timestamp | None


class WorkEndpoints:
    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._store = store
        self._service = service

    @get("/v1/parked-jobs", {200: Page[ParkedJobBody]}, access=Access.STAFF)
    async def list_parked_jobs(self, call: Call, query: PageQuery) -> web.Response:
        """List parked jobs

        A parked job is a dead letter: background work that failed, and that only staff can retry. Ordered by kind and
        subject.
        """
        queue = queue_of(self._service)
        page = await read_page(self._store, queue.parked_prefix, query)
        return json_response(encode(page.with_items(_parked_body(queue.read_parked(record)) for record in page.data)))

    @post("/v1/parked-jobs/{kind}/{subject}/retry", {200: ParkedJobBody}, access=Access.STAFF, idempotent=True)
    async def retry_parked_job(self, call: Call, kind: JobKind, subject: Subject) -> Response:
        """Retry a parked job

        The job is requeued as if it were new.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            queue = queue_of(self._service, kind)
            record = await self._store.get(queue.parked_key(kind, subject))
            change = queue.unpark(record) if record is not None else None
            if change is None:
                raise Problem("not_found", "The dead-lettered job does not exist, or this version cannot read it")
            parked, compare, success = change
            return Attempt(Response(200, encode(_parked_body(parked))), compare, success)

        return await call.command.run(self._store, prepare)

    @post(
        "/v1/parked-jobs/{kind}/{subject}/discard",
        {200: ParkedJobBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("job_not_discardable",),
    )
    async def discard_parked_job(self, call: Call, kind: JobKind, subject: Subject) -> Response:
        """Discard a parked email

        The email is never sent. Other jobs, such as payments and refunds, can only be retried.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            queue = queue_of(self._service, kind)
            record = await self._store.get(queue.parked_key(kind, subject))
            if record is None:
                raise Problem("not_found", "The dead-lettered job does not exist")
            body = _parked_body(queue.read_parked(record))
            if not body.is_discardable:
                raise Problem("job_not_discardable", "Only emails can be discarded: fix the cause, then retry the job")
            compare = [kvstore.unchanged(record.key, record.mod_revision)]
            return Attempt(Response(200, encode(body)), compare, [kvstore.Delete(record.key)])

        return await call.command.run(self._store, prepare)

    @get("/v1/due-jobs", {200: DueJobsBody}, access=Access.STAFF)
    async def count_due_jobs(self, call: Call) -> web.Response:
        """Count due jobs

        Workers normally pick up jobs immediately. An old `due_since` means that there are too few workers, or none.
        """
        jobs, has_more = await list_due(self._store, self._service)
        since = timestamp(min(job.due_since_ms for job in jobs)) if jobs else None
        return json_response(encode(DueJobsBody(len(jobs), has_more, since)))

    @get("/v1/waiting-jobs", {200: Page[WaitingJobBody]}, access=Access.STAFF)
    async def list_waiting_jobs(self, call: Call, query: WaitingJobsQuery) -> web.Response:
        """List waiting jobs

        A waiting job is background work that failed and will be retried. Ordered by due time. A page may be short or
        even empty, so check `has_more`.
        """
        after = key_after_cursor(query.starting_after).removesuffix(b"\0")
        result = await list_waiting(
            self._store, self._service, after, query.limit, include_misdated=query.include_misdated
        )
        cursor = encode_cursor(result.last) if result.last else None
        page = Page([_waiting_body(job) for job in result.jobs], cursor is not None, cursor)
        return json_response(encode(page))

    @post("/v1/waiting-jobs/{kind}/{subject}/run", {200: WaitingJobBody}, access=Access.STAFF, idempotent=True)
    async def run_waiting_job(self, call: Call, kind: JobKind, subject: Subject) -> Response:
        """Retry a waiting job now

        If it fails again, its backoff continues as before.
        """
        return await run_now(
            self._store,
            self._service,
            call.command,
            kind,
            subject,
            lambda job: Response(200, encode(_waiting_body(job))),
        )


def _visible_arguments(job: Job) -> dict[str, Any]:
    """Return the arguments that staff may see. Names that start with `_` are private to the handler."""
    return {name: value for name, value in job.arguments.items() if not name.startswith("_")}


def _waiting_body(job: Job) -> WaitingJobBody:
    return body_of(WaitingJobBody, job, arguments=_visible_arguments(job))


def _parked_body(parked: ParkedJob) -> ParkedJobBody:
    return body_of(
        ParkedJobBody,
        parked.job,
        arguments=_visible_arguments(parked.job),
        code=parked.code,
        detail=parked.detail,
        attempts=parked.job.attempt + 1,
        parked_at=timestamp(parked.parked_ms),
        is_discardable=parked.job.kind in _DISCARDABLE_KINDS,
    )
