"""One round of webhook delivery to one subscriber: read a batch of events, send them, and return the writes that record
the progress.

**A subscription** (`SubscriptionRound`) gets the events of one subject in order, and several subjects at once.
1. If a delivery fails, the event is *held* for retry, together with all later events of its subject. Example: if
   `order.placed` of order 12 fails, `order.confirmed` of order 12 waits, but the events of order 13 are delivered.
2. The first held event of a subject is retried with exponential backoff, up to an hour.
3. If it still fails after `RETRIES_S`, it becomes a dead letter (*given up*), and the next event of its subject is
   sent.
4. If a round has a backlog and delivers nothing, the next one waits `_PAUSE_S`. That bounds what a dead receiver costs.
5. Old events are deleted even if they were not delivered. In that case the subscription shows that it has missed
   events.

**A configured subscriber** (`round_in_order`) is another service of the shop. It gets all events in the order of the
log, and none is ever given up.
1. Each request has the header `Webhook-After`: the id of the last event that the receiver has acknowledged.
2. If the receiver lacks that event, its store was restored. It returns 409 with `Webhook-Rewind`: the id of its last
   event. Then it gets the later ones again. If the log does not have that id, it gets all again.
   If that id is not before the event that was sent, nothing is lost, and the response acknowledges the event. A
   receiver cannot always know that: the times in the ids come from different clocks.
3. While there is nothing to send, `ping` asks the same question.
4. A compromised receiver cannot harm the sender. It cannot delay the deletion of old events, and repeated rewinds get
   exponential backoff.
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
AT_ONCE: Final = 8  # requests to one receiver
# A round takes this many new events, and about as many held ones. An event needs at most four writes, so all fit into
# the 1,024 operations of a transaction.
_EVENTS_MAX: Final = 100
_SUBJECTS_MAX: Final = 50
# The same in bytes, because the event of a large order has 24 KB. A round writes each event at most once, and a
# transaction may have 1.5 MiB.
_BYTES_MAX: Final = 512 * 1024
_SCANNED_MAX: Final = 1000  # for a configured subscriber: it needs no writes, and many events may be outdated
ROUND_S: Final = 5.0  # no request begins after this time. If the process dies, the events of a round are sent again
_FIRST_PAUSE_S: Final = 0.5  # the usual cause is a restart. The backoff doubles up to `_PAUSE_S`
_PAUSE_S: Final = 5.0

AFTER_HEADER: Final = "Webhook-After"
REWIND_HEADER: Final = "Webhook-Rewind"
NO_EVENT: Final = "0"  # in these headers
PING_TYPE: Final = "ping"
_REWINDS_FREE: Final = 3  # a restore needs one, and an operator may need several attempts
_REWIND_PAUSE_MAX_S: Final = 600  # as long as a token lives
_REWINDS_COUNT_MS: Final = 3_600_000  # after this time without one, a rewind is the first again

Send = Callable[[Event, Mapping[str, str]], Awaitable[Sent]]
OpenTexts = Callable[[bytes], Awaitable[bytes]]  # returns JSON with its encrypted texts decrypted. Raises `KvError`


class Subscriber(Struct, frozen=True, kw_only=True):
    """A subscriber from the configuration: another service of the shop. `name` is a word. `url` may be an internal
    address. `secrets` returns the secrets that sign now. If `types` is empty, it gets all events. It does not get those
    that are outdated when they are due. `prepare` adds to an event what no other subscriber may see."""

    name: str
    url: str
    secrets: Callable[[], Sequence[str]]
    types: tuple[str, ...] = ()
    is_outdated: Callable[[Event], bool] = lambda _: False
    prepare: Callable[[kvstore.Client, Event], Awaitable[Event]] | None = None


class Outcome(NamedTuple):
    """The end of a round: the new progress, the other writes, and how many events were `delivered`, `failed` and
    `given_up`. `rewound` counts the requests for earlier events."""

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
    """Send events one after the other, until one fails. The receiver may ask for earlier ones again."""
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
    """Ask a configured subscriber whether it still has the last event that it has acknowledged. If it has not, return
    its new progress. The request has the id of that event, so a receiver that knows no pings takes it for a repeat."""
    known = progress.acknowledged
    event = Event("1.0", known, f"/{log.service}", PING_TYPE, log.service, timestamp(now), sequence_of(known), {})
    last = await _last_of_receiver(store, log, await send(event, {AFTER_HEADER: known}))
    return _rewound(progress, last, now) if last is not None and sequence_of(last) < event.sequence else None


async def _last_of_receiver(store: kvstore.Client, log: EventLog, sent: Sent) -> str | None:
    """Return the id of the event after which a response asks to go on, or None if it does not ask. Return an empty text
    if the log does not have that event."""
    asked = sent.headers.get(REWIND_HEADER)
    if sent.failure != "http_409" or asked is None:
        return None
    return asked if is_event_id(asked) and await log.has(store, asked) else ""


def _rewound(progress: Progress, last: str, now: int) -> Progress:
    """Return the new progress of a receiver that needs the events after the one with the id `last` again."""
    rewinds = progress.rewinds + 1 if now - progress.rewound_ms < _REWINDS_COUNT_MS else 1
    pause_s = min(_REWIND_PAUSE_MAX_S, 2 ** min(rewinds - _REWINDS_FREE, 10)) if rewinds > _REWINDS_FREE else 0
    cursor = min(progress.cursor, sequence_of(last))
    return Progress(cursor, now, now + pause_s * 1000, acknowledged=last, rewound_ms=now, rewinds=rewinds)


@dataclass
class _Line:
    """The queue of one subject's events that a round may send. `are_held`: they are stored as held. `has_more`: more
    held events follow them."""

    events: list[Undelivered] = field(default_factory=list)
    are_held: bool = False
    has_more: bool = False
    has_failed: bool = False


def _fitting(sizes_bytes: Iterable[int]) -> int:
    """Return how many of the first events a round takes. If there are any, it takes at least one."""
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
        self._tried_to = progress.cursor  # the newest of the new events that was sent
        self._opened: dict[str, Event] = {}  # by id, as they are sent. Held events and dead letters stay encrypted
        self._retry_times: list[int] = []
        self._writes: dict[bytes, kvstore.Operation] = {}  # by key, so a later write replaces an earlier one

    async def run(self, log: EventLog, types: Collection[str], open_texts: OpenTexts) -> Outcome:
        """Send the new events of these types, and the held ones that are due."""
        batch = await log.read(self._store, self._progress.cursor, _EVENTS_MAX, types)
        fitting = _fitting(len(encode(event)) for event in batch.events)
        if fitting < len(batch.events):
            batch = batch._replace(events=batch.events[:fitting], last=batch.events[fitting - 1], has_more=True)
        swept = await log.swept(self._store)
        if "" < self._progress.cursor < sequence_of(swept):  # an empty cursor asks for all that is left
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
        # New and held events are sent round robin, so neither waits for all of the others if the receiver is slow.
        lines = filter(None, chain.from_iterable(zip_longest(free, due.values())))
        ends_s = time.monotonic() + ROUND_S
        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(self._send_lines(lines, ends_s))

        is_down = bool(self._failure) and not self._counts["delivered"]
        cursor = batch.last.sequence if batch.last else self._progress.cursor
        if not is_down and any(line.events and not line.has_failed for line in free):
            cursor = self._tried_to  # the receiver is only slow: the rest can wait in the log
        for subject, line in new.items():
            line.events = [one for one in line.events if one.event.sequence <= cursor]
            self._write(*(put for one in line.events for put in self._keys.hold(one)))
            if subject in due:
                due[subject].has_more = True
            elif subject not in blocked:
                self._plan_retry(subject, line)
        for subject, line in due.items():
            # A receiver that never responds gets only a few requests in a round. The others must not pile up for ever.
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
        """Read the first held events of the subjects whose time has come."""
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
        # Not one transaction: that is refused if the events are large, and a read of its own returns fewer.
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
        """Take lines, and send their events. An event that is delivered or given up leaves its line."""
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
