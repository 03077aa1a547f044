"""Durable jobs: pieces of work that stay in the store until they are done.

Example: an order is placed. The same transaction writes the job `expire` for it, due in half an hour. If the order is
not paid by then, a worker lets it expire.

| key | holds |
|---|---|
| `{service}/job/{due, 16 digits of milliseconds}/{kind}/{subject}` | `Job`: work that may begin at that time |
| `{service}/claim/{kind}/{subject}` | nothing: a worker is doing the job. The key ends with the worker's lease |
| `{service}/parked/{kind}/{subject}` | `ParkedJob`: work that failed for good and needs a person |

**Writing a job.** The transaction that makes the work necessary also writes the job (`put`). So the job exists if
and only if its cause does. Its kind and subject name it (`expire`, `12`), so the same cause cannot create it twice. A
webhook asks for an attempt now, though the same work may be due later anyway. Its job has `once`: it gets one attempt,
and is dropped if that fails. It has a key without a time, so all webhooks for it share one job.

**Queues.** Each service has its own queue. Only its own workers read it, and no other service can write a job into it.
Jobs that must not hold up the others have a named `queue` with workers of its own: `{service}/job-{queue}/…`.

**Doing a job**
1. The worker creates the claim. The transaction compares that there is no claim, and that the job has not changed. Its
   revision is the claim's fencing token.
2. The worker calls the handler of the kind. The handler may call other systems, and such calls must be safe to repeat:
   a worker that lost its connection to the store may still run when another one takes over the job.
3. The handler ends the job (`JobRun.finish`). One transaction writes the result and deletes the job and the claim.
   It compares the fencing token, so a worker that has lost its claim can change nothing.

**Tracing.** The handler runs in the trace of the request that caused the job. Its log lines and new jobs carry this
trace. The handler passes `tracing.traceparent()` on to the systems that it calls.

**Failures.** A handler raises `Again` to be called later, after a growing pause, or `Park` if no attempt will help. A
job is also parked after `ATTEMPTS_MAX` attempts. `unpark` gives it back to the workers. The worker's owner may write
something else in the transaction that parks a job (`AlsoParked`), for example a mark on the order. If this part keeps
failing, the job is tried again later, and that counts as an attempt. After the last attempt, the job is parked alone.

**Unreadable jobs.** This version may be unable to read a job: a newer version wrote it, or it is damaged.
`park_unread` parks its bytes unchanged, and giving it back restores them. So a newer worker can do it then.
"""

from __future__ import annotations

import random
import re
from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import Any, Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.refusals import is_passing
from services.shared.web import tracing

# The first attempts follow soon, because the usual cause is a restart. Then one follows every five minutes, for about
# two hours.
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 300.0
ATTEMPTS_MAX: Final = 34
# The largest part of a pause that is taken off at random. Without it, all waiting jobs would reach a provider at the
# same moment after an outage. It is small, so that the attempts still last about two hours.
JITTER: Final = 0.25
_DOUBLINGS_MAX: Final = 32  # far past `BACKOFF_MAX_S`, and far from the largest float
# Parking a job may also change its order, and a customer or staff may change the order at the same time. This is how
# often parking is tried again at once. It is also the number of later attempts, beyond `ATTEMPTS_MAX`, before the job
# is parked alone.
_PARKINGS_MAX: Final = 8
# Each try fails only if the job was done and parked again in between.
_UNPARK_RACES_MAX: Final = 8
_DETAIL_CHARS_MAX: Final = 2000  # for a list that staff read; the worker's log has the whole text

UNREADABLE: Final = "unreadable"
_AFTER_QUEUE: Final = re.compile(rb"([0-9]{16})/([!-.0-~]+)/([!-~]+)\Z")
_NAME: Final = re.compile(rb"([!-.0-~]+)/([!-~]+)\Z")


