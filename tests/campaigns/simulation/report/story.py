"""The story of a run: who did what, and when.

`Story.tell` is called thousands of times in a run, and mostly nobody reads the story. So it only stores the event and
adds it to the digest. Text is made only when somebody asks for it. Two runs of one seed have the same digest. This
needs one rule for all callers: **tell plain values only** (str, int, float, bool, None, bytes, and lists or dicts of
them that do not change later). Other objects are stored as their `str`. That must not contain an address in memory or a
set, because these differ between runs.

The last events of each teller are kept for the report of a violation. Details for readers (each call, each message) are
not in the story: `tap.py` prints them, so that the digest does not depend on who reads.

Without a reader, `tell` takes 0.6 µs: `python -m timeit -s
'from tests.campaigns.simulation.report.story import Story; s = Story(lambda: 1.0)' 's.tell("n1", "up")'`.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

# Enough to see an election and its cause, and little enough to read.
EVENTS_PER_TELLER = 25
# Hash this much at once, so that hashing costs little per event.
BUFFER_BYTES = 64 * 1024
# Longer values are cut. There is room for the names of all kinds of fault.
VALUE_MAX = 400


class Event(NamedTuple):
    number: int
    at_s: float
    who: str
    what: str
    fields: dict[str, Any]

    def line(self) -> str:
        """Return the event as a line of the story."""
        told = "".join(f"  {name}={_shown(value)}" for name, value in self.fields.items())
        return f"{self.at_s:9.4f}  {self.who:<9} {self.what}{told}"


class Story:
    """Collects the events of a run. `now_s` returns virtual time. `print_line` is called with
    every line as it happens."""

    def __init__(self, now_s: Callable[[], float], print_line: Callable[[str], None] | None = None) -> None:
        self._now_s = now_s
        self._print_line = print_line
        self._hash = hashlib.blake2b(digest_size=16)
        self._buffer = bytearray()
        self._encode_into = msgspec.msgpack.Encoder(enc_hook=_plain).encode_into
        self._last: dict[str, deque[Event]] = {}
        self._count = 0

    def tell(self, who: str, what: str, /, **fields: Any) -> None:
        """Add an event. `who` is a node, a client, `faults`, `operator`, `world` or `checks`."""
        self._count = count = self._count + 1
        event = _event((count, self._now_s(), who, what, fields))
        buffer = self._buffer
        self._encode_into(event, buffer, -1)
        if len(buffer) > BUFFER_BYTES:
            self._hash.update(buffer)
            buffer.clear()
        try:
            self._last[who].append(event)
        except KeyError:
            self._last[who] = deque((event,), maxlen=EVENTS_PER_TELLER)
        if self._print_line is not None:
            self._print_line(event.line())

    @property
    def count(self) -> int:
        """The number of events."""
        return self._count

    def digest(self) -> str:
        """The digest of all events."""
        self._hash.update(self._buffer)
        self._buffer.clear()
        return self._hash.hexdigest()

    def last(self, who: str, limit: int = EVENTS_PER_TELLER) -> list[Event]:
        """Return the last events of this teller, oldest first."""
        return list(self._last.get(who, ()))[-limit:]

    @property
    def tellers(self) -> list[str]:
        """The names of all tellers, in the order of their first events."""
        return list(self._last)

    def tail(self, lines: int = 60) -> str:
        """Return the last lines of all tellers, in order of time."""
        return "\n".join(event.line() for event in in_order(self._last.values())[-lines:])


def in_order(told: Iterable[Iterable[Event]]) -> list[Event]:
    """Return the events of several tellers in order of time."""
    return sorted((event for events in told for event in events), key=lambda event: event.number)


_event = Event._make


def _plain(value: Any) -> str:
    """Return a value that can be hashed for the digest, also for objects that are not plain."""
    text = str(value)
    if " at 0x" in text:
        raise TypeError(f"use plain values, not {text}: otherwise two runs of one seed would differ")
    return text


def _shown(value: Any) -> str:
    if isinstance(value, float):
        text = f"{value:.6g}"
    elif isinstance(value, bytes):
        text = repr(value)[1:]
    elif isinstance(value, (list, tuple)):
        text = "[" + " ".join(_shown(each) for each in value) + "]"
    else:
        text = str(value)
    # A traceback or a reason of several lines must still fit on one line of the story.
    text = text.replace("\n", " | ")
    return text if len(text) <= VALUE_MAX else f"{text[:VALUE_MAX]}… ({len(text)} characters)"
