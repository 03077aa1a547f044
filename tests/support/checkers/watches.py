"""Watch checker: a watcher sees every change exactly once, in order, with a transaction's events together.

A `Segment` is a gapless run of events seen by one watcher, possibly across several connections and nodes. Rules:

- order: revisions increase, and no key appears twice in one revision;
- completeness: a segment contains every acknowledged change in its revision range, in full;
- validity: every event corresponds to a distinct write that is not known to have failed;
- continuity: an event's previous record matches the preceding event for its key;
- agreement: overlapping segments contain the same events for their common revisions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from kvstore.protocol.model import Event
from tests.support.checkers.history import Entry
from tests.support.checkers.verdict import Inconsistent


class Change(Struct, frozen=True):
    """A transaction. `writes` maps each key to a unique value, or to None for a deletion.

    The result contains the effective writes, which exclude deletions of absent keys.
    """

    writes: dict[bytes, bytes | None]


class Segment(Struct):
    watcher: str
    first: int
    """The first revision covered, or 0 until the watch reports it."""
    next: int = 0
    """The first revision after the segment."""
    revisions: list[tuple[Event, ...]] = []

    def __str__(self) -> str:
        return f"{self.watcher} from {self.first} to {self.next}"


def check_watches(entries: Iterable[Entry], segments: Sequence[Segment]) -> None:
    changes = [entry for entry in entries if isinstance(entry.operation, Change)]
    committed = {entry.revision: entry for entry in changes if entry.is_ok and entry.changed}
    writers = {
        (key, value): entry for entry in changes for key, value in entry.operation.writes.items() if value is not None
    }
    deletes = {key for entry in changes if not entry.is_failed for key, value in entry.operation.writes.items()
               if value is None}  # fmt: skip
    seen_per_segment: list[dict[int, tuple[Event, ...]]] = []
    for segment in segments:
        _check_order(segment)
        seen = {events[0].revision: events for events in segment.revisions}
        seen_per_segment.append(seen)
        _check_complete(segment, seen, committed)
        for revision, events in seen.items():
            for event in events:
                value = _value(event)
                if value is None:
                    if event.key not in deletes:
                        raise Inconsistent(
                            "watch_invents", f"{segment}: delete event without a matching operation: {event}"
                        )
                    continue
                writer = writers.get((event.key, value))
                if writer is None or writer.is_failed or (writer.is_ok and writer.revision != revision):
                    raise Inconsistent(
                        "watch_invents", f"{segment}: {event} does not match the change that wrote its value: {writer}"
                    )
    _check_agreement(segments, seen_per_segment)


def _check_complete(segment: Segment, seen: dict[int, tuple[Event, ...]], committed: dict[int, Entry]) -> None:
    for revision, entry in committed.items():
        if segment.first <= revision < segment.next:
            observed = {event.key: _value(event) for event in seen.get(revision, ())}
            if observed != entry.result:
                raise Inconsistent(
                    "watch_misses", f"{segment} has {observed} at revision {revision}, but the change was {entry}"
                )


def _check_agreement(segments: Sequence[Segment], seen_per_segment: Sequence[dict[int, tuple[Event, ...]]]) -> None:
    all_events = {revision: events for seen in seen_per_segment for revision, events in seen.items()}
    for segment, seen in zip(segments, seen_per_segment, strict=True):
        for revision, events in all_events.items():
            if segment.first <= revision < segment.next and _key_values(seen.get(revision, ())) != _key_values(events):
                raise Inconsistent(
                    "watches_disagree",
                    f"{segment} saw {seen.get(revision)} at revision {revision}, but another watch saw {events}",
                )


def _key_values(events: Iterable[Event]) -> list[tuple[bytes, bytes | None]]:
    return [(event.key, _value(event)) for event in events]


def _check_order(segment: Segment) -> None:
    last_revision = segment.first - 1
    records: dict[bytes, tuple[bytes | None]] = {}
    for events in segment.revisions:
        revision = events[0].revision
        if revision <= last_revision or len({event.key for event in events}) != len(events):
            raise Inconsistent(
                "watch_order", f"{segment}: duplicate or out-of-order events after revision {last_revision}: {events}"
            )
        for event in events:
            if event.revision != revision:
                raise Inconsistent("watch_order", f"{segment}: {event} was delivered with revision {revision}")
            before = None if event.prev is None else event.prev.value
            if event.key in records and records[event.key] != (before,):
                raise Inconsistent(
                    "watch_prev", f"{segment}: expected the previous value {records[event.key]} in {event}"
                )
            records[event.key] = (_value(event),)
        last_revision = revision
    if last_revision >= segment.next:
        raise Inconsistent("watch_order", f"{segment} contains an out-of-range event at revision {last_revision}")


def _value(event: Event) -> bytes | None:
    return None if event.record is None else event.record.value
