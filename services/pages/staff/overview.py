"""The first page of the back office, and the page of background jobs."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import date, datetime, timedelta
from typing import Final
from urllib.parse import quote

from services.contracts.orders import OrderBody, StaffOrderBody, StatisticsBody
from services.pages.backend import Refusal
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visit import Visit
from services.pages.wording import N_, WORK_LISTS
from services.shared.web import paging
from services.shared.work.api import DueJobsBody, ParkedJobBody, WaitingJobBody

_OF_EACH_LIST: Final = 5  # a link leads to the others
_JOBS_SHOWN: Final = 25
_LATE: Final = timedelta(seconds=15)  # a job is also due while it runs, and a provider may need ten seconds
_YEARS: Final = range(2000, 3000)  # near the ends of the calendar, the day before or after does not exist


def day_of(visit: Visit, name: str) -> date | None:
    """Return the day in a parameter of the address, or None if it is empty. Raises `Refusal`."""
    try:
        day = date.fromisoformat(visit.parameter(name)) if visit.parameter(name) else None
    except ValueError:
        raise Refusal("invalid_parameter", 400) from None
    if day is not None and day.year not in _YEARS:
        raise Refusal("invalid_parameter", 400)
    return day


async def _late_jobs(visit: Visit) -> DueJobsBody | None:
    """Return the jobs that wait for a worker, if they have waited for too long. Raises `Refusal`."""
    due = await visit.orders.get("/v1/due-jobs", DueJobsBody)
    is_late = due.due_since is not None and visit.reader.now() - datetime.fromisoformat(due.due_since) > _LATE
    return due if is_late else None


async def show_overview(visit: Visit) -> View:
    async def orders(**filters: str) -> paging.Page[OrderBody]:
        return await visit.orders.page("/v1/orders", paging.Page[OrderBody], _OF_EACH_LIST, **filters)

    async def attention() -> paging.Page[StaffOrderBody]:
        page = await orders(needs_attention="true")
        details = (visit.orders.get(f"/v1/orders/{order.id}/details", StaffOrderBody) for order in page.data)
        return page.showing(await asyncio.gather(*details))

    reader = visit.reader
    day = day_of(visit, "day") or reader.now().date()
    period = {"placed_from": reader.midnight(day), "placed_to": reader.midnight(day, 1)}
    urgent, lists, statistics, parked, waiting, late = await asyncio.gather(
        attention(),
        asyncio.gather(*(orders(waits_for=name) for name in WORK_LISTS)),
        visit.orders.get("/v1/order-statistics", StatisticsBody, interval_minutes=60, **period),
        visit.orders.get("/v1/parked-jobs", paging.Page[ParkedJobBody]),
        visit.orders.page("/v1/waiting-jobs", paging.Page[WaitingJobBody], _OF_EACH_LIST),
        _late_jobs(visit),
    )
    revenue: Counter[str] = Counter()
    for interval in statistics.intervals:
        revenue.update(interval.revenue)
    return View(
        "staff/overview.html",
        urgent=urgent,
        lists={name: page for name, page in zip(WORK_LISTS, lists, strict=True) if page.data or page.has_more},
        parked=parked,
        waiting=waiting,
        late=late,
        day=day,
        statistics=statistics,
        revenue={
            currency: [interval.revenue.get(currency, 0) for interval in statistics.intervals]
            for currency in sorted(revenue)
        },
    )


async def show_jobs(visit: Visit) -> View:
    page, after = visit.orders.page, visit.parameter
    parked, waiting = await asyncio.gather(
        page("/v1/parked-jobs", paging.Page[ParkedJobBody], _JOBS_SHOWN, starting_after=after("parked_after")),
        page("/v1/waiting-jobs", paging.Page[WaitingJobBody], _JOBS_SHOWN, starting_after=after("waiting_after")),
    )
    return View("staff/jobs.html", parked=parked, waiting=waiting, late=await _late_jobs(visit))


def _job(visit: Visit) -> str:
    """Return the form's job as a part of a path. The subject of a mail has slashes."""
    return f"{visit.name('kind')}/{quote(visit.text('subject').replace('.', ''), safe='')}"


async def retry_job(visit: Visit) -> None:
    await visit.command(f"/v1/parked-jobs/{_job(visit)}/retry")
    visit.say(N_("A worker tries the job now."))


async def run_job(visit: Visit) -> None:
    await visit.command(f"/v1/waiting-jobs/{_job(visit)}/run")
    visit.say(N_("A worker tries the job now."))


JOB_ACTIONS: Final = {"retry": retry_job, "run": run_job}
PAGES: Final = [Page("/staff", show_overview, Who.STAFF), Page("/staff/jobs", show_jobs, Who.STAFF, JOB_ACTIONS)]
