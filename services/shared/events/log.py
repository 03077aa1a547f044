"""A service's event log, implemented as a transactional outbox: events commit together with the change they describe.

    success = [kvstore.Put(...), LOG.append(("account.blocked", "users/17", {"user_id": 17}))]

| key, under the service's prefix | value |
|---|---|
| `events/{revision}-{number}` | the timestamp, events and trace context of one `append` |
| `event-lasting/{revision}-{number}` | an archived record: older than `RETENTION_S`, but with a permanent event |
| `event-swept` | the id of the newest deleted event |
| `event-stray/…` | a quarantined record, whose key was not assigned by the store |

The store assigns keys in commit order, so a reader only needs to remember its last event, and writes cost the same
however many readers there are.

An event's `sequence` is its key plus its index in the record. Its id adds the timestamp, which keeps ids unique when a
backup is restored twice and revisions repeat.

A bad record must neither block readers nor vanish silently. A damaged value is replaced by an `event.unreadable` event.
Stray records are quarantined, because a key far in the future would move cursors past all later events.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import structlog

import kvstore
from kvstore import unstable
from services.shared.events.envelope import UNREADABLE_TYPE, Event, sequence_of
from services.shared.problems import Problem
from services.shared.store.clocks import is_misdated
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.telemetry.tracing import sampled_traceparent

# Longer than backups may be kept (30 days), so that a restored subscriber can catch up.
RETENTION_S: Final = 35 * 24 * 3600
_RECORDS_SCANNED_MAX: Final = 500  # records per read, which take a few milliseconds of CPU time
_EVENTS_SCANNED_MAX: Final = 2000  # events per read, because large orders have many per record
# Records deleted per sweep step. A step takes three round trips, about a second under full load, and must delete far
# more than the shop writes in that time.
_SWEEP_BATCH_SIZE: Final = 5000
_ARCHIVE_BATCH_SIZE: Final = 500  # per step; within the 1,024 operations that every cluster version accepts
_POSITION: Final = re.compile(rb"([0-9]{19})-[0-9]{4}")
_DECODE_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)

RawEvent = tuple[str, str, dict[str, Any]]  # type, subject, data


class _LogRecord(msgspec.Struct, array_like=True):
    at_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**47)]  # must fit in an event id and a datetime
    events: Annotated[list[RawEvent], msgspec.Meta(min_length=1)]
    traceparent: str = ""


_decode: Final = msgspec.json.Decoder(_LogRecord).decode

log = structlog.get_logger("services.events")


class Batch(NamedTuple):
    """A batch of events, oldest first.

    `last` is the newest event scanned, even if it was filtered out. If `has_more` is false, it was the end of the log
    as of `revision`.
    """

    events: list[Event]
    last: Event | None
    has_more: bool
    revision: int


class EventLog:
    """A service's event log.

    `expand` turns a stored event into the published ones, which lets hot paths write a compact form. The number and
    order of its results must never change, because they determine event ids.

    Events of the `permanent` types are archived indefinitely for the shop's own services (`read_with_archive`). They
    must not use a compact form.
    """

    def __init__(
        self,
        service: Service,
        expand: Callable[[RawEvent], Iterable[RawEvent]] = lambda event: (event,),
        permanent: Collection[str] = (),
    ) -> None:
        self.service = service
        self.prefix = service.prefix + b"events/"
        self.end = kvstore.prefix_end(self.prefix)
        self.newest = kvstore.Range(self.prefix, self.end, limit=1, reverse=True)
        self.swept_key = service.prefix + b"event-swept"
        self._expand = expand
        self._permanent_types = permanent
        self._archive_prefix = service.prefix + b"event-lasting/"
        self._stray_prefix = service.prefix + b"event-stray/"

    def append(self, *events: RawEvent) -> kvstore.Append:
        """Return an operation that appends up to 1,000 events. Include it in the transaction that causes them."""
        trace = sampled_traceparent()
        return kvstore.Append(self.prefix, encode((now_ms(), events, trace) if trace else (now_ms(), events)))

    def emit(self, txn: kvstore.Transaction, type_: str, subject: str, data: dict[str, Any]) -> None:
        txn.append(self.prefix, self.append((type_, subject, data)).value)

    def events_of(self, record: kvstore.Record) -> list[Event]:
        """Return the events in a log record. The list is empty only for a stray record."""
        if _is_stray(record):
            return []
        try:
            at_ms, stored, trace = msgspec.structs.astuple(_decode(record.value))
            expanded = [event for compact in stored for event in self._expand(compact)]
        except _DECODE_ERRORS:
            log.error("unreadable record in the event log", key=record.key.decode())
            at_ms = 0
            expanded = [(UNREADABLE_TYPE, "events", {})]
            trace = ""
        position = _position(record).decode()
        source = f"/{self.service}"
        time = timestamp(at_ms)
        return [
            Event(
                "1.0", f"{position}-{n:03d}-{at_ms:x}", source, type_, subject, time, f"{position}-{n:03d}", data, trace
            )
            for n, (type_, subject, data) in enumerate(expanded)
        ]

    def raw_events(self, record: kvstore.Record) -> list[RawEvent] | None:
        """Return a record's unexpanded events, or None if it is damaged. Faster than `events_of`."""
        stored = _try_decode(record)
        return None if stored is None else stored.events

    def last_event(self, newest: kvstore.RangeResult) -> Event | None:
        """Return the last event in the result of the `newest` read, or None."""
        events = self.events_of(newest.records[0]) if newest.records else []
        return events[-1] if events else None

    async def last_before_restore(self, store: kvstore.Client, restored: kvstore.Record) -> int:
        """Return the Unix time in milliseconds of the newest event in a restored backup, or 0.

        `restored` is any record that came from that backup.
        """
        end = unstable.append_key(self.prefix, restored.mod_revision + unstable.RESTORED_AHEAD)
        last = self.last_event(await store.range(self.prefix, end, limit=1, reverse=True))
        return 0 if last is None else event_time_ms(last)

    async def quarantine_stray(self, store: kvstore.Client, records: Iterable[kvstore.Record]) -> bool:
        """Quarantine the first stray among `records`, and return whether there was one."""
        stray = next(filter(_is_stray, records), None)
        if stray is not None:
            log.error("quarantining a stray record from the event log", key=stray.key.decode(errors="replace"))
            put = kvstore.Put(self._stray_prefix + b"%d" % stray.mod_revision + stray.key[-100:], stray.value)
            await store.txn([kvstore.unchanged(stray.key, stray.mod_revision)], [kvstore.Delete(stray.key), put])
        return stray is not None

    async def swept(self, store: kvstore.Client) -> str:
        """Return the id of the newest deleted event, or an empty string."""
        record = await store.get(self.swept_key)
        return record.value.decode() if record is not None else ""

    async def read(self, store: kvstore.Client, after: str, limit: int, types: Collection[str] = ()) -> Batch:
        """Return up to `limit` events whose sequence is greater than `after`.

        The scan is bounded, so a filtered batch may be empty even though more events follow.
        """
        return self._batch(await self._range(store, after, limit, types), after, limit, types)

    async def read_with_archive(self, store: kvstore.Client, after: str, limit: int, types: Collection[str]) -> Batch:
        """Read like `read`, but include archived events and omit unreadable ones."""
        position = after.rpartition("-")[0].encode()
        # Read separately, because an oversized result fails a transaction but only truncates a plain read.
        live = await store.range(self.prefix + position, self.end, limit=_RECORDS_SCANNED_MAX)
        end = kvstore.prefix_end(self._archive_prefix)
        archived = await store.range(
            self._archive_prefix + position, end, limit=_RECORDS_SCANNED_MAX, revision=live.revision
        )
        combined = (
            archived if archived.more else msgspec.structs.replace(live, records=(*archived.records, *live.records))
        )
        batch = self._batch(combined, after, limit, types)
        return batch._replace(events=[event for event in batch.events if event.type != UNREADABLE_TYPE])

    async def has(self, store: kvstore.Client, event_id: str) -> bool:
        position = sequence_of(event_id).rpartition("-")[0].encode()
        records = await store.get_many((self._archive_prefix + position, self.prefix + position))
        return any(event.id == event_id for record in filter(None, records) for event in self.events_of(record))

    async def resume(self, store: kvstore.Client, event_id: str, limit: int, types: Collection[str] = ()) -> Batch:
        """Return the events after `event_id`, or from the start if it is empty.

        Raises `Problem`: `cursor_expired` if the client has missed events, or `cursor_unknown` if it has seen events
        that are not in the log.
        """
        after = sequence_of(event_id)
        result = await self._range(store, after, limit, types)
        first_events = self.events_of(result.records[0]) if result.records else []
        if event_id and all(event.id != event_id for event in first_events):
            last_swept_id = await self.swept(store)
            advice = "Fetch the current state, then start again without a cursor"
            if after < sequence_of(last_swept_id):
                raise Problem("cursor_expired", f"Events are kept for {RETENTION_S // 86400} days. {advice}")
            if event_id != last_swept_id:
                reason = "The event never existed, or the service was restored from an older backup"
                raise Problem("cursor_unknown", f"{reason}. {advice}")
        return self._batch(result, after, limit, types)

    async def _range(
        self, store: kvstore.Client, after: str, limit: int, types: Collection[str]
    ) -> kvstore.RangeResult:
        start = self.prefix + after.rpartition("-")[0].encode()
        result = await store.range(start, self.end, limit=_RECORDS_SCANNED_MAX if types else limit + 1)
        await self.quarantine_stray(store, result.records)  # a page full of strays would block readers
        return result

    def _batch(self, result: kvstore.RangeResult, after: str, limit: int, types: Collection[str]) -> Batch:
        events: list[Event] = []
        last = None
        candidates = (event for record in result.records for event in self.events_of(record) if event.sequence > after)
        for scanned, event in enumerate(candidates):
            if len(events) == limit or scanned == _EVENTS_SCANNED_MAX:
                return Batch(events, last, True, result.revision)
            last = event
            if event.matches_types(types):
                events.append(event)
        return Batch(events, last, result.more, result.revision)

    async def sweep(self, store: kvstore.Client, now: int) -> str:
        """Delete events older than `RETENTION_S` as of `now` (in milliseconds), archiving the permanent ones.

        A misdated event expires with the next correctly dated one, which cannot be older. Return the sequence of the
        newest event ever deleted.
        """
        dated_key = b""  # the record whose time, `dated_ms`, applies to the misdated ones before it
        dated_ms = now
        while True:
            marker = await store.get(self.swept_key)
            last_swept_id = marker.value.decode() if marker is not None else ""
            expired: list[kvstore.Record] = []
            archive_puts: list[kvstore.Put] = []
            for record in (await store.range(self.prefix, self.end, limit=_SWEEP_BATCH_SIZE)).records:
                if (stored := None if _is_stray(record) else _try_decode(record)) is None:
                    continue  # no timestamp, so it is deleted with the next valid record
                at_ms = stored.at_ms
                if is_misdated(at_ms, now):
                    if record.key > dated_key:
                        dated_key, dated_ms = await self._next_correctly_dated(store, record.key, now)
                    at_ms = dated_ms
                if at_ms > now - RETENTION_S * 1000 or len(archive_puts) == _ARCHIVE_BATCH_SIZE:
                    break
                expired.append(record)
                if any(type_ in self._permanent_types for type_, _, _ in stored.events):
                    archive_puts.append(kvstore.Put(self._archive_prefix + _position(record), record.value))
            for record in reversed(expired):  # usually only the last one is expanded
                if (events := self.events_of(record)) and events[-1].type != UNREADABLE_TYPE:
                    last_swept_id, end = events[-1].id, kvstore.key_after(record.key)
                    break
            else:
                return sequence_of(last_swept_id)
            await store.txn(
                [kvstore.unchanged(self.swept_key, marker.mod_revision if marker is not None else 0)],
                [
                    kvstore.Delete(self.prefix, end=end),
                    kvstore.Put(self.swept_key, last_swept_id.encode()),
                    *archive_puts,
                ],
            )

    async def _next_correctly_dated(self, store: kvstore.Client, start: bytes, now: int) -> tuple[bytes, int]:
        """Return the key and time of the first record from `start` that is not misdated, or the log's end and `now`."""
        async for record in store.scan(start, self.end):
            stored = None if _is_stray(record) else _try_decode(record)
            if stored is not None and not is_misdated(stored.at_ms, now):
                return record.key, stored.at_ms
        return self.end, now


def _try_decode(record: kvstore.Record) -> _LogRecord | None:
    try:
        return _decode(record.value)
    except _DECODE_ERRORS:
        return None


def _position(record: kvstore.Record) -> bytes:
    return record.key.rpartition(b"/")[2]


def _is_stray(record: kvstore.Record) -> bool:
    """Return whether a key cannot have come from `Append`, because it is malformed or names a future revision."""
    match = _POSITION.fullmatch(record.key.split(b"/", 2)[2])
    return match is None or int(match[1]) > record.mod_revision


def event_time_ms(event: Event) -> int:
    """Return the Unix time in milliseconds of an event from this service's log."""
    return int(event.id.rpartition("-")[2], 16)


def end_of_revision(revision: int) -> str:
    """Return a sequence after all events of this revision, and before those of the next."""
    return f"{revision:019d}-9999-999"
