"""The combined audit log of both services, for admins only.

Cursors are time-based and mean the same in both services, so a single cursor paginates both logs.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from services.contracts.orders import is_guest
from services.pages.presentation.staff_names import load_names
from services.pages.presentation.wording import SERVICES
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.staff.periods import date_parameter
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.api.audit_api import AuditEntryBody
from services.shared.store.ids import order_number, parse_id, parse_order_number

_ENTRIES_PER_PAGE: Final = 25
_ORDER_NUMBER: Final = re.compile(r"\b\w{4}\W\w{4}\W\w{4}\b", re.ASCII)


class Row(NamedTuple):
    service: str
    entry: AuditEntryBody


def merge_pages(pages: Mapping[str, paging.Page[AuditEntryBody]], limit: int) -> paging.Page[Row]:
    """Merge the services' pages into one with at most `limit` entries, newest first.

    If a service has more entries, the result stops at the end of its page. Otherwise the next page would skip some.
    """
    rows = [Row(service, entry) for service, page in pages.items() for entry in page.data]
    rows.sort(key=lambda row: paging.key_after_cursor(row.entry.cursor))
    end_cursors = [page.next_cursor for page in pages.values() if page.next_cursor is not None]
    if len(rows) > limit:
        end_cursors.append(rows[limit - 1].entry.cursor)
    if not end_cursors:
        return paging.Page(rows, False, None)
    end = min(end_cursors, key=paging.key_after_cursor)
    page_rows = [row for row in rows if paging.key_after_cursor(row.entry.cursor) <= paging.key_after_cursor(end)]
    return paging.Page(page_rows, True, end)


def _parse_target(text: str) -> str:
    """Return the resource for an order number, even within a phrase such as "Order #…", and otherwise `text`."""
    phrase = text.removeprefix("orders/")
    for number in () if "/" in phrase else (phrase, *_ORDER_NUMBER.findall(phrase)):
        if order_id := parse_order_number(number):
            return f"orders/{order_id}"
    return text


async def show_audit(visit: Visit) -> View:
    last_day = date_parameter(visit, "to")
    filters = {
        **{name: visit.parameter(name) for name in ("user", "action", "starting_after")},
        "about": _parse_target(visit.parameter("about")),
        "until": visit.reader.midnight(last_day, 1) if last_day else None,
    }
    selected = [service for service in visit.services if visit.parameter("of") in ("", service.name)]
    calls = [
        service.page("/v1/audit", paging.Page[AuditEntryBody], _ENTRIES_PER_PAGE, **filters) for service in selected
    ]
    try:
        results = await asyncio.gather(*map(visit.optional, selected, calls))
    except Refusal as refusal:
        if refusal.code != "invalid_parameter":
            raise
        visit.refusal = refusal
        results = []
    pages = {str(service.name): page for service, page in zip(selected, results, strict=False) if page is not None}
    services = [(name, visit.reader.text(label)) for name, label in SERVICES.items()]
    page = merge_pages(pages, _ENTRIES_PER_PAGE)
    await load_names(visit, (user_id for _, entry in page.data for user_id in (entry.actor, entry.subject)))
    orders = {
        entry.target: order_number(order_id)
        for _, entry in page.data
        if entry.target.startswith("orders/") and (order_id := parse_id(entry.target.removeprefix("orders/")))
    }
    return View("staff/audit.html", page=page, services=services, order_numbers=orders, is_guest=is_guest)


PAGES: Final = [Page("/staff/audit", show_audit, Access.STAFF)]
