"""Reads the state, attention and open-return indexes, whose keys end in an inverted order id.

Entries sort newest first. A *position* is a key without its index prefix.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable
from typing import Final

import kvstore
from services.contracts.states import OrderState
from services.orders.records.orders import STATE_INDEX, encode_descending
from services.shared.store.ids import ID_MAX, first_id
from services.shared.store.records import read_ranges

# Upper bound on the gap between the timestamp in an order's id and its `created_ms`. They are separate clock readings,
# so a process stall or a clock step can come between them.
_ID_SKEW_MAX_MS: Final = 5_000


def state_index_prefixes(states: Iterable[OrderState]) -> list[bytes]:
    return [b"%b%b/" % (STATE_INDEX, state.encode()) for state in states]


def position_range(start_ms: int | None, end_ms: int | None) -> tuple[bytes, bytes]:
    """Return the start and end positions for orders created in a period. An empty position is unbounded.

    The range is padded by a few seconds, so callers must check each order's `created_ms`.
    """
    start = end = b""
    if end_ms is not None:
        start = encode_descending(min(max(first_id(end_ms + _ID_SKEW_MAX_MS), 0), ID_MAX))
    if start_ms is not None:
        end = encode_descending(min(max(first_id(start_ms - _ID_SKEW_MAX_MS), 0), ID_MAX)) + b"\0"
    return start, end


async def read_positions(
    store: kvstore.Client, prefixes: list[bytes], start: bytes, end: bytes, limit: int, revision: int = 0
) -> list[bytes]:
    """Merge several indexes and return the first `limit` positions from `start` to `end`."""
    if end and start >= end:
        return []
    ranges = [
        kvstore.Range(
            prefix + start, prefix + end if end else kvstore.prefix_end(prefix), limit, revision, keys_only=True
        )
        for prefix in prefixes
    ]
    results = await read_ranges(store, ranges)
    positions = (
        [record.key[len(prefix) :] for record in records] for prefix, records in zip(prefixes, results, strict=True)
    )
    return list(itertools.islice(heapq.merge(*positions), limit))


def order_id_at(position: bytes) -> int:
    return ID_MAX - int(position)
