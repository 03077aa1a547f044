"""Statistics for staff: what happened in each interval of a period. An interval that is over does not change.

Nothing is counted in advance, because that would make each order slower. The orders of the period are read from the
index by state, and its movements by their times (`records/movements.py`): the newest first, and all at one revision. So
an order that changes meanwhile counts exactly once.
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
    PROMPT_PAYMENT_MS,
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
# These limit the cost of one request. A usual order has less than 1 KB, but the largest have 270 KB.
ORDERS_MAX: Final = 20_000
MOVEMENTS_MAX: Final = 2 * ORDERS_MAX
BYTES_MAX: Final = 32 * 1024 * 1024
# Other requests wait while a result of the store is made or decoded. With these sizes, that takes some milliseconds.
_PLACES_AT_ONCE: Final = 500
_ORDERS_AT_ONCE: Final = 100
_INTERVAL_MINUTES_MAX: Final = 366 * 24 * 60  # a year
_LAST_MS: Final = 253_402_300_799_999  # the end of the year 9999: a timestamp has four digits for its year


class StatisticsQuery(Query, frozen=True):
    """A period, and the length of its intervals."""

    placed_from: Annotated[
        TimestampInput, Meta(description="The first interval begins here. Send the + of an offset as %2B.")
    ]
    placed_to: Annotated[
        TimestampInput, Meta(description="The last interval ends here, so it may be shorter than the others.")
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
    starts = _starts_ms(query)
    sums = [_Sums() for _ in starts]

    def sums_at(at_ms: int) -> _Sums:
        return sums[(at_ms - starts.start) // starts.step] if starts.start <= at_ms < starts.stop else _Sums()

    count = size_bytes = 0
    is_complete = True
    revision = (await store.range(STATE_INDEX)).revision
    async with aclosing(_records_of(store, starts.start - PROMPT_PAYMENT_MS, starts.stop, revision)) as records:
        async for record in records:
            count, size_bytes = count + 1, size_bytes + len(record.value)
            if count > ORDERS_MAX or size_bytes > BYTES_MAX:
                is_complete = False
                break
            for order in await decode_intact(store, [record], decode_order):
                sums_at(order.created_ms).placed += 1
                if movement := first_movement(order):
                    sums_at(movement.at_ms).add(movement)
    begin, end, left = movements_from(starts.start), movements_from(starts.stop), MOVEMENTS_MAX
    while begin < end:
        page = await store.range(begin, end, limit=min(left, _PLACES_AT_ONCE), revision=revision, reverse=True)
        for movement in await decode_intact(store, page.records, decode_movement):
            sums_at(movement.at_ms).add(movement)
        left -= len(page.records)
        if not (page.more and left):
            is_complete = is_complete and not page.more
            break
        end = page.records[-1].key
    intervals = [
        IntervalStatistics(timestamp(start_ms), one.placed, one.paid, one.lost, dict(sorted(one.revenue.items())))
        for start_ms, one in zip(starts, sums, strict=True)
    ]
    return StatisticsBody(intervals, is_complete)


def _starts_ms(query: StatisticsQuery) -> range:
    """Return the moments at which the intervals begin. Raises `Problem` `invalid_parameter`."""
    oldest_ms, too_new_ms = (
        parse_time_parameter("placed_from", query.placed_from),
        parse_time_parameter("placed_to", query.placed_to),
    )
    assert oldest_ms is not None
    assert too_new_ms is not None
    if oldest_ms > too_new_ms:
        raise parameter_problem("placed_to", "not_combinable", "placed_to is before placed_from")
    starts = range(oldest_ms, min(too_new_ms, _LAST_MS), query.interval_minutes * 60_000)
    if len(starts) > INTERVALS_MAX:
        message = f"A period may have at most {INTERVALS_MAX} intervals: choose longer intervals, or a shorter period"
        raise parameter_problem("interval_minutes", "not_combinable", message)
    return starts


async def _records_of(
    store: kvstore.Client, oldest_ms: int, too_new_ms: int, revision: int
) -> AsyncGenerator[kvstore.Record, None]:
    """Yield the records of the orders of a period and of some seconds around it, the newest first."""
    indexes, (begin, end) = state_index_prefixes(OrderState), position_range(oldest_ms, too_new_ms)
    while places := await read_positions(store, indexes, begin, end, _PLACES_AT_ONCE, revision):
        reads = [kvstore.Range(order_key(order_id_at(place)), revision=revision) for place in places]
        for at in range(0, len(reads), _ORDERS_AT_ONCE):
            for found in await read_ranges(store, reads[at : at + _ORDERS_AT_ONCE]):
                for record in found:
                    yield record
        begin = places[-1] + b"\0"
