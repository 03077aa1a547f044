"""Reads the indexes whose keys end with an inverted order id: by state, of attention, and of open returns.

The newest order comes first in them. A *place* is a key without the prefix of its index.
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

# An id has a time, but a period is about `created_ms`. The two are taken one after the other, so they differ by a pause
# of the process, or by a step of its clock. This is more than both together.
_ID_AND_TIME_APART_MS: Final = 5_000


def indexes_of(states: Iterable[OrderState]) -> list[bytes]:
    """Return the prefixes of the index by state for these states."""
    return [b"%b%b/" % (STATE_INDEX, state.encode()) for state in states]


def span_of(oldest_ms: int | None, too_new_ms: int | None) -> tuple[bytes, bytes]:
    """Return the places at which the orders of a period begin and end. An empty end is the end of the index. The span
    is some seconds too long, so check the `created_ms` of each order."""
    begin = end = b""
    if too_new_ms is not None:
        begin = inverted(min(max(first_id(too_new_ms + _ID_AND_TIME_APART_MS), 0), ID_MAX))
    if oldest_ms is not None:
        end = inverted(min(max(first_id(oldest_ms - _ID_AND_TIME_APART_MS), 0), ID_MAX)) + b"\0"
    return begin, end


async def read_places(
    store: kvstore.Client, prefixes: list[bytes], begin: bytes, end: bytes, limit: int, revision: int = 0
) -> list[bytes]:
    """Return the first `limit` places from `begin` to `end` in several indexes, merged."""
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
    """Return the id of the order at a place."""
    return ID_MAX - int(place)
