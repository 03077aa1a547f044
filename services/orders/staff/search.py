"""Order search. Customers can search their own orders, and staff can search all orders.

Candidates come from one of four indexes:

- the staff index (`index.py`), for search terms, oldest-first order, or a pending action if the next two do not apply;
- the attention index, if the query asks for orders that need attention;
- the per-user index, if the query specifies a user, as a customer's always does;
- otherwise the state index. Without a state filter, all states are read in one transaction and merged newest first.

A date filter narrows the index range. Each candidate is then loaded and checked against all filters. A page may be
short or even empty, because at most `CANDIDATES_MAX` candidates are examined, and fewer if they have many lines. Its
cursor resumes after them.

Listing a customer's orders is audited: a single order identifies nobody, but the list reveals what a person buys.
Listings with contact details are audited too, recording the customers shown but never the search terms.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

import kvstore
from services.contracts.catalogue.products import Sku
from services.contracts.orders import ListedOrderBody, OrderBody, OrderListBody, WaitsFor
from services.contracts.states import OrderState
from services.orders.order.contacts import read_contacts
from services.orders.records.damage import decode_intact
from services.orders.records.id_indexes import order_id_at, position_range, read_positions, state_index_prefixes
from services.orders.records.invoices import decode_summary, summary_key
from services.orders.records.orders import (
    ATTENTION_INDEX,
    Order,
    decode_order,
    encode_descending,
    order_key,
    user_orders_prefix,
)
from services.orders.records.restores import read_restore
from services.orders.rules.bodies import build_order_body
from services.orders.staff.index import OrderIndex, Snapshot
from services.orders.staff.shipping_export import export_status
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor, parse_time_parameter
from services.shared.auth.tokens import Caller
from services.shared.problems import Problem, parameter_problem
from services.shared.store.audit_log import AuditLog, StaffRequest
from services.shared.store.ids import ID_MAX, TimestampInput, parse_order_number

NUMBER_CHARS_MAX: Final = 40
_INVOICE_NUMBER: Final = re.compile(r"#?([0-9]{10}-[0-9]{6}|[0-9]{1,16})")
_NO_INDEX: Final = Snapshot((), (), True)


OrderNumber = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=NUMBER_CHARS_MAX,
        description="The order number. Hyphens, spaces and case are ignored.",
    ),
]
AttentionCode = Annotated[str, Meta(max_length=64, pattern=r"\A[a-z0-9]+(_[a-z0-9]+)*\Z", examples=["refund_failed"])]


class OrderQuery(PageQuery, frozen=True):
    """Search filters, all of which must match."""

    state: OrderState | None = None
    user_id: Annotated[int, Meta(ge=1, le=ID_MAX, description="For staff: the customer's user id.")] | None = None
    number: OrderNumber | None = None
    sku: Annotated[Sku, Meta(description="Only orders that contain this SKU.")] | None = None
    placed_from: (
        Annotated[TimestampInput, Meta(description="Only orders placed at or after this time. Encode + as %2B.")] | None
    ) = None
    placed_to: Annotated[TimestampInput, Meta(description="Only orders placed before this time.")] | None = None
    needs_attention: Annotated[bool, Meta(description="For staff: whether the order needs attention.")] | None = None
    attention_code: (
        Annotated[AttentionCode, Meta(description="For staff: the reason the order needs attention.")] | None
    ) = None
    waits_for: Annotated[WaitsFor, Meta(description="For staff: the order's pending action.")] | None = None


class StaffQuery(OrderQuery, frozen=True):
    """Staff search filters, all of which must match."""

    q: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=300,
                description="An invoice number, or any combination of name, phone number, postal code, SKU, part of "
                "an email address, and the end of an order or tracking number.",
            ),
        ]
        | None
    ) = None
    or_user_id: (
        Annotated[int, Meta(ge=1, le=ID_MAX, description="With `q`, also include this account's latest 500 orders.")]
        | None
    ) = None
    oldest_first: bool = False


# The maximum candidates examined per page when the index cannot apply every filter.
CANDIDATES_MAX: Final = 500
_READ_BATCH_SIZE: Final = 100  # a full page if every candidate matches
# Caps the order lines in a page, at about 0.5 MB, or 3 MB with the longest names. Only large orders reach this.
_LINES_SHOWN_MAX: Final = 2500
_LINES_SCANNED_MAX: Final = 25_000  # across all candidates; bounds the time spent on a page

_Condition = Literal["state", "user_id", "sku", "placed", "needs_attention", "attention_code", "waits_for"]


class _Candidates(Struct, frozen=True):
    """Candidate order ids in result order.

    `positions` are their index keys without the prefix. `more` means that further candidates follow, and
    `is_approximate` that these match only some of the search terms.
    """

    positions: list[bytes]
    ids: list[int]
    more: bool
    is_approximate: bool = False


_NO_CANDIDATES: Final = _Candidates([], [], False)


class _Criteria(Struct, frozen=True):
    """A query with its date filter parsed into the interval `[from_ms, to_ms)`."""

    query: StaffQuery
    from_ms: int | None
    to_ms: int | None

    def matches(self, order: Order) -> bool:
        """Return whether the order passes all filters that can be checked without an index."""
        query = self.query
        return (
            query.state in (None, order.state)
            and query.user_id in (None, order.user_id)
            and query.needs_attention in (None, bool(order.needs_attention))
            and (query.attention_code is None or query.attention_code in order.attention_codes)
            and (self.from_ms is None or order.created_ms >= self.from_ms)
            and (self.to_ms is None or order.created_ms < self.to_ms)
            and (query.sku is None or any(line.sku.lower() == query.sku.lower() for line in order.lines))
        )

    def scan_limit(self, *indexed: _Condition) -> int:
        """Return how many candidates to read for a page. `indexed` lists the filters that the index fully applies."""
        filters: dict[_Condition, bool] = {
            "state": self.query.state is not None,
            "user_id": self.query.user_id is not None,
            "sku": self.query.sku is not None,
            "placed": self.from_ms is not None or self.to_ms is not None,
            "needs_attention": self.query.needs_attention is not None,
            "attention_code": self.query.attention_code is not None,
            "waits_for": self.query.waits_for is not None,
        }
        is_exact = all(name in indexed for name, is_set in filters.items() if is_set)
        return self.query.limit if is_exact else CANDIDATES_MAX

    def time_bounds(self) -> tuple[bytes, bytes]:
        """Return the page's key range in an index ordered by inverted time. An empty end means unbounded."""
        start = encode_descending(self.to_ms - 1) if self.to_ms is not None else b""
        # Keys are `{time}/{id}`, and "0" sorts just after "/", so this bound includes every id at that time.
        end = encode_descending(self.from_ms) + b"0" if self.from_ms is not None else b""
        return self._after_cursor(start), end

    def id_bounds(self) -> tuple[bytes, bytes]:
        """Return the page's key range in an index ordered by inverted id. It may be a few seconds too wide."""
        start, end = position_range(self.from_ms, self.to_ms)
        return self._after_cursor(start), end

    def ids(self) -> range:
        """Return the page's id range, which may be a few seconds too wide. Raises `Problem` `invalid_parameter`."""
        start_key, end_key = position_range(self.from_ms, self.to_ms)
        start = order_id_at(end_key[:-1]) if end_key else 0
        stop = (order_id_at(start_key) if start_key else ID_MAX) + 1
        if position := key_after_cursor(self.query.starting_after)[:-1]:
            if not position.isdigit():
                raise parameter_problem("starting_after", "invalid_cursor", "Use a next_cursor from this list")
            last = order_id_at(position)
            return range(max(start, last + 1), stop) if self.query.oldest_first else range(start, min(stop, last))
        return range(start, stop)

    def _after_cursor(self, start: bytes) -> bytes:
        return max(start, key_after_cursor(self.query.starting_after))


