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
from services.shared.events.records import Progress, SubscriberKeys, Undelivered, below, decode_undelivered
from services.shared.events.sending import Sent
from services.shared.store.ids import timestamp
from services.shared.store.records import encode, read_ranges
from services.shared.store.sealing import SEALED_TEXT

RETRIES_S: Final = 3 * 24 * 3600  # a long weekend
_RETRY_PAUSE_MAX_S: Final = 3600
AT_ONCE: Final = 8  # requests per receiver
# New events per round, plus about as many held ones. At four writes per event, a round stays within the transaction
# limit of 1,024 operations.
_EVENTS_MAX: Final = 100
_SUBJECTS_MAX: Final = 50
# A byte limit is needed too, because a large order's event is 24 KB. A round writes each event at most once, and
# transactions are limited to 1.5 MiB.
_BYTES_MAX: Final = 512 * 1024
_SCANNED_MAX: Final = 1000  # for configured subscribers, whose events need no writes and are often outdated
ROUND_S: Final = 5.0  # no request starts later than this, which limits redelivery after a crash
_FIRST_PAUSE_S: Final = 0.5  # short, because the usual cause is a restart; doubles up to `_BACKOFF_S`
_PAUSE_S: Final = 5.0

AFTER_HEADER: Final = "Webhook-After"
REWIND_HEADER: Final = "Webhook-Rewind"
NO_EVENT: Final = "0"  # placeholder id in these headers
PING_TYPE: Final = "ping"
_REWINDS_FREE: Final = 3  # an operator may need several attempts at a restore
_REWIND_PAUSE_MAX_S: Final = 600  # the lifetime of a token
_REWINDS_COUNT_MS: Final = 3_600_000  # the rewind count resets after this long without one

Send = Callable[[Event, Mapping[str, str]], Awaitable[Sent]]
OpenTexts = Callable[[bytes], Awaitable[bytes]]  # decrypts the encrypted strings in JSON; raises `KvError`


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
    """The result of a round: the new progress, any other writes, and counts by delivery outcome."""

    progress: Progress
    writes: list[kvstore.Operation]
    counts: Counter[str]


async def round_in_order(
    store: kvstore.Client,
    log: EventLog,
    progress: Progress,
    subscriber: Subscriber,
    send: Send,
    clock_ms: Callable[[], int],
) -> Outcome:
    """Send events sequentially until one fails or the receiver requests a rewind."""
    batch = await log.read_lasting_too(store, progress.cursor, _SCANNED_MAX, subscriber.types)
    counts: Counter[str] = Counter()
    ends_s = time.monotonic() + ROUND_S
    progress = replace(progress, retry_ms=clock_ms())  # the next round is due, unless this one reaches the end
    for event in filterfalse(subscriber.is_outdated, batch.events):
        prepared = await subscriber.prepare(store, event) if subscriber.prepare else event
        sent = await send(prepared, {AFTER_HEADER: progress.acknowledged or NO_EVENT})
        last = await _last_of_receiver(store, log, sent)
        if not sent.failure or (last and sequence_of(last) >= event.sequence):
            counts["delivered"] += 1
            progress = replace(progress, cursor=event.sequence, acknowledged=event.id, failure="", failures=0)
        elif last is not None:
            counts["rewound"] += 1
            return Outcome(_rewound(progress, last, clock_ms()), [], counts)
        else:
            counts["failed"] += 1
            until_ms = clock_ms() + int(1000 * min(_PAUSE_S, _FIRST_PAUSE_S * 2 ** min(progress.failures, 32)))
            failed = replace(progress, paused_until_ms=until_ms, failure=sent.failure, failures=progress.failures + 1)
            return Outcome(failed, [], counts)
        if time.monotonic() >= ends_s:
            return Outcome(progress, [], counts)
    cursor = batch.last.sequence if batch.last else progress.cursor
    return Outcome(replace(progress, cursor=cursor, retry_ms=progress.retry_ms if batch.has_more else 0), [], counts)


async def ping(store: kvstore.Client, log: EventLog, progress: Progress, send: Send, now: int) -> Progress | None:
    """Check that a configured subscriber still has its last acknowledged event. If not, return rewound progress.

    The ping reuses that event's id, so a receiver without ping support treats it as a duplicate.
    """
    known = progress.acknowledged
    event = Event("1.0", known, f"/{log.service}", PING_TYPE, log.service, timestamp(now), sequence_of(known), {})
    last = await _last_of_receiver(store, log, await send(event, {AFTER_HEADER: known}))
    return _rewound(progress, last, now) if last is not None and sequence_of(last) < event.sequence else None


