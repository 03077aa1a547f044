"""Detects tasks and threads that race inside one transaction, where validation on commit cannot isolate them.

A *caller* is a task, a call of `asyncio.to_thread`, or any other thread. A caller's read becomes *stale* when another
caller writes that key. Stale reads alone are harmless, so only these writes are rejected:

1. A write by a caller with a stale read, to a key that another caller has used. The result may then match no serial
   order of the two callers (Cahill et al., "Serializable Isolation for Snapshot Databases", 2008).
2. If the reader started the writer after its read, as with `wait_for(helper(txn))`, the two ran one after another. The
   reader may then write anything but that key, which it must read again first.
3. A task may pass what it has read to another, as in `gather(txn.get(a), txn.get(b))`, and nothing shows to which. If
   a reader of the key is not an ancestor of the writer, any task that exists at that moment may hold its result. Rule 2
   then applies to those tasks, and so does rule 1 if there are several such readers. The writer's ancestors are exempt
   from rule 1, and also from rule 2 if the key was read only once.

Each context carries a vector clock of the reads that precede it, which the tasks that it starts inherit.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Set

from msgspec import Struct

from kvstore.client.blocks import Runner, current_runner, histories
from kvstore.protocol.indexes import source_range
from kvstore.protocol.model import in_range

_SETTLED = 0  # the time of a read that a write has followed. Every clock includes it


class _History(Struct, gc=False):
    caller: int
    clock: dict[int, int]  # for this caller and its ancestors, the time of their last read before this point


class _RangeRead(Struct, gc=False):
    start: bytes
    end: bytes | None
    caller: int
    time: int


class _Write(Struct, gc=False):
    caller: int
    time: int


class _Tasks(Struct):
    """The tasks that existed at some moment, without those that are `exempt`."""

    existing: Set[Runner]
    exempt: Set[Runner | None]

    def include(self, runner: Runner | None) -> bool:
        return runner in self.existing and runner not in self.exempt


class Sharing:
    """Which callers have read and written which keys of one transaction. Not thread-safe."""

    __slots__ = (
        "_overwritten",
        "_owner",
        "_range_reads",
        "_readers",
        "_runners",
        "_stale",
        "_suspects",
        "_tasks",
        "_time",
        "_witnesses",
        "_writes",
    )

    def __init__(self) -> None:
        self._time = 0
        self._runners: dict[int, Runner] = {}
        self._readers: dict[bytes, dict[int, int]] = {}  # for each key, when each caller last read it
        self._range_reads: list[_RangeRead] = []
        self._writes: dict[bytes, _Write] = {}
        self._stale: dict[int, set[bytes]] = {}  # rule 1: for each caller, the keys of its stale reads
        self._overwritten: dict[bytes, set[int]] = {}  # rule 2: for each key, who must read it again
        self._witnesses: dict[bytes, _Tasks] = {}  # rule 3: for each key, the tasks that saw it overwritten
        self._suspects: list[_Tasks] = []  # rule 3: the tasks that may hold another's stale read
        self._tasks: Set[Runner] | None = None  # all tasks, cached until the next read
        self.take_over()

    def take_over(self) -> None:
        """Make the running code the owner, which runs the body. Call this before the first read or write."""
        runner = current_runner()
        self._owner = id(runner)
        self._runners = {self._owner: runner}
        self._remember(_History(self._owner, {self._owner: 0}))

    def close(self) -> None:
        self._runners.clear()
        self._suspects.clear()
        self._witnesses.clear()
        self._tasks = None
        if self in histories.get():
            histories.set(_open_histories() if len(histories.get()) > 1 else {})

    def note_read(self, start: bytes, end: bytes | None) -> None:
        """Record that the running code reads a key or a range.

        A range of an index depends on its whole collection, but does not count as reading any record again.
        """
        history = self._history()
        caller = history.caller
        self._time += 1
        self._tasks = None
        self._remember(_History(caller, {**history.clock, caller: self._time}))
        if end is None:
            self._readers.setdefault(start, {})[caller] = self._time
        else:
            self._range_reads.append(_RangeRead(*source_range(start, end), caller, self._time))
        if self._stale or self._overwritten:
            self._refresh(caller, start, end)

    def note_write(self, key: bytes) -> bool:
        """Record that the running code writes `key`. Return False instead if the write may rest on a stale read."""
        history = self._history()
        caller = history.caller
        if len(self._runners) > 1:
            readers = self._readers_of(key)
            if self._is_race(caller, key, readers):
                return False
            self._mark_stale(caller, history.clock, key, readers)
        self._writes[key] = _Write(caller, self._time if len(self._runners) > 1 else _SETTLED)
        return True

    def _history(self) -> _History:
        """Return the history of the running code, and register it if it is a new caller."""
        runner = current_runner()
        history: _History | None = histories.get().get(self)
        if history is None or self._runners.get(history.caller) is not runner:
            # `asyncio.to_thread` reuses threads, so a thread with an inherited context gets a new number.
            is_reusable = history is not None and isinstance(runner, threading.Thread)
            caller = -len(self._runners) if is_reusable else id(runner)
            self._runners[caller] = runner
            history = _History(caller, {} if history is None else history.clock)
            self._remember(history)
        return history

    def _remember(self, history: _History) -> None:
        current = histories.get()
        others = {} if current.keys() <= {self} else _open_histories()
        histories.set({**others, self: history})

    def _refresh(self, caller: int, start: bytes, end: bytes | None) -> None:
        stale = self._stale.get(caller, set())
        for key in [start] if end is None else [key for key in self._writes if in_range(key, start, end)]:
            stale.discard(key)
            if key in self._writes and self._writes[key].caller != caller:
                self._overwritten.pop(key, None)
                self._witnesses.pop(key, None)

    def _readers_of(self, key: bytes) -> dict[int, int]:
        readers = self._readers.setdefault(key, {})
        written_at = self._writes[key].time if key in self._writes else _SETTLED
        for read in self._range_reads:
            if read.time > written_at and in_range(key, read.start, read.end):
                readers[read.caller] = max(read.time, readers.get(read.caller, _SETTLED))
        return readers

    def _is_race(self, caller: int, key: bytes, readers: dict[int, int]) -> bool:
        was_written_by_other = key in self._writes and self._writes[key].caller != caller
        runner = self._runners.get(caller)
        is_witness = key in self._witnesses and self._witnesses[key].include(runner)
        if caller in self._overwritten.get(key, ()) or (is_witness and was_written_by_other):
            return True
        has_stale_read = bool(self._stale.get(caller)) or any(tasks.include(runner) for tasks in self._suspects)
        return has_stale_read and (was_written_by_other or any(reader != caller for reader in readers))

    def _mark_stale(self, writer: int, clock: dict[int, int], key: bytes, readers: dict[int, int]) -> None:
        if self._owner not in clock:  # this thread inherited no context: assume that the owner has just started it
            clock = {**clock, self._owner: clock.get(writer, self._time)}
        others = readers.keys() - {writer}
        unknown = {reader for reader in others if readers[reader] > clock.get(reader, _SETTLED)}
        for reader in unknown:
            self._stale.setdefault(reader, set()).add(key)
        if writer in readers or unknown:
            self._overwritten[key] = others
        if unknown and (writer in readers or len(unknown) > 1 or writer != self._owner):
            self._mark_witnesses(writer, clock, key, unknown_count=len(unknown), has_read=writer in readers)
        self._readers[key] = dict.fromkeys(readers, _SETTLED)

    def _mark_witnesses(
        self, writer: int, clock: dict[int, int], key: bytes, *, unknown_count: int, has_read: bool
    ) -> None:
        runner = self._runners.get(writer)
        if not isinstance(runner, asyncio.Task):
            return
        self._tasks = self._tasks or asyncio.all_tasks(runner.get_loop())
        unrelated = _Tasks(self._tasks, {self._runners.get(caller) for caller in (writer, *clock)})
        self._witnesses[key] = _Tasks(self._tasks, {runner}) if has_read or unknown_count > 1 else unrelated
        if unknown_count > 1 and unrelated not in self._suspects[-1:]:
            self._suspects.append(unrelated)


def _open_histories() -> dict[Sharing, _History]:
    return {sharing: history for sharing, history in histories.get().items() if sharing._runners}