def _parse_criteria(query: StaffQuery) -> _Criteria:
    from_ms = parse_time_parameter("placed_from", query.placed_from)
    to_ms = parse_time_parameter("placed_to", query.placed_to)
    if from_ms is not None and to_ms is not None and from_ms > to_ms:
        raise parameter_problem("placed_to", "not_combinable", "placed_to is before placed_from")
    return _Criteria(query, from_ms, to_ms)


class OrderSearch:
    def __init__(self, store: kvstore.Client, audit: AuditLog, index: OrderIndex) -> None:
        self._store = store
        self._audit = audit
        self._index = index

    async def page(self, caller: Caller, query: OrderQuery, staff: StaffRequest | None) -> Page[OrderBody]:
        """Return a page of matching orders that the caller may read. `staff` is None for customers.

        Raises `Problem`: `forbidden`, `invalid_parameter`, `invalid_token`, `store_unavailable`.
        """
        if not caller.is_staff:
            staff_filters = (query.needs_attention, query.attention_code, query.waits_for)
            if any(value is not None for value in staff_filters) or query.user_id not in (None, caller.user_id):
                raise Problem("forbidden", "Only staff may search other users' orders")
            query = msgspec.structs.replace(query, user_id=caller.user_id)
        criteria = _parse_criteria(StaffQuery(**msgspec.structs.asdict(query)))
        if staff is not None and query.user_id is not None and query.user_id != caller.user_id:
            await self._audit.record_view(staff, query.user_id)
        index = _NO_INDEX if query.waits_for is None else await self._index.snapshot()
        if not index.is_complete:
            raise Problem("store_unavailable", "The order index is being built. Try again in a minute")
        page = await self._build_page(criteria, index, await self._candidates(criteria, index))
        return page.with_items(map(build_order_body, page.data))

    async def with_contacts(self, query: StaffQuery, staff: StaffRequest) -> OrderListBody:
        """Return a page of orders with their contacts. Raises `Problem`: `invalid_parameter`, `invalid_token`."""
        criteria = _parse_criteria(query)
        index = await self._index.snapshot()
        candidates = await self._candidates(criteria, index)
        page = await self._build_page(criteria, index, candidates)
        contacts = await read_contacts(self._store, [order.id for order in page.data])
        customers = {order.user_id for order in page.data} | ({query.user_id} if query.user_id else set())
        if customers or query.q is not None:
            await self._audit.record_view(staff, *customers)
        order_bodies = [
            ListedOrderBody(
                build_order_body(order),
                contacts.get(order.id),
                order.attention_codes,
                order.version,
                export_status(order),
                order.events,
            )
            for order in page.data
        ]
        counts = index.counts()
        if counts[WaitsFor.SHIPMENT] and (await read_restore(self._store)).is_open:
            counts[WaitsFor.SHIPMENT] = 0
        return OrderListBody(
            order_bodies, page.has_more, page.next_cursor, counts, index.is_complete, candidates.is_approximate
        )

    async def _build_page(self, criteria: _Criteria, index: Snapshot, candidates: _Candidates) -> Page[Order]:
        query = criteria.query
        matches: list[Order] = []
        scanned = lines_scanned = lines_shown = 0
        is_full = False
        while scanned < len(candidates.ids) and not is_full:
            size = _READ_BATCH_SIZE if scanned else query.limit  # read more if the first batch fell short
            for record in await self._store.get_many(map(order_key, candidates.ids[scanned : scanned + size])):
                scanned += 1
                if not (decoded := await decode_intact(self._store, [record], decode_order)):  # damaged or missing
                    continue
                (order,) = decoded
                lines_scanned += len(order.lines)
                if criteria.matches(order) and (query.waits_for is None or index.waits_for(order.id, query.waits_for)):
                    matches.append(order)
                    lines_shown += len(order.lines)
                is_full = (
                    len(matches) == query.limit
                    or lines_shown >= _LINES_SHOWN_MAX
                    or lines_scanned >= _LINES_SCANNED_MAX
                )
                if is_full:
                    break
        more = candidates.more or scanned < len(candidates.ids)
        return Page(matches, more, encode_cursor(candidates.positions[scanned - 1]) if more else None)

    async def _candidates(self, criteria: _Criteria, index: Snapshot) -> _Candidates:
        """Return candidates from the most selective index."""
        query = criteria.query
        if query.waits_for is WaitsFor.SHIPMENT and (await read_restore(self._store)).is_open:
            return _NO_CANDIDATES
        if query.number is not None:
            order_id = parse_order_number(query.number)
            return _NO_CANDIDATES if order_id is None else _Candidates([b""], [order_id], False)
        if query.q is not None or query.oldest_first:
            return await self._from_index(criteria, index)
        if query.needs_attention or query.attention_code is not None:
            return await self._merge_indexes([ATTENTION_INDEX], criteria, criteria.scan_limit("needs_attention"))
        if query.user_id is not None:
            prefix = user_orders_prefix(query.user_id)
            scan_limit = criteria.scan_limit("user_id", "placed")
            start, end = criteria.time_bounds()
            if end and start >= end:
                return _NO_CANDIDATES
            range_end = prefix + end if end else kvstore.prefix_end(prefix)
            page = await self._store.range(prefix + start, range_end, limit=scan_limit + 1, keys_only=True)
            positions = [record.key[len(prefix) :] for record in page.records[:scan_limit]]
            ids = [int(position.rpartition(b"/")[2]) for position in positions]
            return _Candidates(positions, ids, len(page.records) > scan_limit)
        if query.waits_for is not None:
            return await self._from_index(criteria, index)
        states = [state for state in OrderState if query.state in (None, state)]
        return await self._merge_indexes(state_index_prefixes(states), criteria, criteria.scan_limit("state"))

    async def _from_index(self, criteria: _Criteria, index: Snapshot) -> _Candidates:
        query = criteria.query
        id_range = criteria.ids()
        scan_limit = criteria.scan_limit("waits_for")

        async def find(text: str | None) -> list[int]:
            return await index.find(text, query.waits_for, id_range, scan_limit + 1, oldest_first=query.oldest_first)

        ids = await find(query.q)
        direct_ids = await self._direct_matches(query)
        fallbacks = []
        # Fall back only if no order at all matches, so that a cursor or filter cannot change what the query means.
        is_narrowed = query.waits_for is not None or id_range != range(ID_MAX + 1)
        if query.q is not None and not ids and not direct_ids and not (is_narrowed and await index.has_match(query.q)):
            fallbacks = await index.fallback_queries(query.q)
        for text in fallbacks:
            ids += await find(text)
        ids = sorted({*ids, *(id_ for id_ in direct_ids if id_ in id_range)}, reverse=not query.oldest_first)
        page = ids[:scan_limit]
        return _Candidates(
            [encode_descending(id_) for id_ in page], page, len(ids) > scan_limit, bool(fallbacks and page)
        )

    async def _direct_matches(self, query: StaffQuery) -> list[int]:
        """Return the ids of orders matched by order number, invoice number or `or_user_id`."""
        if query.q is None:
            return []
        ids = [*filter(None, [parse_order_number(query.q)])]
        if ids and await self._store.get(order_key(ids[0])) is None:  # "Mrs Schmidtke" parses as an order number
            ids = []
        if invoice := _INVOICE_NUMBER.fullmatch(query.q.strip()):
            key = summary_key(int(invoice[1].replace("-", "")))
            ids += [
                summary.order_id
                for summary in await decode_intact(self._store, [await self._store.get(key)], decode_summary)
            ]
        if query.or_user_id is not None:
            page = await self._store.range(
                prefix=user_orders_prefix(query.or_user_id), limit=CANDIDATES_MAX, keys_only=True
            )
            ids += [int(record.key.rpartition(b"/")[2]) for record in page.records]
        return ids

    async def _merge_indexes(self, prefixes: list[bytes], criteria: _Criteria, scan_limit: int) -> _Candidates:
        positions = await read_positions(self._store, prefixes, *criteria.id_bounds(), scan_limit + 1)
        return _Candidates(
            positions[:scan_limit],
            [order_id_at(position) for position in positions[:scan_limit]],
            len(positions) > scan_limit,
        )
