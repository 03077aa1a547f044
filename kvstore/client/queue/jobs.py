"""Queue records and their key layout, relative to the queue's prefix.

| key | value |
|---|---|
| `job/{partition, 2 digits}/{due, 16 digits of milliseconds}/{kind}/{subject}` | a `Job` |
| `parked/{kind}/{subject}` | a `ParkedJob` (dead letter) |
| `id/{kind}/{subject}` | the due time of an indexed job, from which its key can be derived |
| `begun/{partition}` | the number of owners since the last clean release. More than 1 suggests a crash |
| `begun/{partition}/{hash of a job's key}` | a mark showing that the job was started after a crash (`suspects.py`) |
| `worker/member/{lease}` | `away` if the worker takes no partitions, or else any failing dependencies. Leased |
| `worker/owner/{partition}` | empty. Attached to the lease of the worker that owns the partition |

The subject determines the partition. The part of a job's key after the partition is its *position*.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
import zlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import msgspec
from msgspec import Struct

from kvstore.client.queue.store import Store
from kvstore.protocol.keys import Key, key_bytes
from kvstore.protocol.model import Compare, Delete, Operation, Put, Record, key_after, unchanged

# Limits the number of active workers. Each partition costs a watch and one read per minute.
PARTITIONS: Final = 16
_PARTITIONS_MAX: Final = 100  # two digits
# Retry quickly at first, because most failures are caused by restarts, then every five minutes for about two hours.
JOB_BACKOFF_MIN_S: Final = 0.5
JOB_BACKOFF_MAX_S: Final = 300.0
ATTEMPTS_MAX: Final = 34
# The largest fraction by which a delay is randomly shortened, to spread out retries after an outage. It is small so
# that the attempts still span about two hours.
_JITTER: Final = 0.25
_DOUBLINGS_MAX: Final = 32  # beyond any useful delay, but far from float overflow
DUE_MS_MAX: Final = 10**16 - 2  # so that the position after it has 16 digits too
_PARTITION_PAGE_MAX: Final = 128  # kept low because a page reads from every partition

UNREADABLE: Final = "unreadable"
POSITION: Final = re.compile(rb"([0-9]{16})/(([^/]+)/(.+))", re.DOTALL)
"""Captures the due time, the name (`kind/subject`), the kind and the subject."""
_DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_NO_VALUE: Final = msgspec.Raw(b"null")


class Job(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A unit of work. Times are in milliseconds since 1970.

    - `kind` selects the handler, `subject` identifies what the job is about, and `arguments` are the handler's input.
    - `attempt` is the number of failed attempts, and `code` the reason for the last failure. `detail` describes
      that failure, but only in a `TypedQueue`.
    - `traceparent` links the job to the trace of the request that created it.
    - A job with `once` gets a single attempt, and is dropped if that fails.
    - `value` is the JSON payload of a `TypedQueue` job, preserved byte for byte.
    - A job with `is_indexed` has an index entry, which is written and deleted atomically with it.
    """

    kind: str
    subject: str
    due_ms: int
    created_ms: int
    arguments: dict[str, Any] = {}
    attempt: int = 0
    code: str = ""
    traceparent: str = ""
    once: bool = False
    value: msgspec.Raw = _NO_VALUE
    is_indexed: bool = False
    detail: str = ""

    @property
    def due_since_ms(self) -> int:
        """The earliest time at which a worker could have started the job."""
        return max(self.due_ms, self.created_ms)


class ParkedJob(Struct, frozen=True, tag_field="v", tag=1):
    """A dead letter: a job that has failed permanently, for the reason in `code` and `detail`.

    If the job could not be decoded, `unread` contains its raw bytes, and `job` only the fields derived from its key.
    """

    job: Job
    code: str
    detail: str
    parked_ms: int
    unread: bytes | None = None


_decode_job = msgspec.json.Decoder(Job).decode
_decode_parked = msgspec.json.Decoder(ParkedJob).decode
encode = msgspec.json.Encoder().encode


