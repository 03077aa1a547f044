"""The combined audit log of both services, for admins only.

Cursors are time-based and mean the same in both services, so a single cursor paginates both logs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

from services.pages.presentation.wording import SERVICES
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who
from services.pages.staff.overview import day_of
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.api.audit_api import AuditEntryBody

_ENTRIES_SHOWN: Final = 25


class Row(NamedTuple):
    service: str
    entry: AuditEntryBody


def merged(pages: Mapping[str, paging.Page[AuditEntryBody]], limit: int) -> paging.Page[Row]:
    """Merge the services' pages into one with at most `limit` entries, newest first.

    If a service has more entries, the result stops at the end of its page. Otherwise the next page would skip some.
    """
    rows = [Row(service, entry) for service, page in pages.items() for entry in page.data]
    rows.sort(key=lambda row: paging.key_after_cursor(row.entry.cursor))
    ends = [page.next_cursor for page in pages.values() if page.next_cursor is not None]
    if len(rows) > limit:
        ends.append(rows[limit - 1].entry.cursor)
    if not ends:
        return paging.Page(rows, False, None)
    end = min(ends, key=paging.key_after_cursor)
    shown = [row for row in rows if paging.key_after_cursor(row.entry.cursor) <= paging.key_after_cursor(end)]
    return paging.Page(shown, True, end)


async def show_audit(visit: Visit) -> View:
    last_day = day_of(visit, "to")
    filters = {
        **{name: visit.parameter(name) for name in ("about", "user", "action", "starting_after")},
        "until": visit.reader.midnight(last_day, 1) if last_day else None,
    }
    asked = [service for service in visit.services if visit.parameter("of") in ("", service.name)]
    calls = [service.page("/v1/audit", paging.Page[AuditEntryBody], _ENTRIES_SHOWN, **filters) for service in asked]
    try:
        found = await asyncio.gather(*map(visit.optional, asked, calls))
    except Refusal as refusal:
        if refusal.code != "invalid_parameter":
            raise
        visit.refusal, found = refusal, []
    pages = {str(service.name): page for service, page in zip(asked, found, strict=False) if page is not None}
    services = [(name, visit.reader.text(label)) for name, label in SERVICES.items()]
    return View("staff/audit.html", page=merged(pages, _ENTRIES_SHOWN), services=services)


PAGES: Final = [Page("/staff/audit", show_audit, Who.STAFF)]
