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
from services.orders.records.orders import STATE_INDEX, inverted
from services.shared.store.ids import ID_MAX, first_id
from services.shared.store.records import read_ranges

# Upper bound on the gap between the timestamp in an order's id and its `created_ms`. They are separate clock readings,
# so a process stall or a clock step can come between them.
_ID_AND_TIME_APART_MS: Final = 5_000


def indexes_of(states: Iterable[OrderState]) -> list[bytes]:
    return [b"%b%b/" % (STATE_INDEX, state.encode()) for state in states]


def span_of(oldest_ms: int | None, too_new_ms: int | None) -> tuple[bytes, bytes]:
    """Return the start and end positions for orders created in a period. An empty position is unbounded.

    The range is padded by a few seconds, so callers must check each order's `created_ms`.
    """
    begin = end = b""
    if too_new_ms is not None:
        begin = inverted(min(max(first_id(too_new_ms + _ID_AND_TIME_APART_MS), 0), ID_MAX))
    if oldest_ms is not None:
        end = inverted(min(max(first_id(oldest_ms - _ID_AND_TIME_APART_MS), 0), ID_MAX)) + b"\0"
    return begin, end


async def read_places(
    store: kvstore.Client, prefixes: list[bytes], begin: bytes, end: bytes, limit: int, revision: int = 0
) -> list[bytes]:
    """Merge several indexes and return the first `limit` positions from `start` to `end`."""
    if end and begin >= end:
        return []
    ranges = [
        kvstore.Range(one + begin, one + end if end else kvstore.prefix_end(one), limit, revision, keys_only=True)
        for one in prefixes
    ]
    found = await read_ranges(store, ranges)
    tails = ([record.key[len(prefix) :] for record in records] for prefix, records in zip(prefixes, found, strict=True))
    return list(itertools.islice(heapq.merge(*tails), limit))


def id_at(place: bytes) -> int:
    return ID_MAX - int(place)
