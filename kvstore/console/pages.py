"""Page handlers, each of which queries the cluster and returns a template context.

If a handler raises `KvError`, its template is rendered with the error instead. For `access_denied`, the template also
receives the prefixes that the visitor may read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

from aiohttp import web

from kvstore.client.checks.arguments import Level
from kvstore.client.client import Client
from kvstore.console.monitor import ClusterView, NodeView
from kvstore.console.sessions import Session
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.keys import KEY_BYTES_MAX, parse_key
from kvstore.protocol.model import IndexStatus, NodeReport, Record, key_after, prefix_end

PAGE_RECORDS: Final = 50  # two screens
ROWS_MAX: Final = 200  # events or slow requests, across all nodes
# Record limits for the sizes page. The first is quick to count, and the visitor can step up to the others.
COUNT_LIMITS: Final = (100_000, 1_000_000, 10_000_000)
_REPORT_TIMEOUT_S: Final = 1.5  # slower nodes are left off the page

Context = dict[str, Any]


class Visit(NamedTuple):
    session: Session
    cluster: ClusterView
    query: Mapping[str, str]

    @property
    def client(self) -> Client:
        return self.session.client

    @property
    def level(self) -> Level:
        """The read consistency level. Falls back to possibly stale local reads when there is no leader."""
        return "linearizable" if self.cluster.leader else "local"

    def key(self, parameter: str) -> bytes:
        """Parse a query parameter as a key, defaulting to `b""`. Raises `Refused` if it is invalid."""
        try:
            key = parse_key(self.query.get(parameter, ""))
        except ValueError as error:
            raise Refused(str(error)) from None
        if len(key) > KEY_BYTES_MAX:
            raise Refused(f"a key can be at most {KEY_BYTES_MAX} bytes long", code="key_too_large")
        return key


class Page(NamedTuple):
    template: str
    load: Callable[[Visit], Awaitable[Context | web.Response]]

    async def respond(self, visit: Visit) -> tuple[Context | web.Response, KvError | None]:
        """Load the page, and return `(result, error)`. Raises `Refused` if a node rejects the access key."""
        try:
            return await self.load(visit), None
        except KvError as error:
            if error.code == "unauthenticated":
                raise
            return {"readable": await _readable_prefixes(visit)} if error.code == "access_denied" else {}, error


async def _fetch_reports(visit: Visit) -> dict[str, NodeReport]:
    """Return each node's report by name, omitting nodes that do not respond."""

    async def fetch(node: NodeView) -> NodeReport | None:
        try:
            return await visit.client.report(node.member.client_address, timeout=_REPORT_TIMEOUT_S)
        except KvError as error:
            if error.code == "unauthenticated":
                raise
            return None

    # A node with a failed disk counts as down, but its report explains why.
    reports = await asyncio.gather(*(fetch(node) for node in visit.cluster.nodes if node.responds))
    return {report.name: report for report in reports if report is not None}


async def _readable_prefixes(visit: Visit) -> list[bytes]:
    """Return the prefixes that the visitor may read, according to the nodes that respond. Raises `Refused`."""
    return sorted({prefix for report in (await _fetch_reports(visit)).values() for prefix in report.readable})


async def _nodes_page(visit: Visit) -> Context:
    return {"reports": await _fetch_reports(visit)}


async def _events_page(visit: Visit) -> Context:
    reports = await _fetch_reports(visit)
    rows = [(name, event) for name, report in reports.items() for event in reversed(report.events)]
    return {"reports": reports, "rows": sorted(rows, key=lambda row: -row[1].at_ms)[:ROWS_MAX]}


async def _slow_requests_page(visit: Visit) -> Context:
    reports = await _fetch_reports(visit)
    rows = [(name, request) for name, report in reports.items() for request in report.slowest]
    return {"reports": reports, "rows": sorted(rows, key=lambda row: -row[1].seconds)[:ROWS_MAX]}


async def _keys_page(visit: Visit) -> Context:
    prefix = visit.key("prefix")
    after = visit.key("after")
    is_reverse = "reverse" in visit.query
    start = prefix
    end = prefix_end(prefix)
    if after and not after.startswith(prefix):
        raise Refused("this page belongs to another prefix; go to the first page")
    if after:
        start, end = (start, after) if is_reverse else (key_after(after), end)
    page = await visit.client.range(start, end, limit=PAGE_RECORDS, reverse=is_reverse, level=visit.level)
    return {"prefix": prefix, "page": page, "is_reverse": is_reverse}


async def _get_record(visit: Visit) -> Record | None:
    return await visit.client.get(visit.key("key"), level=visit.level)


async def _record_page(visit: Visit) -> Context:
    return {"record": await _get_record(visit)}


async def _download(visit: Visit) -> Context | web.Response:
    record = await _get_record(visit)
    if record is None:
        return {"record": None}
    headers = {"Content-Disposition": 'attachment; filename="value.bin"'}
    return web.Response(body=record.value, content_type="application/octet-stream", headers=headers)


async def _sizes_page(visit: Visit) -> Context:
    prefix = visit.key("prefix")
    records_max = next((limit for limit in COUNT_LIMITS if str(limit) == visit.query.get("count")), COUNT_LIMITS[0])
    groups = await visit.client.sizes(prefix, records_max=records_max, level=visit.level)
    return {
        "prefix": prefix,
        "groups": groups,
        "more": next((limit for limit in COUNT_LIMITS if limit > records_max), 0),
    }


async def _indexes_page(visit: Visit) -> Context:
    return {"indexes": await visit.client.indexes(level=visit.level)}


async def _get_index(visit: Visit) -> IndexStatus | None:
    wanted = (visit.key("collection"), visit.query.get("name"))
    indexes = await visit.client.indexes(level=visit.level)
    return next((index for index in indexes if (index.prefix, index.name) == wanted), None)


async def _confirm_drop_page(visit: Visit) -> Context:
    return {"index": await _get_index(visit)}


async def _drop_index(visit: Visit) -> Context | web.Response:
    index = await _get_index(visit)
    if index is None:
        return {"index": None}
    await visit.session.start_drop(index.prefix, index.name)
    return web.Response(status=303, headers={"Location": "indexes"})


DROP_INDEX: Final = Page("drop_index.html", _drop_index)
PAGES: Final = {
    "/": Page("overview.html", _nodes_page),
    "/members": Page("members.html", _nodes_page),
    "/events": Page("events.html", _events_page),
    "/slowest": Page("slowest.html", _slow_requests_page),
    "/keys": Page("keys.html", _keys_page),
    "/record": Page("record.html", _record_page),
    "/download": Page("record.html", _download),
    "/sizes": Page("sizes.html", _sizes_page),
    "/indexes": Page("indexes.html", _indexes_page),
    "/drop-index": Page("drop_index.html", _confirm_drop_page),
}
