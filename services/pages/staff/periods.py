"""Dates and periods that staff choose in a URL."""

from __future__ import annotations

import calendar
from datetime import date, timedelta
from typing import Final, NamedTuple

from services.pages.presentation.wording import N_
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit

_VALID_YEARS: Final = range(1970, 9999)  # avoids overflow in date arithmetic


class Period(NamedTuple):
    """The days from `first` to `last`, inclusive."""

    first: date
    last: date

    @property
    def days(self) -> int:
        return (self.last - self.first).days + 1


def parse_date(text: str) -> date | None:
    """Parse an ISO date, or return None if it is invalid."""
    try:
        day = date.fromisoformat(text)
    except ValueError:
        return None
    return day if day.year in _VALID_YEARS else None


def date_parameter(visit: Visit, name: str) -> date | None:
    """Return a date from the URL, or None if it has none. Raises `Refusal`."""
    day = parse_date(visit.parameter(name))
    if day is None and visit.parameter(name):
        raise Refusal("invalid_parameter", 400)
    return day


def chosen_period(visit: Visit, default_first: date) -> Period:
    """Return the period between the parameters `from` and `to`, in either order. It ends today by default."""
    first = date_parameter(visit, "from") or default_first
    last = date_parameter(visit, "to") or visit.reader.now().date()
    return Period(min(first, last), max(first, last))


def common_periods(today: date) -> dict[str, Period]:
    """Return the periods that have a link, by their untranslated labels."""
    return {
        N_("Today"): Period(today, today),
        N_("Last 7 days"): Period(today - timedelta(days=6), today),
        N_("This month"): Period(today.replace(day=1), today),
        N_("Last month"): _month_of(today.replace(day=1) - timedelta(days=1)),
        N_("This year"): Period(date(today.year, 1, 1), today),
        N_("Last year"): Period(date(today.year - 1, 1, 1), date(today.year - 1, 12, 31)),
    }


def _month_of(day: date) -> Period:
    return Period(day.replace(day=1), day.replace(day=calendar.monthrange(day.year, day.month)[1]))
