"""Local read checker: a read from a replica may be stale, but must be correct for its revision.

A local read reports its replica's revision R. For each key:

- Reads are monotonic: R is at least the latest revision that the client had seen (`floor`).
- The record is the one current at R: no known change falls in the interval (mod_revision, R].
- All reads agree on the value at a given mod_revision.
- The value was written by an operation that started before the read ended and is not known to have failed.

The same rules apply to linearizable reads that report a revision. The check takes O(n log n) time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.models import UNSEEN, Add, Delete, Get, Put, Seen, Sum, Swap, SwapResult, WriteResult
from tests.support.checkers.verdict import Inconsistent


class LocalGet(Struct, frozen=True, gc=False):
    """Read a key from a replica. `floor` is the latest revision that the client had seen at the time."""

    key: bytes
    floor: int

    def __str__(self) -> str:
        return f"local get {self.key.decode(errors='backslashreplace')} (at {self.floor} or later)"


class LocalSeen(Struct, frozen=True, gc=False):
    """The result of a `LocalGet`."""

    seen: Seen
    read_revision: int

    def __str__(self) -> str:
        return f"{self.seen} (the replica is at {self.read_revision})"


class _KeyHistory:
    def __init__(self) -> None:
        # revision -> (value, first entry that observed it)
        self.changes: dict[int, tuple[bytes | None, Entry]] = {}
        self.attempts: dict[bytes, Entry] = {}  # value -> the first entry that tried to write it
        self.reads: list[tuple[Seen, int, Entry]] = []
        self.has_sums = False  # additions produce values that appear in no request
        self.has_unknown_deletes = False


def check_reads(entries: Iterable[Entry]) -> int:
    """Check local and linearizable single-key reads, and return how many were checked.

    Raise `Inconsistent` with the rule `local_read_went_back`, `two_values_of_one_revision`, `replica_lacks_a_change` or
    `unwritten_value`.
    """
    keys: dict[bytes, _KeyHistory] = {}
    for entry in entries:
        if not entry.is_failed:
            _record_entry(keys, entry)
    count = 0
    for key in keys.values():
        revisions = sorted(key.changes)
        for seen, read_revision, entry in key.reads:
            count += 1
            _check_read(key, revisions, seen, read_revision, entry)
    return count


def _record_entry(keys: dict[bytes, _KeyHistory], entry: Entry) -> None:
    operation = entry.operation
    if operation.key not in keys:
        keys[operation.key] = _KeyHistory()
    key = keys[operation.key]
    if isinstance(operation, (Put, Swap)):
        first = key.attempts.setdefault(operation.value, entry)
        if entry.called < first.called:
            key.attempts[operation.value] = entry
    elif isinstance(operation, Add):
        key.has_sums = True
    elif isinstance(operation, Delete) and not entry.is_ok:
        key.has_unknown_deletes = True
    if entry.is_ok:
        _record_result(key, entry)


def _record_result(key: _KeyHistory, entry: Entry) -> None:
    """Record what a successful operation read and changed."""
    operation = entry.operation
    result = entry.result
    observed: Seen | None = None
    if isinstance(operation, LocalGet):
        assert isinstance(result, LocalSeen)
        if result.read_revision < operation.floor:
            raise Inconsistent(
                "local_read_went_back",
                f"read revision {result.read_revision} after seeing {operation.floor}:\n{format_entries([entry])}",
            )
        observed = result.seen
        key.reads.append((observed, result.read_revision, entry))
    elif isinstance(operation, Get):
        observed = result
        if entry.revision:
            key.reads.append((result, entry.revision, entry))
    elif isinstance(result, WriteResult):
        observed = result.before
        _record_change(key, result.revision, operation.value if isinstance(operation, Put) else None, entry)
    elif isinstance(result, SwapResult):
        observed = result.seen
        if result.succeeded:
            _record_change(key, result.revision, operation.value, entry)
    elif isinstance(result, Sum):
        _record_change(key, result.revision, b"%d" % result.value, entry)
    if observed is not None and observed.value is not None:
        _record_change(key, observed.revision, observed.value, entry)


def _record_change(key: _KeyHistory, revision: int, value: bytes | None, entry: Entry) -> None:
    if revision == UNSEEN:
        return
    known_value, first_entry = key.changes.setdefault(revision, (value, entry))
    if known_value != value:
        raise Inconsistent(
            "two_values_of_one_revision", f"revision {revision} has two values:\n{format_entries([first_entry, entry])}"
        )


def _check_read(key: _KeyHistory, revisions: list[int], seen: Seen, read_revision: int, entry: Entry) -> None:
    latest_index = bisect_right(revisions, read_revision) - 1
    if latest_index >= 0:
        value, writer = key.changes[revisions[latest_index]]
        if seen.value is None:
            misses_change = value is not None and not key.has_unknown_deletes
        else:
            misses_change = UNSEEN != seen.revision < revisions[latest_index]
        if misses_change:
            raise Inconsistent(
                "replica_lacks_a_change",
                f"a read at revision {read_revision} missed the change at revision "
                f"{revisions[latest_index]}:\n{format_entries([writer, entry] if writer is not entry else [entry])}",
            )
    if seen.value is None or key.has_sums:
        return
    attempt = key.attempts.get(seen.value)
    if attempt is None:
        raise Inconsistent("unwritten_value", f"read a value that was never written:\n{format_entries([entry])}")
    if attempt.called > entry.returned:
        raise Inconsistent(
            "unwritten_value", f"read a value before it was written:\n{format_entries([entry, attempt])}"
        )