async def _last_of_receiver(store: kvstore.Client, log: EventLog, sent: Sent) -> str | None:
    """Return the event id that a response asks to rewind to: None if there is none, or "" if it is not in the log."""
    asked = sent.headers.get(REWIND_HEADER)
    if sent.failure != "http_409" or asked is None:
        return None
    return asked if is_event_id(asked) and await log.has(store, asked) else ""


def _rewound(progress: Progress, last: str, now: int) -> Progress:
    """Return progress that resumes delivery after the event id `last`."""
    rewinds = progress.rewinds + 1 if now - progress.rewound_ms < _REWINDS_COUNT_MS else 1
    pause_s = min(_REWIND_PAUSE_MAX_S, 2 ** min(rewinds - _REWINDS_FREE, 10)) if rewinds > _REWINDS_FREE else 0
    cursor = min(progress.cursor, sequence_of(last))
    return Progress(cursor, now, now + pause_s * 1000, acknowledged=last, rewound_ms=now, rewinds=rewinds)


@dataclass
class _Line:
    """One subject's events in a round.

    `are_held` means that they were loaded from held records, and `has_more` that further held events follow.
    """

    events: list[Undelivered] = field(default_factory=list)
    are_held: bool = False
    has_more: bool = False
    has_failed: bool = False


