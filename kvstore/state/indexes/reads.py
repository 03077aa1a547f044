"""Scans as clients see them. A range of index entries stands for the records that they point to, in their order.

A condition on such a range therefore covers those records too, so a transaction validates it like any other range.
"""

from __future__ import annotations

from itertools import chain, islice

from kvstore.protocol.indexes import ROOT, ROOT_END, entries_of
from kvstore.protocol.model import RESULT_BYTES_MAX, prefix_end
from kvstore.state.budget import Pairs
from kvstore.state.mvcc import Overlay, Pending
from kvstore.state.storage.layout import HEADER_BYTES

_LOOKUP_COST_US = 8
# A batched read costs half as much per record. Each batch's sizes limit the next, so that little is read beyond a page.
_FIRST_BATCH_RECORDS = 2
_BATCH_RECORDS_MAX = 64


def scan_records(
    view: Overlay, start: bytes, end: bytes, reverse: bool = False, pending: Pending | None = None, revision: int = 0
) -> Pairs:
    """Scan like `Overlay.scan`, or at an earlier `revision`, but skip the records of indexes."""
    if start >= ROOT_END or b"" < end <= ROOT or not view.indexes.prefixes:
        return view.scan_at(start, end, revision, reverse) if revision else view.scan(start, end, reverse, pending)
    spans = [(low, high) for low, high in ((start, ROOT), (ROOT_END, end)) if low < high or not high]
    if reverse:
        spans.reverse()
    return chain.from_iterable(scan_records(view, *span, reverse, pending, revision) for span in spans)


def scan_entries(view: Overlay, start: bytes, end: bytes, reverse: bool, revision: int) -> Pairs:
    """Yield the entries in `[start, end)` that belong to the index of `start`, without reading their records."""
    end = min(end or ROOT_END, prefix_end(entries_of(start)))
    return view.scan_at(start, end, revision, reverse) if revision else view.scan(start, end, reverse)


def scan_index(
    view: Overlay, start: bytes, end: bytes, reverse: bool = False, revision: int = 0, limit: int | None = None
) -> Pairs:
    """Yield up to `limit` records whose entries are in `[start, end)`. The index of `start` must be ready."""
    prefix = view.indexes.ready[entries_of(start)].prefix
    pairs = islice(scan_entries(view, start, end, reverse, revision), limit)
    count = _FIRST_BATCH_RECORDS
    while keys := [prefix + entry[HEADER_BYTES:] for _, entry in islice(pairs, count)]:
        view.budget.work.spend(_LOOKUP_COST_US * len(keys))
        records = [view.get_at(key, revision) for key in keys] if revision else view.get_many(keys)
        found = [(key, packed) for key, packed in zip(keys, records, strict=True) if packed is not None]
        yield from found
        largest_bytes = max([len(packed) for _, packed in found], default=1)
        count = min(1 + RESULT_BYTES_MAX // largest_bytes, _BATCH_RECORDS_MAX)
