"""Reads of one key or of a range, at the current or an earlier revision, alone or within a transaction (`txn.py`).

A result contains at most `RESULT_BYTES_MAX` of records, or a single record of any size. Beyond that, a standalone Range
is truncated and sets `more`, and any other request is rejected.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, islice
from typing import NamedTuple

from kvstore.protocol import codec, model
from kvstore.protocol.counter import parse_number
from kvstore.protocol.digests import RecordsHash
from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import entries_of
from kvstore.protocol.model import (
    Range,
    RangeResult,
    Record,
    SortBy,
    Target,
    Txn,
    TxnResult,
)
from kvstore.state.budget import BYTES_PER_US, LARGE_RECORD_BYTES, Budget, Pairs
from kvstore.state.indexes.reads import scan_entries, scan_index, scan_records
from kvstore.state.mvcc import Overlay, Pending
from kvstore.state.storage.layout import (
    HEADER_BYTES,
    unpack_header,
    unpack_record,
)
from kvstore.work import pace, paced, paced_sorted

# Maximum encoding overhead per record in a result: four integers and the length prefixes.
RECORD_OVERHEAD_BYTES = 48
# An upper bound on the number of records in a result.
_RECORDS_MAX = model.RESULT_BYTES_MAX // RECORD_OVERHEAD_BYTES + 1
# Thresholds at which a sorted range prunes the candidates that cannot be in its result.
_PRUNE_BYTES = 4 * model.RESULT_BYTES_MAX
_PRUNE_RECORDS = 256
# The worst-case time to add this many bytes to a page, which is reached with the smallest records.
_PACE_INTERVAL_BYTES = 16 * 1024
_PACE_INTERVAL_US = 500

# Reading this many keys takes far less than one time slice (`kvstore/work.py`).
_MULTI_GET_KEYS_MAX = 32

# The index of each target in an unpacked record header.
HEADER_INDEX = {Target.CREATE_REVISION: 1, Target.MOD_REVISION: 2, Target.VERSION: 3, Target.LEASE: 4}
_VALUE = Target.VALUE  # enum member lookup is slow in Python 3.11

_encode = codec.encode_result


def point_result(revision: int, key: bytes, packed: bytes | None) -> RangeResult:
    """Return the result of a plain Range over one key. This is by far the most frequent read."""
    if packed is None:
        return RangeResult(revision, (), 0)
    return RangeResult(revision, (unpack_record(key, packed),), 1)


def is_multi_get(request: object) -> bool:
    """Return whether a request is a transaction that only reads a few individual keys at the current revision."""
    if type(request) is not Txn or request.compare or request.failure or len(request.success) > _MULTI_GET_KEYS_MAX:
        return False
    for part in request.success:
        if type(part) is not Range or part.end is not None:
            return False
        if part.limit or part.revision or part.keys_only or part.count_only:
            return False
    return True


def read_multi_get(revision: int, txn: Txn, get: Callable[[bytes], bytes | None]) -> bytes | None:
    """Execute a request that satisfies `is_multi_get`, three times as fast as `txn.execute`.

    Returns None if the records may not fit in one result.
    """
    results = []
    size_bytes = 0
    for part in txn.success:
        key: bytes = part.start  # type: ignore[union-attr]
        packed = get(key)
        if packed is None:
            results.append(RangeResult(revision, (), 0))
            continue
        size_bytes += _size_in_result(key, packed)
        if size_bytes > model.RESULT_BYTES_MAX:
            return None
        results.append(RangeResult(revision, (unpack_record(key, packed),), 1))
    return _encode(TxnResult(revision, True, tuple(results)))


def read_digest(view: Overlay, request: model.Digest) -> bytes:
    """Return the encoded hash of a page of records. Raises `Refused`."""
    revision = view.revision
    _check_readable(view, request.revision, revision)
    start = request.start
    end = request.end
    if request.revision == revision:
        pairs = view.scan(start, end)
    else:
        pairs = view.scan_at(start, end, request.revision)
    hasher = RecordsHash()
    count = 0
    last = b""
    for key, packed in pairs:
        hasher.add(key, packed)
        pace(2 + len(packed) // BYTES_PER_US)
        count += 1
        if count == request.limit or hasher.size_bytes >= request.limit_bytes:
            last = key
            break
    return _encode(model.DigestResult(revision, hasher.digest(), count, last))


def read_index(view: Overlay, request: model.ReadIndex) -> bytes:
    """Return an encoded page of an index, or only its `count` for a `CountIndex`. Raises `Refused`."""
    _check_readable(view, request.revision, view.revision)
    status = view.indexes.ready.get(entries_of(request.start))
    if status is None or 0 < request.revision < status.changed_at:
        raise Refused("this index was not complete at the revision that was read: read again", code="index_missing")
    revision = 0 if request.revision == view.revision else request.revision
    if isinstance(request, model.CountIndex):
        view.budget.begin()
        entries = scan_entries(view, request.start, request.end, request.reverse, revision)
        return _encode(_count_range(view.revision, view.budget, entries, may_truncate=True))
    limit = min(request.limit or _RECORDS_MAX, _RECORDS_MAX)
    pairs = scan_index(view, request.start, request.end, request.reverse, revision, limit + 1)
    page = fill_page(Range(request.start, request.end, limit), pairs, model.SCANNED_MAX, model.INT64_MAX)
    return _encode(RangeResult(view.revision, page.records, len(page.records), page.next is not None))


def _check_readable(view: Overlay, revision: int, newest: int) -> None:
    if revision > newest:
        raise Refused(f"revision {revision} is in the future; the newest is {newest}", code="revision_in_future")
    if revision and revision < view.compacted_revision:
        raise Refused(
            f"revision {revision} is compacted; the oldest that can be read is {view.compacted_revision}",
            code="revision_compacted",
        )


def read_range(view: Overlay, request: Range, pending: Pending | None, *, counts_ahead: bool = True) -> RangeResult:
    """Read a range. Raises `Refused`.

    In a transaction, `pending` holds the earlier writes, and an oversized result is an error. For a standalone range,
    `pending` is None, and an oversized result is truncated. With `counts_ahead`, the count goes past the page.
    """
    revision = view.revision + 1 if pending else view.revision
    read_revision = request.revision
    if read_revision < 0 or request.limit < 0:
        raise Refused("limit and revision must not be negative", code="invalid_range")
    _check_readable(view, read_revision, revision)
    is_current = not read_revision or read_revision == revision
    start = request.start
    end = request.end
    if end is None:
        packed: bytes | None
        if not is_current:
            packed = view.get_at(start, read_revision)
        elif pending and start in pending:
            packed = pending[start]
        else:
            packed = view.get(start)
        if packed is None:
            return RangeResult(revision, (), 0)
        count_read(view, start, packed)
        if request.count_only:
            return RangeResult(revision, (), 1)
        return RangeResult(revision, (unpack_record(start, packed, request.keys_only),), 1)
    view.budget.begin()
    if pending is not None and not is_current:
        view.budget.count_past_range()
    pairs = scan_records(view, start, end, request.reverse, pending, 0 if is_current else read_revision)
    if request.count_only:
        return _count_range(revision, view.budget, pairs, pending is None)
    if request.sort is not SortBy.KEY:
        return _sorted_range(revision, request, view.budget, pairs, pending is None)
    return _read_page(revision, request, view.budget, pairs, pending is None, counts_ahead)


def _count_range(revision: int, budget: Budget, pairs: Pairs, may_truncate: bool) -> RangeResult:
    count = 0
    size_bytes = 0
    paced_us = 0
    last = b""
    count_max, bytes_max = budget.remaining
    check_bytes = 0  # the limits and the time slice are checked only once `size_bytes` exceeds this
    for key, packed in pairs:
        size_bytes += len(key) + len(packed)
        if size_bytes > check_bytes:
            if count == count_max or size_bytes > bytes_max:
                if not count or not may_truncate:
                    raise budget.scan_limit_error(count + 1, size_bytes)
                budget.count_scanned(count, min(size_bytes, bytes_max))
                return RangeResult(revision, (Record(last, b"", 0, 0, 0),), count, True)
            # Each pair is larger than a header, so the first pair over `count_max` is checked too.
            check_bytes = min(bytes_max, size_bytes + min(_PACE_INTERVAL_BYTES, (count_max - count) * HEADER_BYTES))
            work_us = count + size_bytes // BYTES_PER_US
            pace(work_us - paced_us)
            paced_us = work_us
        count += 1
        last = key
    budget.count_scanned(count, size_bytes)
    return RangeResult(revision, (), count)


def _read_page(
    revision: int, request: Range, budget: Budget, pairs: Pairs, may_truncate: bool, counts_ahead: bool
) -> RangeResult:
    """Return the first page of `pairs`, charging the budget for the whole page in one step."""
    page = fill_page(request, pairs, *budget.remaining)
    budget.count_scanned(len(page.records), page.scanned_bytes)
    if page.next is None:
        return RangeResult(revision, page.records, len(page.records))
    if page.is_truncated and not (may_truncate and page.records):
        key, packed = page.next
        budget.count_scanned(1, len(key) + len(packed))
        raise result_too_large()
    ahead = budget.count_ahead(chain((page.next,), pairs)) if counts_ahead else 0
    return RangeResult(revision, page.records, len(page.records) + ahead, True)


class _Page(NamedTuple):
    """A page of a range.

    `scanned_bytes` is the total size of its keys and records, and `next` is the first pair after it. `is_truncated` is
    true if the page was cut short before the request's limit.
    """

    records: tuple[Record, ...]
    scanned_bytes: int
    next: tuple[bytes, bytes] | None = None
    is_truncated: bool = False


def fill_page(request: Range, pairs: Pairs, records_max: int, bytes_max: int) -> _Page:
    """Collect pairs up to the request's limit, the result size limit, `records_max` or `bytes_max`."""
    records: list[Record] = []
    limit = request.limit or model.INT64_MAX
    keys_only = request.keys_only
    count_max = min(limit, records_max)
    size_bytes = 0
    size_max = model.RESULT_BYTES_MAX
    scanned_bytes = 0
    next_pace_bytes = _PACE_INTERVAL_BYTES
    for key, packed in islice(pairs, count_max):
        value = b"" if keys_only else packed[HEADER_BYTES:]
        size_bytes += len(key) + len(value) + RECORD_OVERHEAD_BYTES
        scanned_bytes += len(key) + len(packed)
        if (size_bytes > size_max or scanned_bytes > bytes_max) and records:
            return _Page(tuple(records), scanned_bytes - len(key) - len(packed), (key, packed), True)
        _, create_revision, mod_revision, version, lease = unpack_header(packed)  # `unpack_record`, inlined
        records.append(Record(key, value, create_revision, mod_revision, version, lease))
        if scanned_bytes > next_pace_bytes:
            next_pace_bytes = scanned_bytes + _PACE_INTERVAL_BYTES
            pace(_PACE_INTERVAL_US)
    following = next(pairs, None)
    return _Page(tuple(records), scanned_bytes, following, following is not None and count_max != limit)


