"""Sales statistics for each interval of a period.

Money counts when it moves, so past revenue never changes. An outcome that is reversed, as an expiry is by a late
payment, is removed from the interval in which it was counted. No count is therefore negative, and the days of a week
add up to the week. `reversals.py` finds the reversals that came after the period.

Nothing is precomputed, because that would slow down every order. Orders are read through the state index and movements
(`records/movements.py`) by time, newest first. All reads use one revision, so an order that changes concurrently is
counted exactly once.
"""

from __future__ import annotations

import asyncio
from bisect import bisect
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from datetime import date, datetime, time, timedelta
from itertools import islice
from typing import Annotated, Final, Literal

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
    order_id_of,
)
from services.orders.records.orders import STATE_INDEX, decode_order, order_key
from services.orders.staff.reversals import Outcome, Reversal, find_later_reversals
from services.shared.api.endpoints import Query
from services.shared.api.paging import parse_time_parameter
from services.shared.problems import parameter_problem
from services.shared.store.ids import TimestampInput, timestamp
from services.shared.store.records import read_ranges
from services.shared.time_zone import ZoneName, find_zone

INTERVALS_MAX: Final = 200  # enough for a week by the hour; a plot cannot show many more
# These bound the cost of a request. A typical order is under 1 KB, but the largest are 750 KB.
ORDERS_MAX: Final = 20_000
MOVEMENTS_MAX: Final = 2 * ORDERS_MAX
BYTES_MAX: Final = 32 * 1024 * 1024
# Multiplies those limits for days and months. Hourly figures stay cheap, because staff reload them during a busy sale.
_CALENDAR_FACTOR: Final = 5
# Building or decoding a result blocks other requests. These sizes keep that to a few milliseconds.
_PAGE_SIZE: Final = 500
_ORDERS_PER_READ: Final = 100
_INTERVAL_MINUTES_MAX: Final = 366 * 24 * 60  # a year
_TIMESTAMP_MAX_MS: Final = 253_402_300_799_999  # the end of 9999, the last four-digit year
_DAY_MS: Final = 86_400_000
_CALENDAR_RANGE_MS: Final = range(-_DAY_MS, _TIMESTAMP_MAX_MS - 62 * _DAY_MS)  # avoids overflow in dates


class StatisticsQuery(Query, frozen=True):
    """A period, and the length of its intervals."""

    placed_from: Annotated[TimestampInput, Meta(description="The start of the first interval. Encode + as %2B.")]
    placed_to: Annotated[
        TimestampInput, Meta(description="The end of the last interval, which may be shorter than the rest.")
    ]
    interval_minutes: Annotated[int, Meta(ge=1, le=_INTERVAL_MINUTES_MAX, description="The length of an interval.")] = (
        60
    )
    calendar_unit: (
        Annotated[
            Literal["day", "month"],
            Meta(description="Replaces `interval_minutes` with the calendar days or months of `time_zone`."),
        ]
        | None
    ) = None
    time_zone: ZoneName = "UTC"


class _Sums(Struct):
    placed: int = 0
    paid: int = 0
    lost: int = 0
    revenue: Counter[str] = field(default_factory=Counter)


class _Intervals:
    """Accumulates the figures of a period. Add each order's movements newest first."""

    def __init__(self, starts_ms: Sequence[int], end_ms: int, later_reversals: set[Reversal]) -> None:
        self._starts_ms = starts_ms
        self._end_ms = end_ms
        self._sums = [_Sums() for _ in starts_ms]
        self._reversals = later_reversals  # each is kept until its outcome is added

    def at(self, at_ms: int) -> _Sums:
        """Return the sums of the interval that contains a time, or a throwaway if none does."""
        index = bisect(self._starts_ms, at_ms) - 1
        return self._sums[index] if index >= 0 and at_ms < self._end_ms else _Sums()

    def add(self, order_id: int, movement: Movement) -> None:
        sums = self.at(movement.at_ms)
        sums.paid += self._stands(order_id, "paid", movement.paid)
        sums.lost += self._stands(order_id, "lost", movement.lost)
        if movement.amount:
            sums.revenue[movement.currency] += movement.amount

    def _stands(self, order_id: int, outcome: Outcome, change: int) -> bool:
        """Return whether `change` is an outcome that was not reversed later."""
        if change < 0:
            self._reversals.add((order_id, outcome))
        elif change > 0 and (order_id, outcome) in self._reversals:
            self._reversals.remove((order_id, outcome))
            return False
        return change > 0

    def bodies(self) -> list[IntervalStatistics]:
        return [
            IntervalStatistics(
                timestamp(start_ms), sums.placed, sums.paid, sums.lost, dict(sorted(sums.revenue.items()))
            )
            for start_ms, sums in zip(self._starts_ms, self._sums, strict=True)
        ]