def position_after(due_ms: int) -> bytes:
    """Return a position after all jobs that are due by `due_ms`, and before all others."""
    return b"%016d" % (due_ms + 1)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class Queue:
    """A durable queue under `prefix`. It holds no connection, and builds operations for your transactions.

    Applications use `Client.queue`, which is built on this class.

        emails = Queue(b"emails/")
        await kv.txn(success=[kvstore.Put(b"user/1", b"Ada"), emails.put("welcome", "1")])

    - `partitions`: at most this many workers share the jobs. All programs must use the same number. Change it only
      while the queue is empty.
    - `attempts_max`: a job becomes a dead letter when this many attempts have failed.
    - `pause_min_s`, `pause_max_s`: the bounds of the exponential backoff between attempts.
    - `parked`: a custom prefix for the dead letters. Queues with different kinds of jobs can share one.
    - `clock_ms`: returns the time in milliseconds since 1970.

    Raises `ValueError` if `partitions` is not between 1 and 100, `attempts_max` is below 1, or a delay is negative.
    """

    def __init__(
        self,
        prefix: Key,
        *,
        partitions: int = PARTITIONS,
        attempts_max: int = ATTEMPTS_MAX,
        pause_min_s: float = JOB_BACKOFF_MIN_S,
        pause_max_s: float = JOB_BACKOFF_MAX_S,
        parked: Key | None = None,
        clock_ms: Callable[[], int] = _now_ms,
    ) -> None:
        if not 1 <= partitions <= _PARTITIONS_MAX:
            raise ValueError(f"a queue must have 1 to {_PARTITIONS_MAX} partitions, not {partitions}")
        if attempts_max < 1:
            raise ValueError(f"attempts_max must be at least 1, not {attempts_max}")
        if not (0 <= pause_min_s < math.inf and 0 <= pause_max_s < math.inf):
            raise ValueError(
                f"pause_min_s and pause_max_s must be finite and non-negative, not {pause_min_s} and {pause_max_s}"
            )
        self.prefix = prefix = key_bytes(prefix, "prefix")
        self.jobs_prefix = prefix + b"job/"
        self.parked_prefix = prefix + b"parked/" if parked is None else key_bytes(parked, "parked")
        self.workers_prefix = prefix + b"worker/"
        self.partition_prefixes = tuple(b"%b%02d/" % (self.jobs_prefix, number) for number in range(partitions))
        self.attempts_max = attempts_max
        self.pause_min_s = pause_min_s
        self.pause_max_s = pause_max_s
        self.clock_ms = clock_ms
        self._position_offset = len(self.partition_prefixes[0])

    # --- writing ------------------------------------------------------------------------------------------------------

    def put(
        self,
        kind: str,
        subject: str,
        arguments: dict[str, Any] | None = None,
        *,
        due_ms: int | None = None,
        once: bool = False,
        traceparent: str = "",
    ) -> Put:
        """Return the operation that enqueues a new job.

        The job is due at `due_ms`, or immediately by default, and replaces any job with the same kind, subject and due
        time. Jobs with `once` always have the due time 0, so repeated calls coalesce. `arguments` are stored as JSON.

        Raises `ValueError` if the kind or subject is empty, the kind contains a slash, or the time is negative.
        """
        now = self.clock_ms()
        due = 0 if once else now if due_ms is None else due_ms
        return self.write(Job(kind, subject, due, now, arguments or {}, traceparent=traceparent, once=once))

    def write(self, job: Job) -> Put:
        """Return the operation that stores `job` unchanged. Raises `ValueError` like `put`."""
        if not (job.kind and job.subject) or "/" in job.kind:
            raise ValueError(
                f"kind and subject must not be empty, and kind must not contain '/': got {job.kind!r}, {job.subject!r}"
            )
        if not 0 <= job.due_ms <= DUE_MS_MAX:
            raise ValueError(f"due_ms must be in milliseconds since 1970, not {job.due_ms}")
        return Put(self.key(job.kind, job.subject, job.due_ms), encode(job))

    def write_with_index(self, job: Job) -> list[Put]:
        """Return the operations that store a job and its index entry, if any. Raises `ValueError` like `put`."""
        index = [Put(self.index_key(job.kind, job.subject), b"%d" % job.due_ms)] if job.is_indexed else []
        return [self.write(job), *index]

    def cancel(self, kind: str, subject: str, due_ms: int) -> Delete:
        """Return the operation that deletes a job. A running handler continues, but cannot finish the job."""
        return Delete(self.key(kind, subject, due_ms))

    def move(self, record: Record, job: Job, due_ms: int) -> tuple[Job, list[Compare], list[Operation]]:
        """Return `job` rescheduled to `due_ms`, with the conditions and operations that apply the change."""
        moved_job = msgspec.structs.replace(job, due_ms=due_ms)
        writes: list[Operation] = (
            [] if due_ms == job.due_ms else [Delete(record.key), *self.write_with_index(moved_job)]
        )
        return moved_job, [unchanged(record.key, record.mod_revision)], writes

    def unpark(self, record: Record) -> tuple[ParkedJob, list[Compare], list[Operation]] | None:
        """Return the dead letter in `record`, with the conditions and operations that requeue it as a new job.

        Returns None if this version cannot decode the record.
        """
        dead_letter = self.read_parked(record)
        job = dead_letter.job
        if dead_letter.unread is not None:
            puts = [Put(self.key(job.kind, job.subject, job.due_ms), dead_letter.unread)]
        elif dead_letter.code == UNREADABLE:
            return None
        else:
            puts = self.write_with_index(msgspec.structs.replace(job, due_ms=self.clock_ms(), attempt=0))
        return dead_letter, [unchanged(record.key, record.mod_revision)], [Delete(record.key), *puts]

    def pause_s(self, attempt: int, jitter: float = 0.0) -> float:
        """Return the backoff in seconds after the zero-based `attempt` has failed.

        `jitter`, between 0 and 1, shortens it by up to a quarter.
        """
        uncapped_s = self.pause_min_s * 2.0 ** min(attempt, _DOUBLINGS_MAX)
        return min(self.pause_max_s, uncapped_s) * (1.0 - _JITTER * jitter)

    # --- keys ---------------------------------------------------------------------------------------------------------

    def key(self, kind: str, subject: str, due_ms: int) -> bytes:
        raw_subject = subject.encode()
        return b"%b%016d/%b/%b" % (self._partition_prefix(raw_subject), due_ms, kind.encode(), raw_subject)

    def parked_key(self, kind: str, subject: str) -> bytes:
        return self.parked_prefix + f"{kind}/{subject}".encode()

    def index_key(self, kind: str, subject: str) -> bytes:
        return self.prefix + f"id/{kind}/{subject}".encode()

    def owner_key(self, partition: int) -> bytes:
        return b"%bowner/%02d" % (self.workers_prefix, partition)

    def owner_count_key(self, partition: int) -> bytes:
        """Return the key that counts the owners of a partition. It is also the prefix of the partition's marks."""
        return b"%bbegun/%02d" % (self.prefix, partition)

    def partition_of(self, record: Record) -> int:
        return self.partition_prefixes.index(record.key[: self._position_offset])

    def _partition_prefix(self, subject: bytes) -> bytes:
        return self.partition_prefixes[zlib.crc32(subject) % len(self.partition_prefixes)]

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self, record: Record) -> Job | None:
        """Decode a job. Returns None if this version cannot decode it, or if it does not match its key."""
        try:
            job = _decode_job(record.value)
        except _DECODE_ERRORS:
            return None
        return job if self.key(job.kind, job.subject, job.due_ms) == record.key else None

    def read_key(self, record: Record) -> Job:
        """Return the fields that a job's key contains, for a job that cannot be decoded."""
        due, kind, subject = self.cursor_of(record).decode(errors="replace").split("/", 2)
        return Job(kind, subject, int(due), int(due))

    def read_parked(self, record: Record) -> ParkedJob:
        """Decode a dead letter. If that fails or it does not match its key, return one with the code `unreadable`."""
        kind, _, subject = record.key[len(self.parked_prefix) :].decode(errors="replace").partition("/")
        placeholder = ParkedJob(Job(kind, subject, 0, 0), UNREADABLE, "The dead letter's record cannot be decoded", 0)
        try:
            dead_letter = _decode_parked(record.value)
        except _DECODE_ERRORS:
            return placeholder
        matches_key = dead_letter.job.kind == kind and dead_letter.job.subject == subject
        return dead_letter if kind and subject and matches_key else placeholder

    async def page(
        self, store: Store, until_ms: int, limit: int, after: bytes = b"", revision: int = 0
    ) -> tuple[list[Record], bytes]:
        """Return up to `limit` records of jobs due by `until_ms`, earliest first, and a cursor.

        Pass the cursor as `after` to get the next page. It is empty on the last page. Earlier pages may be short if
        `limit` exceeds 128 or the jobs are large.
        """
        start = key_after(after) if after else b""
        end = position_after(until_ms)
        partition_limit = min(limit, _PARTITION_PAGE_MAX)
        if start >= end:
            return [], b""
        pages = await asyncio.gather(
            *(
                store.range(prefix + start, prefix + end, limit=partition_limit, revision=revision)
                for prefix in self.partition_prefixes
            )
        )
        offset = self._position_offset
        complete_until = min((page.records[-1].key[offset:] for page in pages if page.more), default=end)
        records = [record for page in pages for record in page.records if record.key[offset:] <= complete_until]
        records.sort(key=lambda record: record.key[offset:])
        has_more = complete_until != end or len(records) > limit
        del records[limit:]
        return records, self.cursor_of(records[-1]) if has_more else b""

    async def scan(self, store: Store, until_ms: int = DUE_MS_MAX, revision: int = 0) -> AsyncIterator[Record]:
        """Yield the records of all pages, except for those whose keys workers ignore as invalid."""
        cursor = b""
        while True:
            records, cursor = await self.page(store, until_ms, _PARTITION_PAGE_MAX * PARTITIONS, cursor, revision)
            for record in records:
                if POSITION.fullmatch(self.cursor_of(record)):
                    yield record
            if not cursor:
                return

    def cursor_of(self, record: Record) -> bytes:
        """Return the cursor that makes `page` resume after this record."""
        return record.key[self._position_offset :]

    async def find_keys(self, store: Store, kind: str, subject: str, until_ms: int) -> list[bytes]:
        """Return the keys of the jobs with this kind and subject that are due by `until_ms`.

        This scans a whole partition up to that time, so use it only for occasional manual requests.
        """
        prefix = self._partition_prefix(subject.encode())
        name = f"{kind}/{subject}".encode()
        records = store.scan(prefix, prefix + position_after(until_ms), keys_only=True)
        return [record.key async for record in records if self.cursor_of(record).partition(b"/")[2] == name]
