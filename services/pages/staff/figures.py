"""The sales figures on the back office dashboard."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from services.contracts.orders import StatisticsBody
from services.pages.staff.periods import Period, chosen_period, date_parameter
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit

_DAILY_BARS_MAX: Final = 92  # a quarter
_DAYS_MAX: Final = 16 * 366  # the API returns at most 200 months


class Figures(NamedTuple):
    """A period's statistics, by `unit`. They are None if the period is too long to count."""

    period: Period
    unit: Literal["hour", "day", "month"]
    statistics: StatisticsBody | None

    def revenue(self) -> dict[str, list[int]]:
        """Return each interval's revenue, by currency."""
        intervals = self.statistics.intervals if self.statistics else []
        currencies = sorted({currency for interval in intervals for currency in interval.revenue})
        return {currency: [interval.revenue.get(currency, 0) for interval in intervals] for currency in currencies}


async def read_figures(visit: Visit) -> Figures:
    """Read the figures for the period in the URL, which defaults to today. Raises `Refusal`."""
    reader = visit.reader
    day = date_parameter(visit, "day")
    period = Period(day, day) if day else chosen_period(visit, reader.now().date())
    bounds = {"placed_from": reader.midnight(period.first), "placed_to": reader.midnight(period.last, 1)}
    hourly = None
    if period.days == 1:
        hourly = await visit.orders.get("/v1/order-statistics", StatisticsBody, **bounds)
        if not hourly.intervals:  # the time zone skipped this day
            raise Refusal("invalid_parameter", 400)
        # Hourly figures have a lower limit, which keeps the dashboard cheap during a sale unless a day is chosen.
        if hourly.is_complete or not (day or visit.parameter("from")):
            return Figures(period, "hour", hourly)
    unit: Literal["day", "month"] = "day" if period.days <= _DAILY_BARS_MAX else "month"
    if period.days > _DAYS_MAX:
        return Figures(period, unit, None)
    parameters = {**bounds, "calendar_unit": unit, "time_zone": str(visit.site.zone)}
    reply = await visit.orders.send("GET", "/v1/order-statistics", parameters=parameters, is_large=True)
    statistics = reply.decoded(StatisticsBody)
    return Figures(period, unit, statistics) if statistics.is_complete else Figures(period, "hour", hourly)
