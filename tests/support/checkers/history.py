"""The history of a run: the clients' operations and their outcomes, in one common order. All checkers work on it.

Every call and every return takes the next number from one counter. So a comparison of two integers tells
whether one operation returned before another was called, even if both happened at the same virtual time. Clock
times are only for display.

Outcomes:
- `ok`: answered. Also a response that changed nothing, such as a compare that failed.
- `failed`: surely without effect (`Refused`, `Unavailable`). If another operation sees an effect, that is a bug.
- `unknown`: may take effect at any time after its call, once or never. An operation that is still open when the history
  is checked counts as unknown.

`History.part` gives each workload a history of its own. All histories of a run share the counter.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

from msgspec import Struct

# The return of an operation of unknown outcome: after everything else.
NEVER = 2**62


class Outcome(IntEnum):
    OPEN = 0
    OK = 1
    FAILED = 2
    UNKNOWN = 3


class Entry(Struct, eq=False):
    """One operation of one worker. `History.begin` makes it; `ok`, `failed` or `unknown` ends it once."""

    history: History
    worker: int
    operation: Any
    called: int
    """The place of the call in the order of all events of the run."""
    called_at_s: float
    outcome: Outcome = Outcome.OPEN
    result: Any = None
    returned: int = NEVER
    """The place of the return; NEVER while the operation may still take effect."""
    returned_at_s: float = -1.0
    revision: int = 0
    """The store's revision in the response, or 0."""
    changed: bool = False
    """Whether this operation made that revision."""
    reason: str = ""
    """The error code if there is no response."""

    def ok(self, result: Any = None, *, revision: int = 0, changed: bool = False) -> None:
        self._end(Outcome.OK, self.history.next_event())
        self.result, self.revision, self.changed = result, revision, changed

    def failed(self, reason: str = "") -> None:
        self._end(Outcome.FAILED, self.history.next_event())
        self.reason = reason

    def unknown(self, reason: str = "") -> None:
        self._end(Outcome.UNKNOWN, NEVER)
        self.reason = reason

    def _end(self, outcome: Outcome, returned: int) -> None:
        assert self.outcome is Outcome.OPEN, f"ended twice: {self}"
        self.outcome, self.returned, self.returned_at_s = outcome, returned, self.history.now_s()

    @property
    def is_ok(self) -> bool:
        return self.outcome is Outcome.OK

    @property
    def is_failed(self) -> bool:
        return self.outcome is Outcome.FAILED

    @property
    def is_unknown(self) -> bool:
        return self.outcome is Outcome.UNKNOWN or self.outcome is Outcome.OPEN

    def __str__(self) -> str:
        until = "…" if self.returned == NEVER else str(self.returned)
        times = f"{self.called_at_s:.4f}–{'…' if self.returned_at_s < 0 else f'{self.returned_at_s:.4f}'} s"
        if self.is_ok:
            told = f"-> {self.result}"
            if self.revision:
                told += f" {'made' if self.changed else 'at'} revision {self.revision}"
        else:
            told = "-> failed" if self.is_failed else "-> unknown"
            told += f" ({self.reason})" if self.reason else ""
        return f"[{self.called}–{until}] {times}  worker {self.worker}: {self.operation} {told}"


class History:
    """The operations of a run, or of one workload in it (see `part`), in the order of their calls."""

    def __init__(self, now_s: Callable[[], float], name: str = "", root: History | None = None) -> None:
        """`now_s` is only for display."""
        self.name = name
        self.now_s = now_s
        self.entries: list[Entry] = []
        self.wrong_times_s: list[float] = [] if root is None else root.wrong_times_s
        """The times of log entries that wrong clocks may have stamped, in order. They may end Redis keys early."""
        self.root: History = root if root is not None else self
        self.next_event: Callable[[], int] = root.next_event if root is not None else itertools.count(1).__next__

    def part(self, name: str) -> History:
        """Return a history for one workload. Its operations are also in the whole history, in the same order."""
        return History(self.now_s, name, self.root)

    def begin(self, worker: int, operation: Any) -> Entry:
        """Record a call. `operation` is an object that the workload's checker understands. Its
        `str` should be one line."""
        entry = Entry(self, worker, operation, self.next_event(), self.now_s())
        self.entries.append(entry)
        if self.root is not self:
            self.root.entries.append(entry)
        return entry

    def count(self, *outcomes: Outcome) -> int:
        """Return the number of operations with this outcome, or of all."""
        return sum(1 for entry in self.entries if not outcomes or entry.outcome in outcomes)


def told(entries: Iterable[Entry], most: int = 30) -> str:
    """Return lines for a message: the last `most` entries, in the order of their calls."""
    lines = [f"  {entry}" for entry in sorted(entries, key=lambda entry: entry.called)]
    if len(lines) > most:
        lines[: len(lines) - most] = [f"  … {len(lines) - most} earlier ones"]
    return "\n".join(lines)