async def read_statistics(store: kvstore.Client, query: StatisticsQuery) -> StatisticsBody:
    """Return the statistics of a period. Raises `Problem` `invalid_parameter`."""
    from_ms, to_ms = _bounds_ms(query)
    starts_ms = _interval_starts_ms(query, from_ms, to_ms)
    revision = (await store.range(STATE_INDEX)).revision

    factor = _CALENDAR_FACTOR if query.calendar_unit else 1
    movements, is_complete = await _read_movements(store, from_ms, to_ms, factor * MOVEMENTS_MAX, revision)
    intervals = _Intervals(starts_ms, to_ms, await find_later_reversals(store, movements, to_ms, revision))
    for count, (order_id, movement) in enumerate(movements, 1):
        intervals.add(order_id, movement)
        if count % _PAGE_SIZE == 0:
            await asyncio.sleep(0)

    count = size_bytes = 0
    async with aclosing(_order_records(store, from_ms - PROMPT_PAYMENT_WINDOW_MS, to_ms, revision)) as records:
        async for record in records:
            count, size_bytes = count + 1, size_bytes + len(record.value)
            if count > factor * ORDERS_MAX or size_bytes > factor * BYTES_MAX:
                is_complete = False
                break
            for order in await decode_intact(store, [record], decode_order):
                intervals.at(order.created_ms).placed += 1
                if first := first_movement(order):
                    intervals.add(order.id, first)
    return StatisticsBody(intervals.bodies(), is_complete)


async def _read_movements(
    store: kvstore.Client, from_ms: int, to_ms: int, limit: int, revision: int
) -> tuple[list[tuple[int, Movement]], bool]:
    """Return up to `limit` movements with their order ids, newest first, and whether that is all of them."""
    start, end = movements_from(from_ms), movements_from(to_ms)
    movements: list[tuple[int, Movement]] = []
    remaining = limit
    while start < end:
        page = await store.range(start, end, limit=min(remaining, _PAGE_SIZE), revision=revision, reverse=True)
        for record in page.records:
            for movement in await decode_intact(store, [record], decode_movement):
                movements.append((order_id_of(record.key), movement))
        remaining -= len(page.records)
        if not (page.more and remaining):
            return movements, not page.more
        end = page.records[-1].key
    return movements, True


def _bounds_ms(query: StatisticsQuery) -> tuple[int, int]:
    from_ms = parse_time_parameter("placed_from", query.placed_from)
    to_ms = parse_time_parameter("placed_to", query.placed_to)
    assert from_ms is not None
    assert to_ms is not None
    if from_ms > to_ms:
        raise parameter_problem("placed_to", "not_combinable", "placed_to is before placed_from")
    return from_ms, min(to_ms, _TIMESTAMP_MAX_MS)


def _interval_starts_ms(query: StatisticsQuery, from_ms: int, to_ms: int) -> list[int]:
    starts: Iterable[int] = range(from_ms, to_ms, query.interval_minutes * 60_000)
    if query.calendar_unit is not None:
        starts = _calendar_starts_ms(query, from_ms, to_ms)
    starts_ms = list(islice(starts, INTERVALS_MAX + 1))
    if len(starts_ms) > INTERVALS_MAX:
        message = f"A period may have at most {INTERVALS_MAX} intervals: choose longer intervals, or a shorter period"
        raise parameter_problem(
            "calendar_unit" if query.calendar_unit else "interval_minutes", "not_combinable", message
        )
    return starts_ms


def _calendar_starts_ms(query: StatisticsQuery, from_ms: int, to_ms: int) -> Iterator[int]:
    """Yield `from_ms`, and then the start of each day or month before `to_ms`."""
    if (zone := find_zone(query.time_zone)) is None:
        raise parameter_problem("time_zone", "not_found", "This time zone is unknown. Use one such as Europe/Berlin")
    if from_ms not in _CALENDAR_RANGE_MS or to_ms not in _CALENDAR_RANGE_MS:
        raise parameter_problem("calendar_unit", "not_combinable", "Choose a period between the years 1970 and 9998")
    start_ms = from_ms
    day = datetime.fromtimestamp(from_ms // 1000, zone).date()
    while start_ms < to_ms:
        yield start_ms
        if query.calendar_unit == "day":
            day += timedelta(days=1)
        else:
            day = date(day.year + day.month // 12, day.month % 12 + 1, 1)
        start_ms = int(datetime.combine(day, time.min, zone).timestamp()) * 1000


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
