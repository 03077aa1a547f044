"""The wire format of events: CloudEvents 1.0 in JSON."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from services.shared.store.ids import Timestamp

CONTENT_TYPE: Final = "application/cloudevents+json"
UNREADABLE_TYPE: Final = "event.unreadable"  # placeholder for a damaged log record
_ID: Final = re.compile(r"\A[0-9]{19}-[0-9]{4}-[0-9]{3}-[0-9a-f]{1,12}\Z")

EventId = Annotated[
    str,
    Meta(
        pattern=_ID.pattern,
        max_length=41,
        examples=["0000000000000000042-0000-000-19c14a2b3c4"],
    ),
]


class Event(Struct, frozen=True, omit_defaults=True):
    """An event in CloudEvents format.

    `source` is the service, and `subject` is the resource, such as `orders/12`. `data` contains ids, numbers and
    metadata. Within a source, `id` is unique, and `sequence` sorts lexicographically in event order. `traceparent` is
    the W3C trace context, if the originating operation was traced.
    """

    specversion: str
    id: str
    source: str
    type: str
    subject: str
    time: Timestamp
    sequence: str
    data: dict[str, Any]
    traceparent: str = ""

    @property
    def revision(self) -> int:
        """The revision of the transaction that wrote the event."""
        return int(self.sequence.partition("-")[0])

    def matches_types(self, types: Collection[str]) -> bool:
        """Return whether the event matches a type filter, which may contain wildcards such as `order.*`.

        An empty filter matches everything. Unreadable events always match, because their real type is unknown.
        """
        wildcard = f"{self.type.partition('.')[0]}.*"
        return not types or self.type in types or wildcard in types or self.type == UNREADABLE_TYPE


decode_event: Final = msgspec.json.Decoder(Event).decode


def is_event_id(text: str) -> bool:
    return _ID.match(text) is not None


def is_at_or_after(event_id: str, other_id: str) -> bool:
    """Return whether an event is definitely the same as or later than another.

    Timestamps are compared too, because sequences repeat if a backup is restored twice.
    """
    (sequence, _, time), (other_sequence, _, other_time) = event_id.rpartition("-"), other_id.rpartition("-")
    return sequence >= other_sequence and int(time, 16) >= int(other_time, 16)


def sequence_of(event_id: str) -> str:
    return event_id.rpartition("-")[0]
