"""The history of client operations and their outcomes, which is the input to every checker.

Each call and each return takes an event number from a counter shared by the whole run. Comparing event numbers shows
whether one operation returned before another was called, even if both happened at the same virtual time. Timestamps are
not used for ordering.

Outcomes:
- `ok`: the client received a response, even if nothing changed (a failed comparison, for example).
- `failed`: the operation definitely had no effect (`Refused`, `Unavailable`). Observing an effect is a bug.
- `unknown`: the operation may take effect at most once, at any time after its call. This includes operations that are
  still open when the history is checked.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

from msgspec import Struct

# The return event of an operation with an unknown outcome. It sorts after all real events.
NEVER = 2**62


class Outcome(IntEnum):
    OPEN = 0
    OK = 1
    FAILED = 2
    UNKNOWN = 3


class Entry(Struct, eq=False):
    """A worker's operation, created by `History.begin` and completed once by `ok`, `failed` or `unknown`."""

    history: History
    worker: int
    operation: Any
    called: int
    """The event number of the call."""
    called_at_s: float
    outcome: Outcome = Outcome.OPEN
    result: Any = None
    returned: int = NEVER
    """The event number of the return, or NEVER while the operation may still take effect."""
    returned_at_s: float = -1.0
    revision: int = 0
    """The store's revision in the response, or 0."""
    changed: bool = False
    """Whether this operation created that revision."""
    reason: str = ""
    """The error code if there is no response."""

    def ok(self, result: Any = None, *, revision: int = 0, changed: bool = False) -> None:
        self._end(Outcome.OK, self.history.next_event())
        self.result = result
        self.revision = revision
        self.changed = changed

    def failed(self, reason: str = "") -> None:
        self._end(Outcome.FAILED, self.history.next_event())
        self.reason = reason

    def unknown(self, reason: str = "") -> None:
        self._end(Outcome.UNKNOWN, NEVER)
        self.reason = reason

    def _end(self, outcome: Outcome, returned: int) -> None:
        assert self.outcome is Outcome.OPEN, f"already completed: {self}"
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
        returned = "…" if self.returned == NEVER else str(self.returned)
        times = f"{self.called_at_s:.4f}–{'…' if self.returned_at_s < 0 else f'{self.returned_at_s:.4f}'} s"
        if self.is_ok:
            outcome = f"-> {self.result}"
            if self.revision:
                outcome += f" {'created' if self.changed else 'at'} revision {self.revision}"
        else:
            outcome = "-> failed" if self.is_failed else "-> unknown"
            outcome += f" ({self.reason})" if self.reason else ""
        return f"[{self.called}–{returned}] {times}  worker {self.worker}: {self.operation} {outcome}"


class History:
    """The operations of a run, or of one of its workloads (see `part`), in call order."""

    def __init__(self, now_s: Callable[[], float], name: str = "", root: History | None = None) -> None:
        self.name = name
        self.now_s = now_s
        self.entries: list[Entry] = []
        self.skewed_times_s: list[float] = [] if root is None else root.skewed_times_s
        """The sorted times at which skewed clocks may have stamped a log entry, expiring Redis keys early."""
        self.root: History = root if root is not None else self
        self.next_event: Callable[[], int] = root.next_event if root is not None else itertools.count(1).__next__

    def part(self, name: str) -> History:
        """Return a sub-history for one workload. Its operations are also recorded in the root history."""
        return History(self.now_s, name, self.root)

    def begin(self, worker: int, operation: Any) -> Entry:
        """Record a call. `operation` is interpreted by the workload's checker, and should print as one line."""
        entry = Entry(self, worker, operation, self.next_event(), self.now_s())
        self.entries.append(entry)
        if self.root is not self:
            self.root.entries.append(entry)
        return entry

    def count(self, *outcomes: Outcome) -> int:
        return sum(1 for entry in self.entries if not outcomes or entry.outcome in outcomes)


def format_entries(entries: Iterable[Entry], limit: int = 30) -> str:
    lines = [f"  {entry}" for entry in sorted(entries, key=lambda entry: entry.called)]
    if len(lines) > limit:
        lines[: len(lines) - limit] = [f"  … {len(lines) - limit} earlier entries"]
    return "\n".join(lines)
