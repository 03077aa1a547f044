"""Per-request limits on the records scanned, the records replaced and the work done.

A long scan delays every other request on the node, and replaced records stay in memory until the entry is written. Each
request therefore has a budget (`SCANNED_MAX` and the following limits in `model.py`), shared by all parts of a
transaction. Exceeding it fails with `range_too_large`, except that a standalone `Range` is truncated and sets `more`.

- A record counts as **scanned** if it is returned, counted, compared, sorted or deleted as part of a range. The same
  goes for large records read by key, and for records that a scan skips because the same entry deleted them. Some other
  range costs are converted into an equivalent number of records.
- A record counts as **replaced** if it is in a deleted range, or if it is large and is deleted or overwritten by key.

For write commands, only the byte limits apply (`disable_record_limits`), and the work limit bounds the record count.

The results of `apply` depend on the budget, so all replicas must count identically and use the same error messages
(`versions.py`). Only live records and the entry's own changes count, because replicas retain different amounts of
history.

The requests in a log entry also share a budget of the same size, so that no entry takes much longer than the largest
allowed request. Once it is exhausted, requests that need it get `RETRY_LATER`, and the client retries them.

**Work** is a request's estimated total CPU time (`kvstore/work.py`), limited to `WORK_US_MAX`. Once an entry has used a
third of that, only cheap requests run and the rest are retried, so expensive requests cannot starve cheap ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from kvstore import work
from kvstore.protocol import model
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.limits import PAST_RANGES_MAX, WRITTEN_KEYS_PER_RECORD
from kvstore.work import TooMuchWork, Work

Pairs = Iterator[tuple[bytes, bytes]]

# Records accessed by key are counted only if they are at least this large. Smaller ones need no limit, because they add
# up to at most 8 MiB per transaction and about 50 MiB per entry.
LARGE_RECORD_BYTES = 512
# The cost of reading and processing a record, and of copying its bytes a few times.
_SCAN_COST_US = 3
BYTES_PER_US = 256
# The work limit for a cheap request: ten times the cost of a typical transaction or command.
_CHEAP_REQUEST_US_MAX = 500
# Once an entry has changed this many records, its remaining requests must be retried, because a storage write cannot
# pause. One request can still change more, so large batches are written incrementally (`Storage.stage_large_batch`).
CHANGES_PER_ENTRY_MAX = 16_384
# For the same reason, a request must be retried if its entry would replace more than 125% of the per-request limit.
_ENTRY_REPLACED_MAX, _ENTRY_REPLACED_BYTES_MAX = model.REPLACED_MAX * 5 // 4, model.REPLACED_BYTES_MAX * 5 // 4


class _Counter:
    """Running totals of records and bytes for an entry, and the values that the current request must not exceed."""

    __slots__ = ("bytes_limit", "records", "records_limit", "size_bytes")

    def __init__(self) -> None:
        self.records = self.records_limit = 0
        self.size_bytes = self.bytes_limit = 0

    def begin(self, records_max: int, bytes_max: int) -> None:
        self.records_limit = self.records + records_max
        self.bytes_limit = self.size_bytes + bytes_max

    def add(self, records: int, size_bytes: int) -> bool:
        """Add to the totals, and return whether the request is now over budget."""
        self.records += records
        self.size_bytes += size_bytes
        return self.records > self.records_limit or self.size_bytes > self.bytes_limit


class Budget:
    """Tracks what is scanned and replaced by the requests in one entry, or by reads between entries.

    Call `next_request` before each request, and `begin` before counting anything for it. The counting methods raise
    `Refused(range_too_large)` when the budget is exceeded.
    """

    __slots__ = (
        "_ahead",
        "_is_started",
        "_limit_records",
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
        """Bytes written by the entry's commands. Even a short command can write a large record."""
        self._is_started = False
        self._limit_records = True
        self._scanned, self._ahead, self._replaced = _Counter(), _Counter(), _Counter()

    def next_request(self) -> None:
        self._is_started = False
        self._limit_records = True
        done_us = self.work.done_us
        self._only_cheap = self.is_entry and done_us > work.WORK_US_MAX // 3
        if not self._only_cheap:
            self.work.allow(work.WORK_US_MAX)
        else:
            self.work.allow(_CHEAP_REQUEST_US_MAX if done_us < 3 * work.WORK_US_MAX // 2 else 0)

    def too_much_work(self) -> Refused | Unavailable:
        return retry_later_error() if self._only_cheap else Refused(TooMuchWork.message, code="range_too_large")

    def begin(self) -> None:
        """Allocate the current request's budget. Idempotent within a request.

        Raises `Unavailable(overloaded)` if the entry's budget is exhausted. The request must then have no effect, so
        that the client can retry it.
        """
        if self._is_started:
            return
        self._is_started = True
        if self.is_entry and self.is_exhausted:
            raise retry_later_error()
        self._scanned.begin(model.SCANNED_MAX, model.SCANNED_BYTES_MAX)
        self._ahead.begin(model.COUNT_AHEAD_MAX, model.COUNT_AHEAD_BYTES_MAX)
        self._replaced.begin(model.REPLACED_MAX, model.REPLACED_BYTES_MAX)
        if not self._limit_records:
            self._scanned.records_limit = self._replaced.records_limit = model.INT64_MAX

    @property
    def is_exhausted(self) -> bool:
        """Whether the entry's requests have together used up a full request budget."""
        scanned = self._scanned
        replaced = self._replaced
        return (
            scanned.records >= model.SCANNED_MAX
            or scanned.size_bytes >= model.SCANNED_BYTES_MAX
            or replaced.records >= model.REPLACED_MAX
            or replaced.size_bytes >= model.REPLACED_BYTES_MAX
        )

    @property
    def remaining(self) -> tuple[int, int]:
        """The number of records and bytes that the request may still scan."""
        scanned = self._scanned
        return max(0, scanned.records_limit - scanned.records), max(0, scanned.bytes_limit - scanned.size_bytes)

    def track_scanned(self, pairs: Pairs) -> Pairs:
        scanned = self._scanned
        spend = self.work.spend
        for pair in pairs:
            size_bytes = len(pair[0]) + len(pair[1])
            scanned.records += 1
            scanned.size_bytes += size_bytes
            if scanned.records > scanned.records_limit or scanned.size_bytes > scanned.bytes_limit:
                raise _scan_limit_error() if self._limit_records else _byte_limit_error("read", model.SCANNED_BYTES_MAX)
            spend(_SCAN_COST_US + size_bytes // BYTES_PER_US)
            yield pair

    def count_scanned(self, records: int, size_bytes: int, record_cost_us: int = _SCAN_COST_US) -> None:
        if self._scanned.add(records, size_bytes):
            raise _scan_limit_error() if self._limit_records else _byte_limit_error("read", model.SCANNED_BYTES_MAX)
        self.work.spend(records * record_cost_us + size_bytes // BYTES_PER_US)

    def scan_limit_error(self, records: int, size_bytes: int) -> Refused:
        self._scanned.add(records, size_bytes)
        return _scan_limit_error()

    def count_written(self, count: int) -> None:
        """Charge a range for checking `count` keys written by this entry."""
        self.count_scanned(count // WRITTEN_KEYS_PER_RECORD, 0)

    def count_past_range(self) -> None:
        self.count_scanned(model.SCANNED_MAX // PAST_RANGES_MAX, 0)

    def count_ahead(self, pairs: Pairs) -> int:
        """Count `pairs` up to the look-ahead limit. The first pair is counted even if the limit has been reached."""
        ahead = self._ahead
        count = size_bytes = 0
        count_max = max(1, ahead.records_limit - ahead.records)
        bytes_max = ahead.bytes_limit - ahead.size_bytes
        for pair in islice(pairs, count_max):
            count += 1
            size_bytes += len(pair[1])
            if size_bytes >= bytes_max:
                break
        ahead.add(count, size_bytes)
        self._scanned.add(count, size_bytes)
        return count

    def disable_record_limits(self) -> None:
        """Limit the current request only by bytes and work. Must be called before `begin`."""
        self._limit_records = False

    def extend_scan_limit(self, size_bytes: int) -> None:
        """Allow the request to scan another `size_bytes`. Raises the same errors as `begin`."""
        self.begin()
        self._scanned.bytes_limit += size_bytes

    def count_replaced(self, records: int, size_bytes: int) -> None:
        if self._replaced.add(records, size_bytes):
            if not self._limit_records:
                raise _byte_limit_error("delete or replace", model.REPLACED_BYTES_MAX)
            raise Refused(
                f"one request may delete or replace {model.REPLACED_MAX} records, or "
                f"{_mib(model.REPLACED_BYTES_MAX)} of them, and this one would do more; delete smaller ranges, one "
                "after the other",
                code="range_too_large",
            )
        replaced = self._replaced
        has_too_many_records = self._limit_records and replaced.records > _ENTRY_REPLACED_MAX
        if has_too_many_records or replaced.size_bytes > _ENTRY_REPLACED_BYTES_MAX:
            raise retry_later_error()
        self.work.spend(records * _SCAN_COST_US + size_bytes // BYTES_PER_US)

    def track_replaced(self, pairs: Pairs) -> Pairs:
        """Yield the pairs, which are about to be deleted, and count each as scanned and replaced."""
        for pair in self.track_scanned(pairs):
            self.count_replaced(1, len(pair[0]) + len(pair[1]))
            yield pair

    def end_lease(self, records: int, size_bytes: int) -> None:
        """Count the records of an expired or revoked lease. No limit applies, because all of them must be deleted."""
        self._replaced.add(records, size_bytes)


def retry_later_error() -> Unavailable:
    return Unavailable("the requests in the same log entry had too much to do; retry", code="overloaded")


def _scan_limit_error() -> Refused:
    return Refused(
        f"one request may walk over {model.SCANNED_MAX} records, or {_mib(model.SCANNED_BYTES_MAX)} of them, in all "
        "that it reads, counts, compares, sorts and deletes, and this one has more to do; take smaller ranges, or "
        "fewer at a time",
        code="range_too_large",
    )


def _byte_limit_error(verb: str, limit_bytes: int) -> Refused:
    message = f"one request that writes may {verb} {_mib(limit_bytes)}, and nothing was changed; ask for less at a time"
    return Refused(message, code="range_too_large")


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1024 * 1024):g} MiB"
