"""Stock endpoints."""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import unquote

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from services.contracts.catalogue.products import EXAMPLE_SKU, AdjustmentBody, AvailabilityBody, Sku
from services.orders.api.products import is_from_staff
from services.orders.catalogue.catalogue import Catalogue, StockLevel, product_not_found
from services.orders.catalogue.stock_counts import (
    COUNT_REASON,
    COUNTS_MAX,
    UNITS_MAX,
    CountInput,
    CountsBody,
    StockCounts,
)
from services.shared.api.endpoints import Access, Call, Condition, Query, get, post
from services.shared.api.etags import etag_response
from services.shared.api.paging import Page, PageQuery
from services.shared.auth.tokens import Scope
from services.shared.http.bodies import RequestBody, Text
from services.shared.http.responses import json_response
from services.shared.problems import field_problem
from services.shared.store.idempotency import Response
from services.shared.store.records import encode

SKUS_MAX: Final = 100  # matches the maximum page size for products


class AdjustmentInput(RequestBody, frozen=True):
    """A change to the stock on hand: a positive `delta` adds units, a negative one removes them."""

    delta: Annotated[int, Meta(ge=-UNITS_MAX, le=UNITS_MAX, extra_json_schema={"not": {"const": 0}}, examples=[10])]
    reason: Annotated[Text, Meta(examples=["delivery"])]


class CountsInput(RequestBody, frozen=True):
    """The result of a stock count. Each SKU may appear only once."""

    counts: Annotated[list[CountInput], Meta(min_length=1, max_length=COUNTS_MAX)]
    reason: Text = COUNT_REASON


class StockQuery(Query, frozen=True):
    skus: Annotated[
        str,
        Meta(
            pattern=rf"\A([^,]{{1,300}}(,[^,]{{1,300}}){{0,{SKUS_MAX - 1}}})?\Z",
            description=f"A comma-separated list of at most {SKUS_MAX} case-sensitive SKUs. Within a SKU, escape a "
            "comma as `%2C` and a percent sign as `%25` before URL-encoding the whole value.",
            examples=[EXAMPLE_SKU],
        ),
    ]


class StockBody(Struct, frozen=True, omit_defaults=True):
    """A variant's stock levels, as shown to staff.

    - `on_hand`: units available for sale. Negative if a stock count found fewer units than are committed to orders.
    - `reserved`: units held for unpaid orders.
    - `allocated`: units held for paid orders that have not been shipped.
    - `is_counted`: if false, new orders do not affect these numbers.
    """

    sku: str
    on_hand: int
    reserved: int
    allocated: int
    is_counted: bool = True


class StockApi:
    def __init__(self, catalogue: Catalogue, counts: StockCounts) -> None:
        self._catalogue = catalogue
        self._counts = counts

    @post(
        "/v1/products/{sku}/stock",
        {201: AdjustmentBody},
        access=Access.STAFF,
        scope=Scope.WRITE_STOCK,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("insufficient_stock", "stock_too_large"),
    )
    async def adjust_stock(self, call: Call, sku: Sku, body: AdjustmentInput) -> Response:
        """Adjust the stock of a variant

        If you computed `delta` from the stock that you read, send its ETag as `If-Match`.
        """
        if body.delta == 0:
            raise field_problem("/delta", "invalid_value", "delta must not be 0")
        sku = await self._catalogue.canonical_sku(sku)
        return await self._catalogue.adjust(call.command, sku, body.delta, body.reason, call.caller.user_id)

    @post(
        "/v1/stock/counts",
        {200: CountsBody},
        access=Access.STAFF,
        scope=Scope.WRITE_STOCK,
        idempotent=True,
        problems=("unknown_product", "stock_changed"),
    )
    async def count_stock(self, call: Call, body: CountsInput) -> Response:
        """Submit a stock count

        Report the units on the shelf. Units committed to unshipped orders are subtracted, and the rest are available
        for sale. The counts are applied atomically, and each difference is recorded as an adjustment.
        """
        skus = await self._catalogue.canonical_skus([count.sku for count in body.counts])
        for index, sku in enumerate(skus):
            if sku in skus[:index]:
                raise field_problem(f"/counts/{index}/sku", "duplicate", f"{sku} is listed twice: combine its counts")
        counts = [replace(count, sku=sku) for count, sku in zip(body.counts, skus, strict=True)]
        return await self._counts.apply(call.command, counts, body.reason, call.caller.user_id)

    @get("/v1/products/{sku}/stock", {200: (StockBody, AvailabilityBody), 304: None}, scope=Scope.WRITE_STOCK)
    async def read_stock(self, call: Call, sku: Sku) -> web.Response:
        """Read the stock of a variant

        Customers see the available quantity. Staff also see reserved and allocated units, and get a different ETag.
        """
        is_staff = is_from_staff(call)
        sku = await self._catalogue.canonical_sku(sku)
        level = (await self._catalogue.stocks([sku], for_staff=is_staff)).get(sku)
        if level is None or not (level.item.is_active or is_staff):
            raise product_not_found(sku)
        return etag_response(call.request, encode(_stock_body(level, is_staff)), *level.version)

    @get("/v1/stock", {200: (list[StockBody], list[AvailabilityBody])}, scope=Scope.WRITE_STOCK)
    async def list_stock(self, call: Call, query: StockQuery) -> web.Response:
        """Read the stock of several variants

        Results follow the order of `skus`, without duplicates or unknown SKUs. Customers only see SKUs that are for
        sale.
        """
        is_staff = is_from_staff(call)
        skus = [unquote(sku) for sku in query.skus.split(",") if sku]
        levels = await self._catalogue.stocks(skus, for_staff=is_staff)
        bodies = [_stock_body(level, is_staff) for level in levels.values() if level.item.is_active or is_staff]
        return json_response(encode(bodies))

    @get("/v1/products/{sku}/stock/adjustments", {200: Page[AdjustmentBody]}, access=Access.STAFF)
    async def list_adjustments(self, call: Call, sku: Sku, query: PageQuery) -> web.Response:
        """List the stock adjustments of a variant

        Newest first. Stock movements caused by orders are not included.
        """
        page = await self._catalogue.adjustments(await self._catalogue.canonical_sku(sku), query)
        if page is None:
            raise product_not_found(sku)
        return json_response(encode(page))


def _stock_body(level: StockLevel, is_staff: bool) -> StockBody | AvailabilityBody:
    if is_staff:
        return StockBody(level.item.sku, level.on_hand, level.reserved, level.allocated, level.item.is_counted)
    return AvailabilityBody(level.item.sku, level.available)
