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

from tests.support.checkers.history import Entry, told
from tests.support.checkers.models import UNSEEN, Add, Delete, Get, Put, Seen, Sum, Swap, Swapped, Wrote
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
    at: int

    def __str__(self) -> str:
        return f"{self.seen} (the replica is at {self.at})"


class _Key:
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
    keys: dict[bytes, _Key] = {}
    for entry in entries:
        if not entry.is_failed:
            _note(keys, entry)
    count = 0
    for key in keys.values():
        revisions = sorted(key.changes)
        for seen, at, entry in key.reads:
            count += 1
            _judge(key, revisions, seen, at, entry)
    return count


def _note(keys: dict[bytes, _Key], entry: Entry) -> None:
    operation, result = entry.operation, entry.result
    if operation.key not in keys:
        keys[operation.key] = _Key()
    key = keys[operation.key]
    if isinstance(operation, (Put, Swap)):
        first = key.attempts.setdefault(operation.value, entry)
        if entry.called < first.called:
            key.attempts[operation.value] = entry
    elif isinstance(operation, Add):
        key.has_sums = True
    elif isinstance(operation, Delete) and not entry.is_ok:
        key.has_unknown_deletes = True
    if not entry.is_ok:
        return
    shown: Seen | None = None
    if isinstance(operation, LocalGet):
        assert isinstance(result, LocalSeen)
        if result.at < operation.floor:
            raise Inconsistent(
                "local_read_went_back",
                f"revision {result.at} was read after {operation.floor} had been seen:\n{told([entry])}",
            )
        shown = result.seen
        key.reads.append((shown, result.at, entry))
    elif isinstance(operation, Get):
        shown = result
        if entry.revision:
            key.reads.append((result, entry.revision, entry))
    elif isinstance(result, Wrote):
        shown = result.before
        _change(key, result.revision, operation.value if isinstance(operation, Put) else None, entry)
    elif isinstance(result, Swapped):
        shown = result.seen
        if result.succeeded:
            _change(key, result.revision, operation.value, entry)
    elif isinstance(result, Sum):
        _change(key, result.revision, b"%d" % result.value, entry)
    if shown is not None and shown.value is not None:
        _change(key, shown.revision, shown.value, entry)


def _change(key: _Key, revision: int, value: bytes | None, entry: Entry) -> None:
    if revision == UNSEEN:
        return
    known, first = key.changes.setdefault(revision, (value, entry))
    if known != value:
        raise Inconsistent("two_values_of_one_revision", f"revision {revision} has two values:\n{told([first, entry])}")


def _judge(key: _Key, revisions: list[int], seen: Seen, at: int, entry: Entry) -> None:
    newest = bisect_right(revisions, at) - 1
    if newest >= 0:
        value, writer = key.changes[revisions[newest]]
        if seen.value is None:
            lacks = value is not None and not key.has_unknown_deletes
        else:
            lacks = UNSEEN != seen.revision < revisions[newest]
        if lacks:
            raise Inconsistent(
                "replica_lacks_a_change",
                f"a read at revision {at} missed the change at revision "
                f"{revisions[newest]}:\n{told([writer, entry] if writer is not entry else [entry])}",
            )
    if seen.value is None or key.has_sums:
        return
    attempt = key.attempts.get(seen.value)
    if attempt is None:
        raise Inconsistent("unwritten_value", f"read a value that was never written:\n{told([entry])}")
    if attempt.called > entry.returned:
        raise Inconsistent("unwritten_value", f"read a value before it was written:\n{told([entry, attempt])}")
