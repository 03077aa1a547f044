"""The budget of a request: how many records it may scan, and how many it may replace.

A request that scans very many records holds up all others on the node. Records that it replaces stay in memory until
the entry is written. So each request has a budget: `SCANNED_MAX` and the limits after it in `model.py`. All parts of a
transaction share one budget. A request that needs more is refused (`range_too_large`). Only a single `Range` is cut
instead, and says so (`more`).

- **Scanned** is each record of a range that the request returns, counts, compares, sorts or deletes. Two more
  kinds count: a record that the same entry has deleted before, and a large record that is read by its key. Some other
  costs of a range count as a number of records.
- **Replaced** is each record of a deleted range. A large record also counts if it is deleted or
  overwritten by its key.

Commands that write have no limit on the number of these records, only on their bytes (`lift_counts`). Their work
bounds the number.

`apply` decides by this budget, so all replicas must count the same. They count the records before the entry, and what
the entry did to them. They do not count history, of which each replica may keep more or less.

The requests of one log entry also share a budget of the same size. When it is used up, requests that would need more
are not executed (`RETRY_LATER`), and the client retries them. So no entry takes much longer than its largest
request.

**Work** is the time that a request takes, in all that it does (`kvstore/work.py`). A request may do `WORK_US_MAX`.
When an entry has done a third of that, it only takes cheap requests, and the others are retried. So a costly request
cannot starve the cheap ones of other clients.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from kvstore import work
from kvstore.protocol import model
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.work import TooMuchWork, Work

Pairs = Iterator[tuple[bytes, bytes]]

# A record that is read or replaced by its key counts only from this size on. Smaller records need no limit: a
# transaction replaces at most half a MiB of them, and an entry about 50 MiB.
LARGE_BYTES = 512
# A range at an older revision also scans history. This does not count, because replicas keep more or less of it.
# Instead, a transaction may have at most this many such ranges, and nothing else then.
_PAST_RANGES_MAX = 16
# A range also looks through the keys that its entry has written. This many of them take as long as one record.
_WRITTEN_PER_RECORD = 16
# The work to read a record and to do something with it, and to copy its bytes a few times.
_SCANNED_US = 3
BYTES_PER_US = 256
# A usual transaction or command takes a tenth of this.
_CHEAP_US = 500
# When an entry has changed this many records, the rest of its requests must be retried. The storage writes an entry in
# one step, which cannot pause. With the largest transaction on top, this takes about 50 ms. Only commands
# can change more, and these are written in steps (`Storage.stage_large_batch`).
CHANGES_PER_ENTRY_MAX = 16_384
# A request must also be retried if its entry would replace more than this: a quarter more than one request may. The
# storage writes an entry in one step, which cannot pause.
_ENTRY_REPLACED, _ENTRY_REPLACED_BYTES = model.REPLACED_MAX * 5 // 4, model.REPLACED_BYTES_MAX * 5 // 4


class _Count:
    """Records and their bytes, of a whole entry. At the `…_end`, the current request must stop."""

    __slots__ = ("bytes_end", "records", "records_end", "size_bytes")

    def __init__(self) -> None:
        self.records = self.records_end = 0
        self.size_bytes = self.bytes_end = 0

    def begin(self, records_max: int, bytes_max: int) -> None:
        self.records_end = self.records + records_max
        self.bytes_end = self.size_bytes + bytes_max

    def add(self, records: int, size_bytes: int) -> bool:
        """Count records, and return True if the request has passed its budget."""
        self.records += records
        self.size_bytes += size_bytes
        return self.records > self.records_end or self.size_bytes > self.bytes_end


class Budget:
    """Counts what the requests of one entry scan and replace, or the reads between two entries.

    Call `next_request` before each request, and `begin` before the request counts anything. The methods that count
    raise `Refused(range_too_large)` beyond the budget.
    """

    __slots__ = (
        "_ahead",
        "_has_begun",
        "_limits_counts",
        "_only_cheap",
        "_replaced",
        "_scanned",
        "is_entry",
        "work",
        "written_bytes",
    )

    def __init__(self, *, is_entry: bool) -> None:
        self.is_entry = is_entry
        self._only_cheap = False
        self.work = Work()
        self.written_bytes = 0
        """How much the commands of the entry have written. A short command can write a large record."""
        self._has_begun, self._limits_counts = False, True
        self._scanned, self._ahead, self._replaced = _Count(), _Count(), _Count()

    def next_request(self) -> None:
        self._has_begun, self._limits_counts = False, True
        done_us = self.work.done_us
        self._only_cheap = self.is_entry and done_us > work.WORK_US_MAX // 3
        if not self._only_cheap:
            self.work.allow(work.WORK_US_MAX)
        else:
            self.work.allow(_CHEAP_US if done_us < 3 * work.WORK_US_MAX // 2 else 0)

    def too_much_work(self) -> Refused | Unavailable:
        """Return the error for a request that has raised `TooMuchWork`."""
        return retry_later() if self._only_cheap else Refused(TooMuchWork.message, code="range_too_large")

    def begin(self) -> None:
        """Give the request its budget. A second call for the same request does nothing.

        Raises `Unavailable(overloaded)` if the entry has used up its own budget. The request must then do nothing, and
        the client may retry it.
        """
        if self._has_begun:
            return
        self._has_begun = True
        if self.is_entry and self.spent:
            raise retry_later()
        self._scanned.begin(model.SCANNED_MAX, model.SCANNED_BYTES_MAX)
        self._ahead.begin(model.COUNT_AHEAD_MAX, model.COUNT_AHEAD_BYTES_MAX)
        self._replaced.begin(model.REPLACED_MAX, model.REPLACED_BYTES_MAX)
        if not self._limits_counts:
            self._scanned.records_end = self._replaced.records_end = model.INT64_MAX

    @property
    def spent(self) -> bool:
        """True if all requests of the entry together have used the budget of one."""
        scanned, replaced = self._scanned, self._replaced
        return (
            scanned.records >= model.SCANNED_MAX
            or scanned.size_bytes >= model.SCANNED_BYTES_MAX
            or replaced.records >= model.REPLACED_MAX
            or replaced.size_bytes >= model.REPLACED_BYTES_MAX
        )

    @property
    def left(self) -> tuple[int, int]:
        """How many records the request may still scan, and how many bytes."""
        scanned = self._scanned
        return max(0, scanned.records_end - scanned.records), max(0, scanned.bytes_end - scanned.size_bytes)

    def scanning(self, pairs: Pairs) -> Pairs:
        """Yield the pairs, and count each as scanned."""
        scanned, spend = self._scanned, self.work.spend
        for pair in pairs:
            size_bytes = len(pair[0]) + len(pair[1])
            scanned.records += 1
            scanned.size_bytes += size_bytes
            if scanned.records > scanned.records_end or scanned.size_bytes > scanned.bytes_end:
                raise _scanned_too_far() if self._limits_counts else _too_many_bytes("read", model.SCANNED_BYTES_MAX)
            spend(_SCANNED_US + size_bytes // BYTES_PER_US)
            yield pair

    def count_scanned(self, records: int, size_bytes: int, each_us: int = _SCANNED_US) -> None:
        """Count records as scanned. `each_us` is the work of each."""
        if self._scanned.add(records, size_bytes):
            raise _scanned_too_far() if self._limits_counts else _too_many_bytes("read", model.SCANNED_BYTES_MAX)
        self.work.spend(records * each_us + size_bytes // BYTES_PER_US)

    def scanned_too_far(self, records: int, size_bytes: int) -> Refused:
        """Return the error for a request that has scanned too many records. Counts them as well."""
        self._scanned.add(records, size_bytes)
        return _scanned_too_far()

    def count_written(self, count: int) -> None:
        """Count the keys written by this entry that a range looks through."""
        self.count_scanned(count // _WRITTEN_PER_RECORD, 0)

    def count_past_range(self) -> None:
        """Count a range at an older revision in a transaction."""
        self.count_scanned(model.SCANNED_MAX // _PAST_RANGES_MAX, 0)

    def count_ahead(self, pairs: Pairs) -> int:
        """Return how many pairs there are, as far as the request may look. At least 1 is known."""
        ahead = self._ahead
        count = size_bytes = 0
        count_max, bytes_max = max(1, ahead.records_end - ahead.records), ahead.bytes_end - ahead.size_bytes
        for pair in islice(pairs, count_max):
            count += 1
            size_bytes += len(pair[1])
            if size_bytes >= bytes_max:
                break
        ahead.add(count, size_bytes)
        self._scanned.add(count, size_bytes)
        return count

    def lift_counts(self) -> None:
        """Let the request scan and replace any number of records, as far as its work and their bytes allow. Call this
        before `begin`."""
        self._limits_counts = False

    def widen(self, size_bytes: int) -> None:
        """Let the request scan this many bytes more. Raises what `begin` raises."""
        self.begin()
        self._scanned.bytes_end += size_bytes

    def count_replaced(self, records: int, size_bytes: int) -> None:
        """Count records that the request is about to replace."""
        if self._replaced.add(records, size_bytes):
            if not self._limits_counts:
                raise _too_many_bytes("delete or replace", model.REPLACED_BYTES_MAX)
            raise Refused(
                f"one request may delete or replace {model.REPLACED_MAX} records, or "
                f"{_mib(model.REPLACED_BYTES_MAX)} of them, and this one would do more; delete smaller ranges, one "
                "after the other",
                code="range_too_large",
            )
        replaced = self._replaced
        is_too_many = self._limits_counts and replaced.records > _ENTRY_REPLACED
        if is_too_many or replaced.size_bytes > _ENTRY_REPLACED_BYTES:
            raise retry_later()
        self.work.spend(records * _SCANNED_US + size_bytes // BYTES_PER_US)

    def replacing(self, pairs: Pairs) -> Pairs:
        """Yield the pairs, which are about to be deleted, and count each as scanned and replaced."""
        for pair in self.scanning(pairs):
            self.count_replaced(1, len(pair[0]) + len(pair[1]))
            yield pair

    def end_lease(self, records: int, size_bytes: int) -> None:
        """Count the records of a lease that expires or is revoked. There is no limit: all of them are deleted with
        it."""
        self._replaced.add(records, size_bytes)


def retry_later() -> Unavailable:
    return Unavailable("the requests in the same log entry had too much to do; retry", code="overloaded")


def _scanned_too_far() -> Refused:
    return Refused(
        f"one request may walk over {model.SCANNED_MAX} records, or {_mib(model.SCANNED_BYTES_MAX)} of them, in all "
        "that it reads, counts, compares, sorts and deletes, and this one has more to do; take smaller ranges, or "
        "fewer at a time",
        code="range_too_large",
    )


def _too_many_bytes(verb: str, most_bytes: int) -> Refused:
    message = f"one request that writes may {verb} {_mib(most_bytes)}, and nothing was changed; ask for less at a time"
    return Refused(message, code="range_too_large")


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1024 * 1024):g} MiB"
