"""The event log of a service: a transactional outbox. The transaction that makes a change also appends its events.

    success = [kvstore.Put(...), LOG.append(("account.blocked", "users/17", {"user_id": 17}))]

| key, below the service's prefix | holds |
|---|---|
| `events/{revision}-{number}` | the time, and the type, subject and data of each event of one `append`; its trace |
| `event-lasting/{revision}-{number}` | a record that is older than `KEPT_S`, and has an event that is kept for ever |
| `event-swept` | the id of the newest event that was deleted |
| `event-stray/…` | a quarantined record: somebody wrote it into the log with a key that the store did not assign |

The store chooses the keys, in the order of the commits. So a reader only has to remember its last event, and the cost
of a write does not depend on the number of readers.

An event's `sequence` is its key and its place in the record. Its id also has its time: if one backup is restored twice,
both stores use the same revisions, but not in the same millisecond.

A bad record must not stop the readers, and must not vanish unnoticed. If its value is damaged, they get one event
`event.unreadable` in its place. A record whose key the store did not assign is quarantined: with a key far in the
future, it would move a cursor past all later events.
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
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.telemetry.tracing import recorded

# Longer than backups are kept (30 days). So a subscriber that was restored can get all that it has lost.
KEPT_S: Final = 35 * 24 * 3600
_SCANNED_MAX: Final = 500  # records for one read: a few milliseconds of CPU time
_EVENTS_SCANNED_MAX: Final = 2000  # the same, if the records are those of large orders
# Records that one step of the sweep deletes. A step is three round trips, which take a second in a saturated shop. It
# must delete far more than the shop writes in that time.
_SWEPT_MAX: Final = 5000
_ARCHIVED_MAX: Final = 500  # of them. A transaction has at most 1,024 operations
_PLACE: Final = re.compile(rb"([0-9]{19})-[0-9]{4}")
_DAMAGED: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)  # not JSON, or of another shape

Happened = tuple[str, str, dict[str, Any]]  # type, subject, data


class _Stored(msgspec.Struct, array_like=True):
    at_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**47)]  # an id has room for this, and so has a date
    events: Annotated[list[Happened], msgspec.Meta(min_length=1)]
    traceparent: str = ""


_decode: Final = msgspec.json.Decoder(_Stored).decode

log = structlog.get_logger("services.events")


class Batch(NamedTuple):
    """Some events, the oldest first. `last` is the newest event that was looked at, also if the filter did not take it.
    Without `has_more`, the log had nothing after it at `revision`."""

    events: list[Event]
    last: Event | None
    has_more: bool
    revision: int


class EventLog:
    """The log of one service. `expand` returns the events that a stored one stands for. So a hot path can write a short
    form. The number and the order of its results must never change, because they decide the ids. Events of the types in
    `lasting` are kept for ever for the shop's own services (`read_lasting_too`). They must not have a short form."""

    def __init__(
        self,
        service: Service,
        expand: Callable[[Happened], Iterable[Happened]] = lambda one: (one,),
        lasting: Collection[str] = (),
    ) -> None:
        self.service = service
        self.prefix = service.prefix + b"events/"
        self.end = kvstore.prefix_end(self.prefix)
        self.newest = kvstore.Range(self.prefix, self.end, limit=1, reverse=True)
        self.swept_key = service.prefix + b"event-swept"
        self._expand = expand
        self._lasting_types = lasting
        self._lasting = service.prefix + b"event-lasting/"
        self._strays = service.prefix + b"event-stray/"

    def append(self, *events: Happened) -> kvstore.Append:
        """Return the write of at most 1,000 events, for the transaction of their cause."""
        trace = recorded()
        return kvstore.Append(self.prefix, encode((now_ms(), events, trace) if trace else (now_ms(), events)))

    def emit(self, txn: kvstore.Transaction, type_: str, subject: str, data: dict[str, Any]) -> None:
        """Write an event within `txn`."""
        txn.append(self.prefix, self.append((type_, subject, data)).value)

    def events_of(self, record: kvstore.Record) -> list[Event]:
        """Return the events in a record of the log. Only a stray record has none."""
        if _is_stray(record):
            return []
        try:
            at_ms, stored, trace = msgspec.structs.astuple(_decode(record.value))
            happened = [one for short in stored for one in self._expand(short)]
        except _DAMAGED:
            log.error("a record of the log of events cannot be read", key=record.key.decode())
            at_ms, happened, trace = 0, [(UNREADABLE_TYPE, "events", {})], ""
        place, source, time = _place(record).decode(), f"/{self.service}", timestamp(at_ms)
        return [
            Event("1.0", f"{place}-{n:03d}-{at_ms:x}", source, type_, subject, time, f"{place}-{n:03d}", data, trace)
            for n, (type_, subject, data) in enumerate(happened)
        ]

    def happened_in(self, record: kvstore.Record) -> list[Happened] | None:
        """Return what has happened in a record of the log, in its short forms. That is faster than `events_of`. Return
        None if the record is damaged."""
        stored = _stored_in(record)
        return None if stored is None else stored.events

    def last_of(self, newest: kvstore.RangeResult) -> Event | None:
        """Return the last event in the result of the read `newest`, or None if there is none."""
        events = self.events_of(newest.records[0]) if newest.records else []
        return events[-1] if events else None

    async def last_before_restore(self, store: kvstore.Client, restored: kvstore.Record) -> int:
        """Return the time of the newest event that a backup has, in milliseconds, or 0 if it has none. `restored` is
        any record of that backup."""
        end = unstable.append_key(self.prefix, restored.mod_revision + unstable.RESTORED_AHEAD)
        last = self.last_of(await store.range(self.prefix, end, limit=1, reverse=True))
        return 0 if last is None else moment_ms(last)

    async def move_stray(self, store: kvstore.Client, records: Iterable[kvstore.Record]) -> bool:
        """Quarantine the first of these records whose key the store did not assign. Return whether there was one."""
        stray = next(filter(_is_stray, records), None)
        if stray is not None:
            log.error("a stray record is moved out of the log of events", key=stray.key.decode(errors="replace"))
            aside = kvstore.Put(self._strays + b"%d" % stray.mod_revision + stray.key[-100:], stray.value)
            await store.txn([kvstore.unchanged(stray.key, stray.mod_revision)], [kvstore.Delete(stray.key), aside])
        return stray is not None

    async def swept(self, store: kvstore.Client) -> str:
        """Return the id of the newest event that was deleted, or an empty text."""
        record = await store.get(self.swept_key)
        return record.value.decode() if record is not None else ""

    async def read(self, store: kvstore.Client, after: str, limit: int, types: Collection[str] = ()) -> Batch:
        """Return at most `limit` events whose sequence is greater than `after`. The work is bounded, so with a filter
        there may be none, though more follow."""
        return self._batch(await self._range(store, after, limit, types), after, limit, types)

    async def read_lasting_too(self, store: kvstore.Client, after: str, limit: int, types: Collection[str]) -> Batch:
        """Return events as `read` does, but begin with the permanent ones that the sweep has archived. Leave out
        unreadable ones."""
        place = after.rpartition("-")[0].encode()
        # Not one transaction: that is refused if the records are large, and a read of its own returns fewer.
        new = await store.range(self.prefix + place, self.end, limit=_SCANNED_MAX)
        end = kvstore.prefix_end(self._lasting)
        old = await store.range(self._lasting + place, end, limit=_SCANNED_MAX, revision=new.revision)
        both = old if old.more else msgspec.structs.replace(new, records=(*old.records, *new.records))
        batch = self._batch(both, after, limit, types)
        return batch._replace(events=[event for event in batch.events if event.type != UNREADABLE_TYPE])

    async def has(self, store: kvstore.Client, event_id: str) -> bool:
        """Return whether the log has an event, or has archived it."""
        place = sequence_of(event_id).rpartition("-")[0].encode()
        found = await store.get_many((self._lasting + place, self.prefix + place))
        return any(event.id == event_id for record in filter(None, found) for event in self.events_of(record))

    async def resume(self, store: kvstore.Client, event_id: str, limit: int, types: Collection[str] = ()) -> Batch:
        """Return the events after a client's last one, as `read` does. If `event_id` is empty, begin with the oldest.
        Raises `Problem`: `cursor_expired` if the client has missed events, and `cursor_unknown` if it has seen events
        that the log does not have."""
        after = sequence_of(event_id)
        found = await self._range(store, after, limit, types)
        first = self.events_of(found.records[0]) if found.records else []
        if event_id and all(event.id != event_id for event in first):
            swept = await self.swept(store)
            again = "Read the present state of what you follow, and begin again without a cursor"
            if after < sequence_of(swept):
                raise Problem("cursor_expired", f"Events are kept for {KEPT_S // 86400} days. {again}")
            if event_id != swept:
                why = "The service was restored from a backup that is older than this event, or never had the event"
                raise Problem("cursor_unknown", f"{why}. {again}")
        return self._batch(found, after, limit, types)

    async def _range(
        self, store: kvstore.Client, after: str, limit: int, types: Collection[str]
    ) -> kvstore.RangeResult:
        start = self.prefix + after.rpartition("-")[0].encode()
        found = await store.range(start, self.end, limit=_SCANNED_MAX if types else limit + 1)
        await self.move_stray(store, found.records)  # or a page that has only such records would never end
        return found

    def _batch(self, found: kvstore.RangeResult, after: str, limit: int, types: Collection[str]) -> Batch:
        events: list[Event] = []
        last = None
        following = (event for record in found.records for event in self.events_of(record) if event.sequence > after)
        for scanned, event in enumerate(following):
            if len(events) == limit or scanned == _EVENTS_SCANNED_MAX:
                return Batch(events, last, True, found.revision)
            last = event
            if event.is_one_of(types):
                events.append(event)
        return Batch(events, last, found.more, found.revision)

    async def sweep(self, store: kvstore.Client, now: int) -> str:
        """Delete the events that are older than `KEPT_S` at the time `now`, in milliseconds. Archive the permanent
        ones. Return the sequence of the newest event that was ever deleted."""
        while True:
            record = await store.get(self.swept_key)
            swept = record.value.decode() if record is not None else ""
            old: list[kvstore.Record] = []
            aside: list[kvstore.Put] = []
            for one in (await store.range(self.prefix, self.end, limit=_SWEPT_MAX)).records:
                if (stored := None if _is_stray(one) else _stored_in(one)) is None:
                    continue  # it has no time, so it goes with the next one
                if stored.at_ms > now - KEPT_S * 1000 or len(aside) == _ARCHIVED_MAX:
                    break
                old.append(one)
                if any(type_ in self._lasting_types for type_, _, _ in stored.events):
                    aside.append(kvstore.Put(self._lasting + _place(one), one.value))
            for one in reversed(old):  # usually only the last one is expanded
                if (events := self.events_of(one)) and events[-1].type != UNREADABLE_TYPE:
                    swept, end = events[-1].id, kvstore.key_after(one.key)
                    break
            else:
                return sequence_of(swept)
            await store.txn(
                [kvstore.unchanged(self.swept_key, record.mod_revision if record is not None else 0)],
                [kvstore.Delete(self.prefix, end), kvstore.Put(self.swept_key, swept.encode()), *aside],
            )


def _stored_in(record: kvstore.Record) -> _Stored | None:
    """Return the content of a record of the log, or None if it is damaged."""
    try:
        return _decode(record.value)
    except _DAMAGED:
        return None


def _place(record: kvstore.Record) -> bytes:
    return record.key.rpartition(b"/")[2]


def _is_stray(record: kvstore.Record) -> bool:
    """Return whether a key has another form than those of `Append`, or names a revision that had not come yet."""
    match = _PLACE.fullmatch(record.key.split(b"/", 2)[2])
    return match is None or int(match[1]) > record.mod_revision


def moment_ms(event: Event) -> int:
    """Return the time of an event of our own log, in milliseconds since 1970."""
    return int(event.id.rpartition("-")[2], 16)


def end_of_revision(revision: int) -> str:
    """Return a sequence after all events of this revision, and before those of the next."""
    return f"{revision:019d}-9999-999"