class Job(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A piece of work. `arguments` are for its handler. `attempt` counts the attempts that failed, and `code` says why
    the last one did. `traceparent` is the trace of the request that caused the job. A job with `once` gets one
    attempt, and is dropped if that fails: another job does the same work later."""

    service: Service
    kind: str
    subject: str
    due_ms: int
    created_ms: int
    arguments: dict[str, Any] = {}
    attempt: int = 0
    code: str = ""
    traceparent: str = ""
    once: bool = False
    queue: str = ""

    @property
    def key(self) -> bytes:
        return job_key(self.service, self.kind, self.subject, self.due_ms, self.queue)


class ParkedJob(Struct, frozen=True, tag_field="v", tag=1):
    """A job that needs a person. If the job could not be read, `unread` has its bytes, and `job` has only the fields
    that the key tells."""

    job: Job
    code: str
    detail: str
    parked_ms: int
    unread: bytes = b""


class Ending(StrEnum):
    """The outcome of an attempt. Only a job with `once` is dropped."""

    FINISHED = "finished"
    RETRIED = "retried"
    PARKED = "parked"
    DROPPED = "dropped"


class Again(Exception):
    """Raised by a handler: try the job again, after `after_s` or the usual pause. `code` is stable and says why."""

    def __init__(self, code: str, after_s: float | None = None) -> None:
        super().__init__(code)
        self.code = code
        self.after_s = after_s


class Park(Exception):
    """Raised by a handler: no further attempt will help, so a person has to look at the job."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.detail = detail


class ClaimLost(Exception):
    """The worker no longer holds the claim, so another worker may be doing the job. Nothing was changed."""


# A function that is called when a job is parked, with the job and the reason code. It returns comparisons and writes
# for the same transaction. If a comparison fails, the function is called again.
AlsoParked = Callable[[Job, str], Awaitable[tuple[list[kvstore.Compare], list[kvstore.Operation]]]]

log = structlog.get_logger("services.work")

decode_job = msgspec.json.Decoder(Job).decode
decode_parked = msgspec.json.Decoder(ParkedJob).decode
_encode = msgspec.json.Encoder().encode


def jobs_of(service: Service, queue: str = "") -> bytes:
    """Return the prefix of the keys of a service's queue."""
    return service.prefix + (b"job-%b/" % queue.encode() if queue else b"job/")


def claims_of(service: Service) -> bytes:
    return service.prefix + b"claim/"


def parked_of(service: Service) -> bytes:
    return service.prefix + b"parked/"


def job_at(service: Service, key: bytes, queue: str = "") -> Job | None:
    """Return a job with the fields that its key tells, or None if this is not the key of a job."""
    match = _AFTER_QUEUE.match(key, len(jobs_of(service, queue)))
    if match is None:
        return None
    due_ms = int(match[1])
    return Job(service, match[2].decode(), match[3].decode(), due_ms, due_ms, queue=queue)


def read_job(record: kvstore.Record) -> Job | None:
    """Return the job of a record, or None if this version cannot read it or the key does not fit the job."""
    try:
        job = decode_job(record.value)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return job if job.key == record.key else None


def read_parked(service: Service, record: kvstore.Record) -> ParkedJob:
    """Return the parked job of a record. If this version cannot read the record, the code is `UNREADABLE`, and the
    job cannot be given back."""
    try:
        return decode_parked(record.value)
    except (msgspec.DecodeError, UnicodeDecodeError):
        match = _NAME.match(record.key, len(parked_of(service)))
        kind, subject = (match[1].decode(), match[2].decode()) if match is not None else ("", "")
        return ParkedJob(
            Job(service, kind, subject, 0, 0), UNREADABLE, "The record of the parked job cannot be read", 0
        )


def job_key(service: Service, kind: str, subject: str, due_ms: int, queue: str = "") -> bytes:
    return b"%b%016d/%b" % (jobs_of(service, queue), due_ms, _name(kind, subject))


def put(
    service: Service,
    kind: str,
    subject: str,
    *,
    due_ms: int | None = None,
    traceparent: str | None = None,
    once: bool = False,
    queue: str = "",
    **arguments: Any,
) -> kvstore.Put:
    """Return the write of a new job, for the transaction that makes the job necessary.

    The job is due at `due_ms`, or at once. It belongs to the trace of the caller, unless `traceparent` is given. With
    `once` the key holds no time: the job does not replace one that is due later, and several calls make one job."""
    now = now_ms()
    trace = tracing.traceparent() if traceparent is None else traceparent
    due = 0 if once else now if due_ms is None else due_ms
    return _put(Job(service, kind, subject, due, now, arguments, traceparent=trace, once=once, queue=queue))


def cancel(service: Service, kind: str, subject: str, due_ms: int) -> kvstore.Delete:
    """Return the delete of a job, for the transaction that makes the job needless. If a worker has begun it already,
    its handler finds out that nothing is left to do."""
    return kvstore.Delete(job_key(service, kind, subject, due_ms))


def move(job: Job, due_ms: int) -> tuple[Job, list[kvstore.Operation]]:
    """Return the job with another due time, and the writes that move it. The transaction must compare that the job is
    unchanged."""
    moved = msgspec.structs.replace(job, due_ms=due_ms)
    return moved, [kvstore.Delete(job.key), _put(moved)]


def backoff_s(attempt: int, chance: float = 0.0) -> float:
    """Return the pause after an attempt, in seconds. The first attempt has the number 0. `chance`, from 0 to 1,
    shortens the pause by up to the part `JITTER`."""
    return min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2.0 ** min(attempt, _DOUBLINGS_MAX)) * (1.0 - JITTER * chance)


