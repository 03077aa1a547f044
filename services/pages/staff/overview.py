"""The first page of the back office, and the page of background steps."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import date, datetime, timedelta
from typing import Final
from urllib.parse import quote

from services.orders.bodies import OrderBody, StaffOrderBody
from services.orders.figures import FiguresBody
from services.pages.backend import Refusal
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visit import Visit
from services.pages.wording import N_, WORK_LISTS
from services.web import paging
from services.work.api import DueStepsBody, ParkedStepBody, WaitingStepBody

_OF_EACH_LIST: Final = 5  # a link leads to the others
_STEPS_SHOWN: Final = 25
_LATE: Final = timedelta(seconds=15)  # a step is also due while it runs, and a provider may need ten seconds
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


async def _late_steps(visit: Visit) -> DueStepsBody | None:
    """Return the steps that wait for a worker, if they have waited for too long. Raises `Refusal`."""
    due = await visit.orders.get("/v1/due-steps", DueStepsBody)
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
    urgent, lists, figures, parked, waiting, late = await asyncio.gather(
        attention(),
        asyncio.gather(*(orders(waits_for=name) for name in WORK_LISTS)),
        visit.orders.get("/v1/order-figures", FiguresBody, step_minutes=60, **period),
        visit.orders.get("/v1/parked-steps", paging.Page[ParkedStepBody]),
        visit.orders.page("/v1/waiting-steps", paging.Page[WaitingStepBody], _OF_EACH_LIST),
        _late_steps(visit),
    )
    revenue: Counter[str] = Counter()
    for step in figures.steps:
        revenue.update(step.revenue)
    return View(
        "staff/overview.html",
        urgent=urgent,
        lists={name: page for name, page in zip(WORK_LISTS, lists, strict=True) if page.data or page.has_more},
        parked=parked,
        waiting=waiting,
        late=late,
        day=day,
        figures=figures,
        revenue={currency: [step.revenue.get(currency, 0) for step in figures.steps] for currency in sorted(revenue)},
    )


async def show_steps(visit: Visit) -> View:
    page, after = visit.orders.page, visit.parameter
    parked, waiting = await asyncio.gather(
        page("/v1/parked-steps", paging.Page[ParkedStepBody], _STEPS_SHOWN, starting_after=after("parked_after")),
        page("/v1/waiting-steps", paging.Page[WaitingStepBody], _STEPS_SHOWN, starting_after=after("waiting_after")),
    )
    return View("staff/steps.html", parked=parked, waiting=waiting, late=await _late_steps(visit))


def _step(visit: Visit) -> str:
    """Return the form's step as a part of a path. The subject of a mail has slashes."""
    return f"{visit.name('kind')}/{quote(visit.text('subject').replace('.', ''), safe='')}"


async def retry_step(visit: Visit) -> None:
    await visit.command(f"/v1/parked-steps/{_step(visit)}/retry")
    visit.say(N_("A worker tries the step now."))


async def run_step(visit: Visit) -> None:
    await visit.command(f"/v1/waiting-steps/{_step(visit)}/run")
    visit.say(N_("A worker tries the step now."))


STEP_ACTIONS: Final = {"retry": retry_step, "run": run_step}
PAGES: Final = [Page("/staff", show_overview, Who.STAFF), Page("/staff/steps", show_steps, Who.STAFF, STEP_ACTIONS)]