def _sorted_range(revision: int, request: Range, budget: Budget, pairs: Pairs, may_truncate: bool) -> RangeResult:
    """Read a range sorted by a field other than the key, breaking ties by key.

    Scans the whole range, but keeps little more than one result in memory. The exception is a keys-only read sorted by
    value, which may keep everything it scans.
    """
    target = {
        SortBy.VERSION: Target.VERSION,
        SortBy.CREATE_REVISION: Target.CREATE_REVISION,
        SortBy.MOD_REVISION: Target.MOD_REVISION,
        SortBy.VALUE: Target.VALUE,
    }[request.sort]
    top = _TopRecords(request)
    count = 0
    for key, packed in budget.track_scanned(pairs):
        count += 1
        top.add((target_value(packed, target), key), packed)
    page = fill_page(request, top.pairs(), model.INT64_MAX, model.INT64_MAX)
    if page.is_truncated and not may_truncate:
        raise result_too_large()
    return RangeResult(revision, page.records, count, len(page.records) < count)


_SortKey = tuple[bytes | int | None, bytes]  # (sort field, key)


class _TopRecords:
    """Collects the first records in sort order, up to the request's limit and the result size limit.

    One extra record is kept if the size limit is reached. Adding a record costs O(log n) at worst, and almost nothing
    if it sorts after the cutoff.
    """

    __slots__ = ("_candidates", "_cutoff", "_keys_only", "_limit", "_reverse", "_size_bytes")

    def __init__(self, request: Range) -> None:
        self._limit = min(request.limit or _RECORDS_MAX, _RECORDS_MAX)
        self._keys_only = request.keys_only
        self._reverse = request.reverse
        self._candidates: list[tuple[_SortKey, bytes]] = []  # (sort key, packed record or just its header)
        self._size_bytes = 0
        self._cutoff: _SortKey | None = None  # records that sort after this cannot be in the result

    def add(self, sort_key: _SortKey, packed: bytes) -> None:
        cutoff = self._cutoff
        if cutoff is not None and (sort_key < cutoff if self._reverse else sort_key > cutoff):
            return
        if self._keys_only:
            packed = packed[:HEADER_BYTES]
        self._candidates.append((sort_key, packed))
        self._size_bytes += _size_in_result(sort_key[1], packed)
        if len(self._candidates) >= 2 * self._limit + _PRUNE_RECORDS or self._size_bytes > _PRUNE_BYTES:
            self._prune()

    def pairs(self) -> Pairs:
        self._prune()
        return iter([(sort_key[1], packed) for sort_key, packed in self._candidates])

    def _prune(self) -> None:
        candidates = self._candidates = paced_sorted(self._candidates, reverse=self._reverse)
        size_bytes = 0
        for index, (sort_key, packed) in enumerate(paced(candidates, 1)):
            if index == self._limit or size_bytes > model.RESULT_BYTES_MAX:
                del candidates[index:]
                self._cutoff = candidates[-1][0]
                break
            size_bytes += _size_in_result(sort_key[1], packed)
        self._size_bytes = size_bytes


def _size_in_result(key: bytes, packed: bytes) -> int:
    return len(key) + len(packed) - HEADER_BYTES + RECORD_OVERHEAD_BYTES


def result_too_large() -> Refused:
    return Refused(
        f"the result is over the limit of {model.RESULT_BYTES_MAX} bytes; ask for less at a time",
        code="result_too_large",
    )


def count_read(view: Overlay, key: bytes, packed: bytes | None) -> None:
    """Charge the budget for a record read by key, if it is large."""
    if packed is not None and len(packed) >= LARGE_RECORD_BYTES:
        view.budget.begin()
        view.budget.count_scanned(1, len(key) + len(packed))


def target_value(packed: bytes, target: Target) -> bytes | int | None:
    if target in HEADER_INDEX:
        number: int = unpack_header(packed)[HEADER_INDEX[target]]
        return number
    if target is _VALUE:
        return packed[HEADER_BYTES:]
    if target is Target.COUNT:
        return 1
    try:
        return parse_number(packed[HEADER_BYTES:])
    except Refused:
        return None  # a value that is not a number makes every compare false