def _put(job: Job) -> kvstore.Put:
    return kvstore.Put(job.key, _encode(job))


def _name(kind: str, subject: str) -> bytes:
    return f"{kind}/{subject}".encode()


class JobRun:
    """One attempt at a job by the worker that holds its claim."""

    __slots__ = ("_claim", "_store", "_token", "also_parked", "chance", "is_ended", "job", "revision")

    def __init__(self, store: kvstore.Client, job: Job, revision: int, token: int) -> None:
        """`revision` is that of the job's record. `token` is the claim's fencing token."""
        self.also_parked: AlsoParked | None = None
        self.chance: Callable[[], float] = random.random
        self._store = store
        self.revision = revision
        self._claim = _claim_key(job)
        self._token = token
        self.job = job
        self.is_ended = False

    @classmethod
    async def claim(cls, store: kvstore.Client, job: Job, revision: int, lease: int) -> JobRun | None:
        """Claim a job under the worker's `lease`. Return None if another worker has claimed it, or if the job has
        changed since it was read.

        A claim that is already under this lease is used again: it is left from a request to which the store did not
        answer. So never call this for a job that this worker is doing."""
        claim = _claim_key(job)
        result = await store.txn(
            compare=[
                kvstore.absent(claim),
                kvstore.unchanged(job.key, revision),
            ],
            success=[kvstore.Put(claim, b"", lease=lease)],
            failure=[kvstore.Range(claim), kvstore.Range(job.key)],
        )
        if result.succeeded:
            return cls(store, job, revision, result.revision)
        claims, jobs = result.ranges
        if not (claims.records and jobs.records):
            return None
        held, seen = claims.records[0], jobs.records[0]
        if held.lease != lease or seen.mod_revision != revision:
            return None
        return cls(store, job, revision, held.create_revision)

    async def finish(
        self,
        compare: list[kvstore.Compare] | None = None,
        success: list[kvstore.Operation] | None = None,
    ) -> bool:
        """End the job and write `success` in the same transaction. A parked job of the same name ends as well. Return
        False if one of `compare` does not hold: then nothing has changed, and the caller reads and decides again.
        Raises `ClaimLost`."""
        parked = kvstore.Delete(parked_key(self.job.service, self.job.kind, self.job.subject))
        return await self._end(compare or [], [parked, *(success or [])])

    async def again(self, code: str, after_s: float | None = None, detail: str = "") -> Ending:
        """Schedule the next attempt, after `after_s` or the usual pause. If this was the last one, park the job.
        Raises `ClaimLost`."""
        job = self.job
        if not job.once and job.attempt + 1 >= ATTEMPTS_MAX:
            why = f"{job.attempt + 1} attempts failed{': ' if detail else ''}{detail}"
            log.error("job parked", kind=job.kind, subject=job.subject, code=code, detail=why)
            return await self.park(code, why)
        return await self._postpone(code, after_s)

    async def park(self, code: str, detail: str) -> Ending:
        """Leave the job to a person. If the writes of `also_parked` keep failing, schedule another attempt instead.
        Raises `ClaimLost`."""
        job = self.job
        if job.once:
            return await self._postpone(code)
        key = parked_key(job.service, job.kind, job.subject)
        parked = kvstore.Put(key, _encode(ParkedJob(job, code, detail[:_DETAIL_CHARS_MAX], now_ms())))
        attempts_max, why = ATTEMPTS_MAX + _PARKINGS_MAX, "somebody else changed the order each time"
        for _ in range(_PARKINGS_MAX):
            compare, also = await self.also_parked(job, code) if self.also_parked is not None else ([], [])
            try:
                if await self._end(compare, [parked, *also]):
                    return Ending.PARKED
            except kvstore.Refused as refused:
                if is_passing(refused):
                    raise
                # The store will refuse the same writes again, until somebody corrects the cause. So this counts as a
                # normal failure.
                attempts_max, why = ATTEMPTS_MAX, str(refused)
                break
        if job.attempt + 1 < attempts_max:
            log.warning("cannot park now", kind=job.kind, subject=job.subject, attempt=job.attempt, code=code, why=why)
            return await self._postpone(code)
        log.error("parked alone", kind=job.kind, subject=job.subject, attempt=job.attempt, code=code, why=why)
        await self._end([], [parked])
        return Ending.PARKED

    async def _postpone(self, code: str, after_s: float | None = None) -> Ending:
        job = self.job
        if job.once:
            await self._end([], [])
            return Ending.DROPPED
        pause_s = backoff_s(job.attempt, self.chance()) if after_s is None else after_s
        due_ms = now_ms() + int(pause_s * 1000)
        later = msgspec.structs.replace(job, due_ms=due_ms, attempt=job.attempt + 1, code=code)
        await self._end([], [_put(later)])
        return Ending.RETRIED

    async def _end(self, compare: list[kvstore.Compare], success: list[kvstore.Operation]) -> bool:
        key = self.job.key
        # A transaction may write a key only once. `success` may write the key of this job: it cancels the job, or
        # puts a new one with the same key. Then the job needs no delete of its own.
        written = {
            operation.key if isinstance(operation, kvstore.Put) else operation.start
            for operation in success
            if isinstance(operation, kvstore.Put | kvstore.Delete)
        }
        ended = [] if key in written else [kvstore.Delete(key)]
        result = await self._store.txn(
            compare=[
                kvstore.Compare(self._claim, kvstore.Target.CREATE_REVISION, kvstore.Relation.EQUAL, self._token),
                kvstore.unchanged(key, self.revision),
                *compare,
            ],
            success=[*ended, kvstore.Delete(self._claim), *success],
            failure=[kvstore.Range(self._claim), kvstore.Range(key)],
        )
        if result.succeeded:
            self.is_ended = True
            return True
        claim, job = result.ranges
        held = bool(claim.records) and claim.records[0].create_revision == self._token
        unchanged = bool(job.records) and job.records[0].mod_revision == self.revision
        if not (held and unchanged):
            raise ClaimLost(f"{self.job.kind} {self.job.subject}")
        return False


