"""Sales statistics for each interval of a period. The figures for a past interval never change.

Nothing is precomputed, because that would slow down every order. Orders are read through the state index and movements
(`records/movements.py`) by time, newest first. All reads use one revision, so an order that changes concurrently is
counted exactly once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Final

from msgspec import Meta, Struct, field

import kvstore
from services.contracts.orders import IntervalStatistics, StatisticsBody
from services.contracts.states import OrderState
from services.orders.records.damage import decode_intact
from services.orders.records.id_indexes import order_id_at, position_range, read_positions, state_index_prefixes
from services.orders.records.movements import (
    PROMPT_PAYMENT_WINDOW_MS,
    Movement,
    decode_movement,
    first_movement,
    movements_from,
)
from services.orders.records.orders import STATE_INDEX, decode_order, order_key
from services.shared.api.endpoints import Query
from services.shared.api.paging import parse_time_parameter
from services.shared.problems import parameter_problem
from services.shared.store.ids import TimestampInput, timestamp
from services.shared.store.records import read_ranges

INTERVALS_MAX: Final = 200  # enough for a week by the hour; a plot cannot show many more
# These bound the cost of a request. A typical order is under 1 KB, but the largest are 270 KB.
ORDERS_MAX: Final = 20_000
MOVEMENTS_MAX: Final = 2 * ORDERS_MAX
BYTES_MAX: Final = 32 * 1024 * 1024
# Building or decoding a result blocks other requests. These sizes keep that to a few milliseconds.
_PAGE_SIZE: Final = 500
_ORDERS_PER_READ: Final = 100
_INTERVAL_MINUTES_MAX: Final = 366 * 24 * 60  # a year
_TIMESTAMP_MAX_MS: Final = 253_402_300_799_999  # the end of 9999, the last four-digit year


class StatisticsQuery(Query, frozen=True):
    """A period, and the length of its intervals."""

    placed_from: Annotated[TimestampInput, Meta(description="The start of the first interval. Encode + as %2B.")]
    placed_to: Annotated[
        TimestampInput, Meta(description="The end of the last interval, which may be shorter than the rest.")
    ]
    interval_minutes: Annotated[int, Meta(ge=1, le=_INTERVAL_MINUTES_MAX, description="The length of an interval.")] = (
        60
    )


class _Sums(Struct):
    placed: int = 0
    paid: int = 0
    lost: int = 0
    revenue: Counter[str] = field(default_factory=Counter)

    def add(self, movement: Movement) -> None:
        self.paid += movement.paid
        self.lost += movement.lost
        if movement.amount:
            self.revenue[movement.currency] += movement.amount


async def read_statistics(store: kvstore.Client, query: StatisticsQuery) -> StatisticsBody:
    """Return the statistics of a period. Raises `Problem` `invalid_parameter`."""
    starts = _interval_starts_ms(query)
    sums = [_Sums() for _ in starts]

    def sums_at(at_ms: int) -> _Sums:
        return sums[(at_ms - starts.start) // starts.step] if starts.start <= at_ms < starts.stop else _Sums()

    count = size_bytes = 0
    is_complete = True
    revision = (await store.range(STATE_INDEX)).revision
    async with aclosing(
        _order_records(store, starts.start - PROMPT_PAYMENT_WINDOW_MS, starts.stop, revision)
    ) as records:
        async for record in records:
            count, size_bytes = count + 1, size_bytes + len(record.value)
            if count > ORDERS_MAX or size_bytes > BYTES_MAX:
                is_complete = False
                break
            for order in await decode_intact(store, [record], decode_order):
                sums_at(order.created_ms).placed += 1
                if movement := first_movement(order):
                    sums_at(movement.at_ms).add(movement)
    start = movements_from(starts.start)
    end = movements_from(starts.stop)
    remaining = MOVEMENTS_MAX
    while start < end:
        page = await store.range(start, end, limit=min(remaining, _PAGE_SIZE), revision=revision, reverse=True)
        for movement in await decode_intact(store, page.records, decode_movement):
            sums_at(movement.at_ms).add(movement)
        remaining -= len(page.records)
        if not (page.more and remaining):
            is_complete = is_complete and not page.more
            break
        end = page.records[-1].key
    intervals = [
        IntervalStatistics(
            timestamp(start_ms), total.placed, total.paid, total.lost, dict(sorted(total.revenue.items()))
        )
        for start_ms, total in zip(starts, sums, strict=True)
    ]
    return StatisticsBody(intervals, is_complete)


def _interval_starts_ms(query: StatisticsQuery) -> range:
    from_ms = parse_time_parameter("placed_from", query.placed_from)
    to_ms = parse_time_parameter("placed_to", query.placed_to)
    assert from_ms is not None
    assert to_ms is not None
    if from_ms > to_ms:
        raise parameter_problem("placed_to", "not_combinable", "placed_to is before placed_from")
    starts = range(from_ms, min(to_ms, _TIMESTAMP_MAX_MS), query.interval_minutes * 60_000)
    if len(starts) > INTERVALS_MAX:
        message = f"A period may have at most {INTERVALS_MAX} intervals: choose longer intervals, or a shorter period"
        raise parameter_problem("interval_minutes", "not_combinable", message)
    return starts


async def _order_records(
    store: kvstore.Client, from_ms: int, to_ms: int, revision: int
) -> AsyncGenerator[kvstore.Record, None]:
    """Yield the order records for a period, plus a margin of a few seconds, newest first."""
    indexes, (start, end) = state_index_prefixes(OrderState), position_range(from_ms, to_ms)
    while positions := await read_positions(store, indexes, start, end, _PAGE_SIZE, revision):
        reads = [kvstore.Range(order_key(order_id_at(position)), revision=revision) for position in positions]
        for offset in range(0, len(reads), _ORDERS_PER_READ):
            for records in await read_ranges(store, reads[offset : offset + _ORDERS_PER_READ]):
                for record in records:
                    yield record
        start = positions[-1] + b"\0"
