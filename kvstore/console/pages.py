"""Page handlers, each of which queries the cluster and returns a template context.

If a handler raises `KvError`, its template is rendered with the error instead. For `access_denied`, the template also
receives the prefixes that the visitor may read.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

from aiohttp import web

from kvstore.client.checks.arguments import Level
from kvstore.client.client import Client
from kvstore.client.queue.jobs import Queue
from kvstore.console.display import link
from kvstore.console.monitor import ClusterView, NodeView
from kvstore.console.sessions import Session
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.keys import KEY_BYTES_MAX, QUEUES_PREFIX, encode_part, parse_key
from kvstore.protocol.model import IndexStatus, NodeReport, RangeResult, Record, key_after, prefix_end

PAGE_RECORDS: Final = 50  # two screens
GROUPS_MAX: Final = 20  # queues on a page, or suggested tuple prefixes; each costs up to three reads
_COUNT_MAX: Final = 100  # jobs or dead letters per queue; `kvstore queue counts` has no limit
ROWS_MAX: Final = 200  # events or slow requests, across all nodes
# Record limits for the sizes page. The first is quick to count, and the visitor can step up to the others.
COUNT_LIMITS: Final = (100_000, 1_000_000, 10_000_000)
_REPORT_TIMEOUT_S: Final = 1.5  # slower nodes are left off the page
_TEXT_BYTES_MAX: Final = KEY_BYTES_MAX // 2 - 1  # a longer text may not fit in a key as part of a tuple
_QUEUE_PREFIX: Final = re.compile(QUEUES_PREFIX + rb"[^/]{1,4000}/")  # a longer name leaves no room for jobs
_FIRST_PART: Final = re.compile(rb"[^\0]*\0")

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


class _Groups(NamedTuple):
    """Key prefixes, and the key at which to continue the search for more. That is empty if there are no more."""

    prefixes: list[bytes]
    next_start: bytes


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


async def _find_groups(visit: Visit, prefix: bytes, pattern: re.Pattern[bytes], start: bytes = b"") -> _Groups:
    """Find the distinct matches of `pattern` among the keys under `prefix` that the visitor may read, from `start` on.

    Each read skips a whole group, so the cost does not depend on the number of records.
    """
    readable = sorted((await visit.client.report()).readable)
    scopes = [max(prefix, other) for other in readable if other.startswith(prefix) or prefix.startswith(other)]
    groups: list[bytes] = []
    read_count = 0
    for scope in scopes:
        end = prefix_end(scope)
        while (start := max(start, scope)) < end:
            page = await visit.client.range(start, end, limit=1, keys_only=True, level=visit.level)
            if not page.records:
                break
            if read_count == GROUPS_MAX:
                return _Groups(groups, start)
            read_count += 1
            match = pattern.match(page.records[0].key)
            start = prefix_end(match[0]) if match else key_after(page.records[0].key)
            if match and match[0].startswith(scope):  # otherwise the visitor may read only a part of the group
                groups.append(match[0])
    return _Groups(groups, b"")


async def _similar_tuples(visit: Visit, prefix: bytes) -> _Groups:
    """Find the tuple prefixes that a visitor may mean by a text, such as `("photo",)` and `("photos",)` for `photo`."""
    text = prefix.decode(errors="ignore")
    if not text or text.encode() != prefix or len(prefix) > _TEXT_BYTES_MAX:
        return _Groups([], b"")
    return await _find_groups(visit, encode_part(text).removesuffix(b"\0"), _FIRST_PART)


async def _read_page(visit: Visit, prefix: bytes) -> RangeResult:
    """Read the page of records under `prefix` that the parameters `after` and `reverse` select."""
    after = visit.key("after")
    is_reverse = "reverse" in visit.query
    start = prefix
    end = prefix_end(prefix)
    if after and not after.startswith(prefix):
        raise Refused("this page belongs to another prefix; go to the first page")
    if after:
        start, end = (start, after) if is_reverse else (key_after(after), end)
    return await visit.client.range(start, end, limit=PAGE_RECORDS, reverse=is_reverse, level=visit.level)


async def _keys_page(visit: Visit) -> Context | web.Response:
    prefix = visit.key("prefix")
    is_reverse = "reverse" in visit.query
    page = await _read_page(visit, prefix)
    tuples = await _similar_tuples(visit, prefix)
    if not page.records and len(tuples.prefixes) == 1 and not visit.key("after"):
        location = link("keys", prefix=tuples.prefixes[0], reverse=is_reverse)
        return web.Response(status=303, headers={"Location": location})
    return {"prefix": prefix, "page": page, "is_reverse": is_reverse, "tuples": tuples}


async def _queues_page(visit: Visit) -> Context:
    async def count(prefix: bytes) -> RangeResult:
        """Return a result whose `count` is exact unless `more` is set."""
        return await visit.client.range(prefix=prefix, limit=_COUNT_MAX, keys_only=True, level=visit.level)

    groups = await _find_groups(visit, QUEUES_PREFIX, _QUEUE_PREFIX, visit.key("start"))
    queues = map(Queue, groups.prefixes)
    rows = [(queue, await count(queue.jobs_prefix), await count(queue.parked_prefix)) for queue in queues]
    return {"rows": rows, "next_start": groups.next_start}


async def _dead_letters_page(visit: Visit) -> Context:
    queue = Queue(visit.key("prefix"))
    page = await _read_page(visit, queue.parked_prefix)
    return {"queue": queue, "page": page}


async def _get_record(visit: Visit) -> Record | None:
    return await visit.client.get(visit.key("key"), level=visit.level)


async def _record_page(visit: Visit) -> Context:
    record = await _get_record(visit)
    lease = None
    if record is not None and record.lease and visit.cluster.leader:
        try:
            lease = await visit.client.lease_status(record.lease)
        except Refused as error:
            if error.code != "lease_not_found":  # also reported for a lease that the visitor may not see
                raise
    return {"record": record, "lease": lease, "now_s": time.time()}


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
        "tuples": await _similar_tuples(visit, prefix),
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
    "/queues": Page("queues.html", _queues_page),
    "/dead-letters": Page("dead_letters.html", _dead_letters_page),
    "/indexes": Page("indexes.html", _indexes_page),
    "/drop-index": Page("drop_index.html", _confirm_drop_page),
}
