"""The records of a queue, and their keys below its prefix.

| key | holds |
|---|---|
| `job/{partition, 2 digits}/{due, 16 digits of milliseconds}/{kind}/{subject}` | `Job`: it may begin at that time |
| `parked/{kind}/{subject}` | `ParkedJob`: a dead letter, which has failed permanently |
| `id/{kind}/{subject}` | the due time of an indexed job, from which its key can be derived |
| `begun/{partition}` | the number of its owners since the last release. Above 1, an owner may have crashed |
| `begun/{partition}/{hash of a job's key}` | a mark: a worker has begun this job after a crash (`suspects.py`) |
| `worker/member/{lease}` | nothing, or `away` if this worker wants no share. The record is under its lease |
| `worker/owner/{partition}` | nothing: the worker with this record's lease does the jobs of the partition |

The subject decides the partition. The part of a job's key after the partition is its *position*.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
import zlib
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import Struct

from kvstore.client.queue.store import Store
from kvstore.protocol.keys import Key, key_bytes
from kvstore.protocol.model import Compare, Delete, Operation, Put, Record, key_after, unchanged

# At most this many workers have work. Each partition costs a watch, and a read in each minute.
PARTITIONS: Final = 16
_PARTITIONS_MAX: Final = 100  # two digits
# The first attempts follow soon, because the usual cause is a restart. Then one follows every five minutes, for about
# two hours.
PAUSE_MIN_S: Final = 0.5
PAUSE_MAX_S: Final = 300.0
ATTEMPTS_MAX: Final = 34
# The largest part of a pause that is taken off at random. Without it, all jobs that an outage has stopped would come
# again at the same moment. It is small, so that the attempts still last about two hours.
_JITTER: Final = 0.25
_DOUBLINGS_MAX: Final = 32  # far past any useful pause, and far from the largest float
_DUE_MS_END: Final = 10**16
_LISTED_MAX: Final = 128  # of one partition for one page, which reads from all partitions

UNREADABLE: Final = "unreadable"
POSITION: Final = re.compile(rb"([0-9]{16})/(([^/]+)/(.+))", re.DOTALL)
"""Its groups are the due time, the name, the kind and the subject."""
_NOT_READABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_NO_VALUE: Final = msgspec.Raw(b"null")


class Job(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A unit of work. Times are in milliseconds since 1970.

    - `kind` chooses the handler. `subject` says what the job is about. `arguments` are for the handler.
    - `attempt` counts the attempts that have failed, and `code` says why the last one did.
    - `traceparent` is the trace of the request that caused the job.
    - A job with `once` gets one attempt, and is dropped if that fails.
    - `value` is the JSON of a job of a `TypedQueue`. It is kept byte for byte.
    - A job with `is_indexed` has an index entry, which is written and deleted in the same transactions as the job.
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

    @property
    def due_since_ms(self) -> int:
        """The first moment at which a worker could have begun the job."""
        return max(self.due_ms, self.created_ms)


class ParkedJob(Struct, frozen=True, tag_field="v", tag=1):
    """A dead letter: a job that has failed permanently. `code` and `detail` say why. If the job could not be read,
    `unread` has its bytes, and `job` has only the fields that its key told."""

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
    """A durable queue below `prefix`. It has no connection: it makes the operations for your transactions.

    Applications use `Client.queue`, which is built on this class.

        emails = Queue(b"emails/")
        await kv.txn(success=[kvstore.Put(b"user/1", b"Ada"), emails.put("welcome", "1")])

    - `partitions`: at most this many workers share the jobs. All programs must use the same number. Change it only
      while the queue is empty.
    - `attempts_max`: a job becomes a dead letter when this many attempts have failed.
    - `pause_min_s`, `pause_max_s`: the bounds of the exponential backoff between attempts.
    - `parked`: another prefix for the dead letters. Queues with different kinds of jobs can share one.
    - `clock_ms`: returns the time in milliseconds since 1970.

    Raises `ValueError` unless there are 1 to 100 partitions and at least one attempt, or if a pause is negative.
    """

    def __init__(
        self,
        prefix: Key,
        *,
        partitions: int = PARTITIONS,
        attempts_max: int = ATTEMPTS_MAX,
        pause_min_s: float = PAUSE_MIN_S,
        pause_max_s: float = PAUSE_MAX_S,
        parked: Key | None = None,
        clock_ms: Callable[[], int] = _now_ms,
    ) -> None:
        if not 1 <= partitions <= _PARTITIONS_MAX:
            raise ValueError(f"a queue has 1 to {_PARTITIONS_MAX} partitions, not {partitions}")
        if attempts_max < 1:
            raise ValueError(f"attempts_max must be at least 1, not {attempts_max}")
        if not (0 <= pause_min_s < math.inf and 0 <= pause_max_s < math.inf):
            raise ValueError(f"pauses must be seconds from 0 on, not {pause_min_s} and {pause_max_s}")
        self.prefix = prefix = key_bytes(prefix, "prefix")
        self.jobs_prefix = prefix + b"job/"
        self.parked_prefix = prefix + b"parked/" if parked is None else key_bytes(parked, "parked")
        self.workers_prefix = prefix + b"worker/"
        self.partition_prefixes = tuple(b"%b%02d/" % (self.jobs_prefix, number) for number in range(partitions))
        self.attempts_max = attempts_max
        self.pause_min_s = pause_min_s
        self.pause_max_s = pause_max_s
        self.clock_ms = clock_ms
        self._position_at = len(self.partition_prefixes[0])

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
        """Return the write of a new job, for the transaction that makes the job necessary.

        The job is due at `due_ms`, or at once. It replaces a job with the same kind, subject and due time. A job with
        `once` has the due time 0, so several calls make one job. `arguments` are stored as JSON.

        Raises `ValueError` if the kind or the subject is empty, the kind has a slash, or the time is negative.
        """
        now = self.clock_ms()
        due = 0 if once else now if due_ms is None else due_ms
        return self.write(Job(kind, subject, due, now, arguments or {}, traceparent=traceparent, once=once))

    def write(self, job: Job) -> Put:
        """Return the write of a job as it is. Raises `ValueError` like `put`."""
        if not (job.kind and job.subject) or "/" in job.kind:
            raise ValueError(f"a job needs a kind without a slash, and a subject: not {job.kind!r}, {job.subject!r}")
        if not 0 <= job.due_ms < _DUE_MS_END:
            raise ValueError(f"due_ms must be in milliseconds since 1970, not {job.due_ms}")
        return Put(self.key(job.kind, job.subject, job.due_ms), encode(job))

    def write_with_index(self, job: Job) -> list[Put]:
        """Return the writes of a job and of its index entry, if it has one. Raises `ValueError` like `put`."""
        index = [Put(self.index_key(job.kind, job.subject), b"%d" % job.due_ms)] if job.is_indexed else []
        return [self.write(job), *index]

    def cancel(self, kind: str, subject: str, due_ms: int) -> Delete:
        """Return the delete of a job, for the transaction that makes it needless. If a worker has begun the job, its
        handler runs on, but cannot finish it."""
        return Delete(self.key(kind, subject, due_ms))

    def move(self, record: Record, job: Job, due_ms: int) -> tuple[Job, list[Compare], list[Operation]]:
        """Return the job of a record with another due time, and the comparisons and writes that move it there."""
        moved = msgspec.structs.replace(job, due_ms=due_ms)
        writes: list[Operation] = [] if due_ms == job.due_ms else [Delete(record.key), *self.write_with_index(moved)]
        return moved, [unchanged(record.key, record.mod_revision)], writes

    def unpark(self, record: Record) -> tuple[ParkedJob, list[Compare], list[Operation]] | None:
        """Return the dead letter of a record, and the comparisons and writes that give it back to the workers as if it
        were new. Return None if this version cannot read the record."""
        parked = self.read_parked(record)
        job = parked.job
        if parked.unread is not None:
            puts = [Put(self.key(job.kind, job.subject, job.due_ms), parked.unread)]
        elif parked.code == UNREADABLE:
            return None
        else:
            puts = self.write_with_index(msgspec.structs.replace(job, due_ms=self.clock_ms(), attempt=0))
        return parked, [unchanged(record.key, record.mod_revision)], [Delete(record.key), *puts]

    def pause_s(self, attempt: int, chance: float = 0.0) -> float:
        """Return the pause after a failed attempt, in seconds. The first attempt has the number 0. `chance`, from 0 to
        1, shortens the pause by up to a quarter."""
        doubled_s = self.pause_min_s * 2.0 ** min(attempt, _DOUBLINGS_MAX)
        return min(self.pause_max_s, doubled_s) * (1.0 - _JITTER * chance)

    # --- keys ---------------------------------------------------------------------------------------------------------

    def key(self, kind: str, subject: str, due_ms: int) -> bytes:
        """Return the key of a job."""
        about = subject.encode()
        return b"%b%016d/%b/%b" % (self._partition_of(about), due_ms, kind.encode(), about)

    def parked_key(self, kind: str, subject: str) -> bytes:
        """Return the key that a job has as a dead letter."""
        return self.parked_prefix + f"{kind}/{subject}".encode()

    def index_key(self, kind: str, subject: str) -> bytes:
        """Return the key of a job's index entry."""
        return self.prefix + f"id/{kind}/{subject}".encode()

    def begun_key(self, partition: int) -> bytes:
        """Return the key that counts the owners of a partition. It is also the prefix of the partition's marks."""
        return b"%bbegun/%02d" % (self.prefix, partition)

    def _partition_of(self, subject: bytes) -> bytes:
        return self.partition_prefixes[zlib.crc32(subject) % len(self.partition_prefixes)]

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self, record: Record) -> Job | None:
        """Return the job of a record, or None if this version cannot read it or the key does not fit the job."""
        try:
            job = _decode_job(record.value)
        except _NOT_READABLE:
            return None
        return job if self.key(job.kind, job.subject, job.due_ms) == record.key else None

    def read_parked(self, record: Record) -> ParkedJob:
        """Return the dead letter of a record. If this version cannot read the record, the code is `unreadable`."""
        try:
            return _decode_parked(record.value)
        except _NOT_READABLE:
            kind, _, subject = record.key[len(self.parked_prefix) :].decode(errors="replace").partition("/")
            return ParkedJob(Job(kind, subject, 0, 0), UNREADABLE, "The record of the parked job cannot be read", 0)

    async def page(self, store: Store, until_ms: int, limit: int, after: bytes = b"") -> tuple[list[Record], bytes]:
        """Return the records of at most `limit` jobs that are due by `until_ms`, the earliest first, and a cursor.

        If more jobs follow, pass the cursor as `after` to read them. Otherwise it is empty. A page of more than 128
        jobs, or of large ones, may be shorter than `limit` although more follow.
        """
        start, end, most = key_after(after) if after else b"", position_after(until_ms), min(limit, _LISTED_MAX)
        if start >= end:
            return [], b""
        pages = await asyncio.gather(
            *(store.range(prefix + start, prefix + end, limit=most) for prefix in self.partition_prefixes)
        )
        at = self._position_at
        complete_to = min((page.records[-1].key[at:] for page in pages if page.more), default=end)
        found = [record for page in pages for record in page.records if record.key[at:] <= complete_to]
        found.sort(key=lambda record: record.key[at:])
        has_more = complete_to != end or len(found) > limit
        del found[limit:]
        return found, self.cursor_of(found[-1]) if has_more else b""

    def cursor_of(self, record: Record) -> bytes:
        """Return the cursor with which `page` continues after this record."""
        return record.key[self._position_at :]

    async def keys_of(self, store: Store, kind: str, subject: str, until_ms: int) -> list[bytes]:
        """Return the keys of the jobs with this kind and subject that are due by `until_ms`. This reads all such keys
        of one partition, so use it only for what a person asks now and then."""
        prefix, name = self._partition_of(subject.encode()), f"{kind}/{subject}".encode()
        records = store.scan(prefix, prefix + position_after(until_ms), keys_only=True)
        return [record.key async for record in records if self.cursor_of(record).partition(b"/")[2] == name]
