"""The story: a run's event log.

`Story.log` is called thousands of times per run, so it only stores and hashes each event, and formats it on demand. For
the digest to be reproducible, **log only plain values**: str, int, float, bool, None, bytes, and lists or dicts of
these that are not mutated later. Other objects are hashed as their `str`, which must not contain a memory address or a
set.

Each source's most recent events are kept for the violation report. Individual calls and messages are printed by
`tracing.py` instead, so that verbosity does not affect the digest.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

# Enough to show an election and its cause.
EVENTS_PER_SOURCE = 25
# Events are hashed in chunks of this size to reduce overhead.
BUFFER_BYTES = 64 * 1024
VALUE_LENGTH_MAX = 400


class Event(NamedTuple):
    number: int
    at_s: float
    source: str
    message: str
    fields: dict[str, Any]

    def line(self) -> str:
        fields = "".join(f"  {name}={_format_value(value)}" for name, value in self.fields.items())
        return f"{self.at_s:9.4f}  {self.source:<9} {self.message}{fields}"


class Story:
    """Collects a run's events. `now_s` returns the virtual time, and `print_line` receives each event as a line."""

    def __init__(self, now_s: Callable[[], float], print_line: Callable[[str], None] | None = None) -> None:
        self._now_s = now_s
        self._print_line = print_line
        self._hash = hashlib.blake2b(digest_size=16)
        self._buffer = bytearray()
        self._encode_into = msgspec.msgpack.Encoder(enc_hook=_stringify).encode_into
        self._recent_events: dict[str, deque[Event]] = {}
        self._count = 0

    def log(self, source: str, message: str, /, **fields: Any) -> None:
        """Add an event. `source` is a node, a client, `faults`, `operator`, `world`, `checks` or `final`."""
        self._count = count = self._count + 1
        event = _make_event((count, self._now_s(), source, message, fields))
        buffer = self._buffer
        self._encode_into(event, buffer, -1)
        if len(buffer) > BUFFER_BYTES:
            self._hash.update(buffer)
            buffer.clear()
        try:
            self._recent_events[source].append(event)
        except KeyError:
            self._recent_events[source] = deque((event,), maxlen=EVENTS_PER_SOURCE)
        if self._print_line is not None:
            self._print_line(event.line())

    @property
    def count(self) -> int:
        return self._count

    def digest(self) -> str:
        self._hash.update(self._buffer)
        self._buffer.clear()
        return self._hash.hexdigest()

    def last(self, source: str, limit: int = EVENTS_PER_SOURCE) -> list[Event]:
        """Return a source's most recent events, oldest first."""
        return list(self._recent_events.get(source, ()))[-limit:]

    @property
    def sources(self) -> list[str]:
        return list(self._recent_events)


def merge_events(streams: Iterable[Iterable[Event]]) -> list[Event]:
    return sorted((event for events in streams for event in events), key=lambda event: event.number)


_make_event = Event._make


def _stringify(value: Any) -> str:
    """Convert an object to a string for the digest. Raises TypeError if it contains a memory address."""
    text = str(value)
    if " at 0x" in text:
        raise TypeError(f"cannot log {text}: its memory address would make the digest irreproducible")
    return text


def _format_value(value: Any) -> str:
    if isinstance(value, float):
        text = f"{value:.6g}"
    elif isinstance(value, bytes):
        text = repr(value)[1:]
    elif isinstance(value, (list, tuple)):
        text = "[" + " ".join(_format_value(item) for item in value) + "]"
    else:
        text = str(value)
    # Keep tracebacks and other multi-line values on one line.
    text = text.replace("\n", " | ")
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[:VALUE_LENGTH_MAX]}… ({len(text)} characters)"