async def release_claim(store: kvstore.Client, job: Job, lease: int) -> None:
    """Delete the claim of a job if it is under the worker's `lease`."""
    claim = _claim_key(job)
    is_ours = kvstore.Compare(claim, kvstore.Target.LEASE, kvstore.Relation.EQUAL, lease)
    await store.txn(compare=[is_ours], success=[kvstore.Delete(claim)])


def _claim_key(job: Job) -> bytes:
    return claims_of(job.service) + _name(job.kind, job.subject)


def parked_key(service: Service, kind: str, subject: str) -> bytes:
    return parked_of(service) + _name(kind, subject)


async def park_unread(
    store: kvstore.Client, record: kvstore.Record, job: Job, also_parked: AlsoParked | None = None
) -> bool:
    """Park a job that cannot be read. `job` has the fields that its key tells.

    Return False if nothing was changed: the job has changed, another worker has claimed it, or a comparison of
    `also_parked` failed. Raises `kvstore.Refused` if the store refuses the writes."""
    compare, also = await also_parked(job, UNREADABLE) if also_parked is not None else ([], [])
    claim = _claim_key(job)
    parked = ParkedJob(job, UNREADABLE, "This version of the worker cannot read the job", now_ms(), record.value)
    result = await store.txn(
        compare=[
            kvstore.absent(claim),
            kvstore.unchanged(record.key, record.mod_revision),
            *compare,
        ],
        success=[
            kvstore.Delete(record.key),
            kvstore.Put(parked_key(job.service, job.kind, job.subject), _encode(parked)),
            *also,
        ],
    )
    return result.succeeded


def given_back(
    service: Service, record: kvstore.Record
) -> tuple[ParkedJob, list[kvstore.Compare], list[kvstore.Operation]] | None:
    """Return a parked job, and the comparisons and writes that give it back to the workers as if it were new. Return
    None if this version cannot read the record."""
    parked = read_parked(service, record)
    if parked.code == UNREADABLE and not parked.unread:
        return None
    if parked.unread:
        job = kvstore.Put(parked.job.key, parked.unread)
    else:
        job = _put(msgspec.structs.replace(parked.job, due_ms=now_ms(), attempt=0))
    return parked, [kvstore.unchanged(record.key, record.mod_revision)], [kvstore.Delete(record.key), job]


async def unpark(store: kvstore.Client, service: Service, kind: str, subject: str) -> ParkedJob | None:
    """Give a parked job back to the workers as if it were new, and return it as it was parked. Return None if there is
    no such job, or if this version cannot read it."""
    for _ in range(_UNPARK_RACES_MAX):
        record = await store.get(parked_key(service, kind, subject))
        change = given_back(service, record) if record is not None else None
        if change is None:
            return None
        parked, compare, success = change
        if (await store.txn(compare, success)).succeeded:
            return parked
    raise kvstore.Refused(f"{kind} {subject} was parked again each time", code="conflict")