def _fitting(sizes_bytes: Iterable[int]) -> int:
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
        self._tried_to = progress.cursor  # sequence of the latest new event sent
        self._opened: dict[str, Event] = {}  # by id; held events and dead letters stay encrypted
        self._retry_times: list[int] = []
        self._writes: dict[bytes, kvstore.Operation] = {}  # by key, so a later write replaces an earlier one

    async def run(self, log: EventLog, types: Collection[str], open_texts: OpenTexts) -> Outcome:
        """Send the new events of these types, and the held ones that are due."""
        batch = await log.read(self._store, self._progress.cursor, _EVENTS_MAX, types)
        fitting = _fitting(len(encode(event)) for event in batch.events)
        if fitting < len(batch.events):
            batch = batch._replace(events=batch.events[:fitting], last=batch.events[fitting - 1], has_more=True)
        swept = await log.swept(self._store)
        if "" < self._progress.cursor < sequence_of(swept):  # an empty cursor means "from the oldest retained event"
            self._counts["missed"] += 1
            self._progress = replace(self._progress, missed_to=swept)
        due = await self._due_lines()
        new: dict[str, _Line] = {}
        for event in batch.events:
            new.setdefault(event.subject, _Line()).events.append(Undelivered(event, self._clock_ms()))
        blocked = await self._with_held_events(list(new))
        free = [line for subject, line in new.items() if subject not in blocked]
        stored = encode([one.event for line in (*free, *due.values()) for one in line.events])
        if SEALED_TEXT in stored:
            self._opened = {one.id: one for one in msgspec.json.decode(await open_texts(stored), type=list[Event])}
        # Interleave new and held subjects, so that a slow receiver starves neither.
        lines = filter(None, chain.from_iterable(zip_longest(free, due.values())))
        ends_s = time.monotonic() + ROUND_S
        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(self._send_lines(lines, ends_s))

        is_down = bool(self._failure) and not self._counts["delivered"]
        cursor = batch.last.sequence if batch.last else self._progress.cursor
        if not is_down and any(line.events and not line.has_failed for line in free):
            cursor = self._tried_to  # the receiver is merely slow, so leave the rest in the log
        for subject, line in new.items():
            line.events = [one for one in line.events if one.event.sequence <= cursor]
            self._write(*(put for one in line.events for put in self._keys.hold(one)))
            if subject in due:
                due[subject].has_more = True
            elif subject not in blocked:
                self._plan_retry(subject, line)
        for subject, line in due.items():
            # An unresponsive receiver gets only a few attempts per round, so expire the unattempted events too.
            while is_down and line.events and not line.has_failed and self._is_overdue(line.events[0]):
                self._give_up(line, replace(line.events[0], failure=self._failure))
            if line.has_failed:
                self._write(*self._keys.hold(line.events[0]))
            self._plan_retry(subject, line)

        now, retry_ms = self._clock_ms(), min(self._retry_times, default=0)
        has_backlog = batch.has_more or 0 < retry_ms <= now
        progress = replace(
            self._progress,
            cursor=max(cursor, sequence_of(swept)),
            retry_ms=retry_ms,
            paused_until_ms=now + int(_PAUSE_S * 1000) if is_down and has_backlog else 0,
            failure=self._failure or (self._progress.failure if retry_ms else ""),
        )
        return Outcome(progress, list(self._writes.values()), self._counts)

    async def _due_lines(self) -> dict[str, _Line]:
        """Load the first held events of each subject that is due for a retry."""
        if not self._progress.retry_ms:
            return {}
        subjects: dict[str, None] = {}
        found = await self._store.range(prefix=self._keys.retries, limit=_SUBJECTS_MAX + 1)
        for number, record in enumerate(found.records):
            due_ms, subject = self._keys.read_retry(record.key)
            if number == _SUBJECTS_MAX or due_ms > self._clock_ms():
                self._retry_times.append(due_ms)
                break
            subjects[subject] = None
            self._write(kvstore.Delete(record.key))
        each = _EVENTS_MAX // max(1, len(subjects))
        # Read separately, because an oversized result fails a transaction but only truncates a plain read.
        held = await asyncio.gather(
            *(self._store.range(prefix=self._keys.held_of(one), limit=each) for one in subjects)
        )
        left = _fitting(len(record.value) for one in held for record in one.records)
        lines: dict[str, _Line] = {}
        for subject, one in zip(subjects, held, strict=True):
            taken = [decode_undelivered(record.value) for record in one.records[:left]]
            lines[subject] = _Line(taken, True, one.more or len(taken) < len(one.records))
            left -= len(taken)
        return lines

    async def _with_held_events(self, subjects: list[str]) -> set[str]:
        if not self._progress.retry_ms:
            return set()
        held = await read_ranges(self._store, [below(self._keys.held_of(subject), 1) for subject in subjects])
        return {subject for subject, records in zip(subjects, held, strict=True) if records}

    async def _send_lines(self, lines: Iterator[_Line], ends_s: float) -> None:
        """Send events from each queue in turn, removing those that are delivered or dead-lettered."""
        for line in lines:
            while line.events and not line.has_failed and time.monotonic() < ends_s:
                first = line.events[0]
                if not line.are_held:
                    self._tried_to = max(self._tried_to, first.event.sequence)
                failure = (await self._send(self._opened.get(first.event.id, first.event), {})).failure
                self._counts["failed" if failure else "delivered"] += 1
                if not failure:
                    self._remove_first(line)
                    if first.event.sequence <= self._progress.given_up_to:  # a replay
                        self._write(kvstore.Delete(self._keys.given_up + first.event.sequence.encode()))
                    continue
                self._failure = failure
                line.events[0] = replace(first, attempts=first.attempts + 1, failure=failure)
                if self._is_overdue(first):
                    self._give_up(line, line.events[0])
                else:
                    line.has_failed = True

    def _is_overdue(self, one: Undelivered) -> bool:
        return self._clock_ms() >= one.since_ms + RETRIES_S * 1000

    def _give_up(self, line: _Line, first: Undelivered) -> None:
        self._remove_first(line)
        self._counts["given_up"] += 1
        self._write(kvstore.Put(self._keys.given_up + first.event.sequence.encode(), encode(first)))
        self._progress = replace(self._progress, given_up_to=max(self._progress.given_up_to, first.event.sequence))

    def _remove_first(self, line: _Line) -> None:
        first = line.events.pop(0)
        if line.are_held:
            self._write(*self._keys.release(first.event))

    def _plan_retry(self, subject: str, line: _Line) -> None:
        if line.events or line.has_more:
            pause_s = min(_RETRY_PAUSE_MAX_S, 2 ** (line.events[0].attempts - 1)) if line.has_failed else 0
            self._retry_times.append(self._clock_ms() + pause_s * 1000)
            self._write(kvstore.Put(self._keys.retry(self._retry_times[-1], subject), b""))

    def _write(self, *writes: kvstore.Put | kvstore.Delete) -> None:
        for write in writes:
            self._writes[write.key if isinstance(write, kvstore.Put) else write.start] = write
