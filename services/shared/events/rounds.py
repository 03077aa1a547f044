"""One round of webhook delivery: read a batch of events, send them, and return the writes that record the progress.

**Subscriptions** (`SubscriptionRound`) receive each subject's events in order, and different subjects concurrently.
1. A failed event is *held* for retry, along with all later events for its subject. For example, if `order.placed` fails
   for order 12, its `order.confirmed` waits, but events for order 13 are still delivered.
2. A subject's first held event is retried with exponential backoff, capped at an hour.
3. If it still fails after `RETRY_PERIOD_S`, it is dead-lettered (*given up*) and the subject's next event is sent.
4. If a round with a backlog delivers nothing, the next waits `_BACKOFF_S`, which bounds the cost of a dead receiver.
5. Events expire even if undelivered. The subscription then reports that it has missed events.

**Configured subscribers** (`run_ordered_round`) are the shop's other services. They receive events in log order, and
nothing is dead-lettered.
1. Each request carries `Webhook-After`, the id of the last event that the receiver acknowledged.
2. A receiver that lacks that event has been restored from a backup. It responds with 409 and its last event id in
   `Webhook-Rewind`. Delivery resumes after that id, or from the start if it is not in the log. If the id is at or after
   the event just sent, nothing was lost, and the response counts as an acknowledgement. The receiver cannot always
   detect this case, because the timestamps in ids come from different clocks.
3. When there is nothing to send, `ping` performs the same check.
4. A compromised receiver cannot harm the sender: it cannot delay event expiry, and repeated rewinds back off
   exponentially.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, filterfalse, zip_longest
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.shared.events.envelope import Event, is_event_id, sequence_of
from services.shared.events.log import EventLog
from services.shared.events.records import Progress, SubscriberKeys, Undelivered, decode_undelivered, prefix_range
from services.shared.events.sending import SendResult
from services.shared.store.clocks import is_misdated
from services.shared.store.ids import timestamp
from services.shared.store.records import encode, read_ranges
from services.shared.store.sealing import SEALED_STRING_PREFIX

RETRY_PERIOD_S: Final = 3 * 24 * 3600  # a long weekend
_RETRY_DELAY_MAX_S: Final = 3600
CONCURRENCY: Final = 8  # requests per receiver
# New events per round, plus about as many held ones. At four writes per event, a round stays within the 1,024
# operations that every cluster version accepts.
_EVENTS_MAX: Final = 100
_SUBJECTS_MAX: Final = 50
# A byte limit is needed too, because a large order's event can exceed 100 KB. A round writes each event at most once,
# and transactions are limited to 1.5 MiB.
_BYTES_MAX: Final = 512 * 1024
_SCANNED_MAX: Final = 1000  # events per round for configured subscribers; higher, because they need no per-event writes
ROUND_DURATION_S: Final = 5.0  # no new request starts after this long, which limits redelivery after a crash
_INITIAL_BACKOFF_S: Final = 0.5  # short, because the usual cause is a restart; doubles up to `_BACKOFF_S`
_BACKOFF_S: Final = 5.0

AFTER_HEADER: Final = "Webhook-After"
REWIND_HEADER: Final = "Webhook-Rewind"
NO_EVENT: Final = "0"  # placeholder id in these headers
PING_TYPE: Final = "ping"
_REWINDS_BEFORE_BACKOFF: Final = 3  # an operator may need several attempts at a restore
_REWIND_BACKOFF_MAX_S: Final = 600  # the lifetime of a token
_REWIND_RESET_AFTER_MS: Final = 3_600_000  # the rewind count resets after this long without one

Send = Callable[[Event, Mapping[str, str]], Awaitable[SendResult]]
DecryptStrings = Callable[[bytes], Awaitable[bytes]]  # decrypts the encrypted strings in JSON; raises `KvError`


class Subscriber(Struct, frozen=True, kw_only=True):
    """A configured subscriber, which is another of the shop's services and may have an internal `url`.

    `secrets` returns the current signing secrets. An empty `types` selects all events. Events are skipped if
    `is_outdated` is true at delivery time. `prepare` adds data that only this subscriber may see.
    """

    name: str
    url: str
    secrets: Callable[[], Sequence[str]]
    types: tuple[str, ...] = ()
    is_outdated: Callable[[Event], bool] = lambda _: False
    prepare: Callable[[kvstore.Client, Event], Awaitable[Event]] | None = None


class Outcome(NamedTuple):
    progress: Progress
    writes: list[kvstore.Operation]
    counts: Counter[str]


def corrected_due_ms(due_ms: int, now: int) -> int:
    """Return the stored end of a pause or a retry delay, or `now` if it is misdated."""
    return now if is_misdated(due_ms, now, _RETRY_DELAY_MAX_S * 1000) else due_ms


async def run_ordered_round(
    store: kvstore.Client,
    log: EventLog,
    progress: Progress,
    subscriber: Subscriber,
    send: Send,
    clock_ms: Callable[[], int],
) -> Outcome:
    """Send events sequentially until one fails or the receiver requests a rewind."""
    batch = await log.read_with_archive(store, progress.cursor, _SCANNED_MAX, subscriber.types)
    counts: Counter[str] = Counter()
    deadline_s = time.monotonic() + ROUND_DURATION_S
    # The next round is due, unless this one reaches the end.
    progress = replace(progress, retry_ms=clock_ms(), paused_until_ms=0)
    for event in filterfalse(subscriber.is_outdated, batch.events):
        prepared = await subscriber.prepare(store, event) if subscriber.prepare else event
        result = await send(prepared, {AFTER_HEADER: progress.acknowledged or NO_EVENT})
        rewind_id = await _rewind_target(store, log, result)
        if not result.failure or (rewind_id and sequence_of(rewind_id) >= event.sequence):
            counts["delivered"] += 1
            progress = replace(progress, cursor=event.sequence, acknowledged=event.id, failure="", failures=0)
        elif rewind_id is not None:
            counts["rewound"] += 1
            return Outcome(_rewind(progress, rewind_id, clock_ms()), [], counts)
        else:
            counts["failed"] += 1
            until_ms = clock_ms() + int(1000 * min(_BACKOFF_S, _INITIAL_BACKOFF_S * 2 ** min(progress.failures, 32)))
            failed = replace(progress, paused_until_ms=until_ms, failure=result.failure, failures=progress.failures + 1)
            return Outcome(failed, [], counts)
        if time.monotonic() >= deadline_s:
            return Outcome(progress, [], counts)
    cursor = batch.last.sequence if batch.last else progress.cursor
    return Outcome(replace(progress, cursor=cursor, retry_ms=progress.retry_ms if batch.has_more else 0), [], counts)


async def ping(store: kvstore.Client, log: EventLog, progress: Progress, send: Send, now: int) -> Progress | None:
    """Check that a configured subscriber still has its last acknowledged event. If not, return rewound progress.

    The ping reuses that event's id, so a receiver without ping support treats it as a duplicate.
    """
    event_id = progress.acknowledged
    event = Event("1.0", event_id, f"/{log.service}", PING_TYPE, log.service, timestamp(now), sequence_of(event_id), {})
    rewind_id = await _rewind_target(store, log, await send(event, {AFTER_HEADER: event_id}))
    return (
        _rewind(progress, rewind_id, now) if rewind_id is not None and sequence_of(rewind_id) < event.sequence else None
    )


async def _rewind_target(store: kvstore.Client, log: EventLog, result: SendResult) -> str | None:
    """Return the event id that a response asks to rewind to: None if there is none, or "" if it is not in the log."""
    event_id = result.headers.get(REWIND_HEADER)
    if result.failure != "http_409" or event_id is None:
        return None
    return event_id if is_event_id(event_id) and await log.has(store, event_id) else ""


def _rewind(progress: Progress, rewind_id: str, now: int) -> Progress:
    rewinds = progress.rewinds + 1 if now - progress.rewound_ms < _REWIND_RESET_AFTER_MS else 1
    excess = rewinds - _REWINDS_BEFORE_BACKOFF
    delay_s = min(_REWIND_BACKOFF_MAX_S, 2 ** min(excess, 10)) if excess > 0 else 0
    cursor = min(progress.cursor, sequence_of(rewind_id))
    return Progress(cursor, now, now + delay_s * 1000, acknowledged=rewind_id, rewound_ms=now, rewinds=rewinds)


@dataclass
class _SubjectQueue:
    """One subject's events in a round.

    `are_held` means that they were loaded from held records, and `has_more` that further held events follow.
    """

    events: list[Undelivered] = field(default_factory=list)
    are_held: bool = False
    has_more: bool = False
    has_failed: bool = False


def _count_fitting(sizes_bytes: Iterable[int]) -> int:
    """Return how many leading events fit in `_BYTES_MAX`, but at least 1."""
    return max(1, sum(total <= _BYTES_MAX for total in accumulate(sizes_bytes)))


class SubscriptionRound:
    """One round for a subscription. Call `run` once."""

    def __init__(
        self, store: kvstore.Client, keys: SubscriberKeys, progress: Progress, send: Send, clock_ms: Callable[[], int]
    ) -> None:
        self._store = store
        self._keys = keys
        self._progress = progress
        self._send = send
        self._clock_ms = clock_ms
        self._counts: Counter[str] = Counter()
        self._failure = ""
        self._last_attempted = progress.cursor  # sequence of the latest new event sent
        self._decrypted_events: dict[str, Event] = {}  # by id; held events and dead letters stay encrypted
        self._retry_times: list[int] = []
        self._writes: dict[bytes, kvstore.Operation] = {}  # by key, so a later write replaces an earlier one

    async def run(self, log: EventLog, types: Collection[str], decrypt_strings: DecryptStrings) -> Outcome:
        """Send the new events of these types, and the held ones that are due."""
        batch = await log.read(self._store, self._progress.cursor, _EVENTS_MAX, types)
        count = _count_fitting(len(encode(event)) for event in batch.events)
        if count < len(batch.events):
            batch = batch._replace(events=batch.events[:count], last=batch.events[count - 1], has_more=True)
        last_swept_id = await log.swept(self._store)
        # An empty cursor means "from the oldest retained event".
        if "" < self._progress.cursor < sequence_of(last_swept_id):
            self._counts["missed"] += 1
            self._progress = replace(self._progress, missed_to=last_swept_id)
        due_queues = await self._load_due_queues()
        new_queues: dict[str, _SubjectQueue] = {}
        for event in batch.events:
            new_queues.setdefault(event.subject, _SubjectQueue()).events.append(Undelivered(event, self._clock_ms()))
        blocked_subjects = await self._blocked_subjects(list(new_queues))
        ready_queues = [queue for subject, queue in new_queues.items() if subject not in blocked_subjects]
        await self._send_queues(ready_queues, list(due_queues.values()), decrypt_strings)

        is_down = bool(self._failure) and not self._counts["delivered"]
        cursor = batch.last.sequence if batch.last else self._progress.cursor
        if not is_down and any(queue.events and not queue.has_failed for queue in ready_queues):
            cursor = self._last_attempted  # the receiver is merely slow, so leave the rest in the log
        for subject, queue in new_queues.items():
            queue.events = [item for item in queue.events if item.event.sequence <= cursor]
            self._write(*(put for item in queue.events for put in self._keys.hold(item)))
            if subject in due_queues:
                due_queues[subject].has_more = True
            elif subject not in blocked_subjects:
                self._schedule_retry(subject, queue)
        for subject, queue in due_queues.items():
            self._reschedule_held(subject, queue, is_down=is_down)

        now = self._clock_ms()
        retry_ms = min(self._retry_times, default=0)
        has_backlog = batch.has_more or 0 < retry_ms <= now
        progress = replace(
            self._progress,
            cursor=max(cursor, sequence_of(last_swept_id)),
            retry_ms=retry_ms,
            paused_until_ms=now + int(_BACKOFF_S * 1000) if is_down and has_backlog else 0,
            failure=self._failure or (self._progress.failure if retry_ms else ""),
        )
        return Outcome(progress, list(self._writes.values()), self._counts)

    async def _load_due_queues(self) -> dict[str, _SubjectQueue]:
        """Load the first held events of each subject that is due for a retry."""
        if not self._progress.retry_ms:
            return {}
        subjects: dict[str, None] = {}
        retries = await self._store.range(prefix=self._keys.retries, limit=_SUBJECTS_MAX + 1)
        for index, record in enumerate(retries.records):
            due_ms, subject = self._keys.parse_retry(record.key)
            due_ms = corrected_due_ms(due_ms, self._clock_ms())
            if index == _SUBJECTS_MAX or due_ms > self._clock_ms():
                self._retry_times.append(due_ms)
                continue  # misdated retries sort last
            subjects[subject] = None
            self._write(kvstore.Delete(record.key))
        per_subject = _EVENTS_MAX // max(1, len(subjects))
        # Read separately, because an oversized result fails a transaction but only truncates a plain read.
        held = await asyncio.gather(
            *(self._store.range(prefix=self._keys.held_prefix(subject), limit=per_subject) for subject in subjects)
        )
        remaining = _count_fitting(len(record.value) for result in held for record in result.records)
        queues: dict[str, _SubjectQueue] = {}
        for subject, result in zip(subjects, held, strict=True):
            events = [decode_undelivered(record.value) for record in result.records[:remaining]]
            queues[subject] = _SubjectQueue(events, True, result.more or len(events) < len(result.records))
            remaining -= len(events)
        return queues

    async def _blocked_subjects(self, subjects: list[str]) -> set[str]:
        if not self._progress.retry_ms:
            return set()
        held = await read_ranges(
            self._store, [prefix_range(self._keys.held_prefix(subject), 1) for subject in subjects]
        )
        return {subject for subject, records in zip(subjects, held, strict=True) if records}

    async def _send_queues(
        self, new_queues: list[_SubjectQueue], held_queues: list[_SubjectQueue], decrypt_strings: DecryptStrings
    ) -> None:
        encoded = encode([item.event for queue in (*new_queues, *held_queues) for item in queue.events])
        if SEALED_STRING_PREFIX in encoded:
            self._decrypted_events = {
                event.id: event for event in msgspec.json.decode(await decrypt_strings(encoded), type=list[Event])
            }
        # Interleave new and held subjects, so that a slow receiver starves neither.
        queues = filter(None, chain.from_iterable(zip_longest(new_queues, held_queues)))
        deadline_s = time.monotonic() + ROUND_DURATION_S
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENCY):
                group.create_task(self._drain_queues(queues, deadline_s))

    async def _drain_queues(self, queues: Iterator[_SubjectQueue], deadline_s: float) -> None:
        """Send events from each queue in turn, removing those that are delivered or dead-lettered."""
        for queue in queues:
            while queue.events and not queue.has_failed and time.monotonic() < deadline_s:
                first = queue.events[0]
                if not queue.are_held:
                    self._last_attempted = max(self._last_attempted, first.event.sequence)
                failure = (await self._send(self._decrypted_events.get(first.event.id, first.event), {})).failure
                self._counts["failed" if failure else "delivered"] += 1
                if not failure:
                    self._remove_first(queue)
                    if first.event.sequence <= self._progress.given_up_to:  # a replay
                        self._write(kvstore.Delete(self._keys.given_up + first.event.sequence.encode()))
                    continue
                self._failure = failure
                queue.events[0] = replace(first, attempts=first.attempts + 1, failure=failure)
                if self._is_overdue(first):
                    self._dead_letter(queue, queue.events[0])
                else:
                    queue.has_failed = True

    def _reschedule_held(self, subject: str, queue: _SubjectQueue, *, is_down: bool) -> None:
        # An unresponsive receiver gets only a few attempts per round, so expire the unattempted events too.
        while is_down and queue.events and not queue.has_failed and self._is_overdue(queue.events[0]):
            self._dead_letter(queue, replace(queue.events[0], failure=self._failure))
        if queue.has_failed:
            self._write(*self._keys.hold(queue.events[0]))
        self._schedule_retry(subject, queue)

    def _is_overdue(self, undelivered: Undelivered) -> bool:
        return self._clock_ms() >= undelivered.since_ms + RETRY_PERIOD_S * 1000

    def _dead_letter(self, queue: _SubjectQueue, first: Undelivered) -> None:
        self._remove_first(queue)
        self._counts["given_up"] += 1
        self._write(kvstore.Put(self._keys.given_up + first.event.sequence.encode(), encode(first)))
        self._progress = replace(self._progress, given_up_to=max(self._progress.given_up_to, first.event.sequence))

    def _remove_first(self, queue: _SubjectQueue) -> None:
        first = queue.events.pop(0)
        if queue.are_held:
            self._write(*self._keys.release(first.event))

    def _schedule_retry(self, subject: str, queue: _SubjectQueue) -> None:
        if queue.events or queue.has_more:
            delay_s = min(_RETRY_DELAY_MAX_S, 2 ** (queue.events[0].attempts - 1)) if queue.has_failed else 0
            self._retry_times.append(self._clock_ms() + delay_s * 1000)
            self._write(kvstore.Put(self._keys.retry(self._retry_times[-1], subject), b""))

    def _write(self, *writes: kvstore.Put | kvstore.Delete) -> None:
        for write in writes:
            self._writes[write.key if isinstance(write, kvstore.Put) else write.start] = write
