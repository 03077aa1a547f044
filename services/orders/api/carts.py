"""Cart endpoints. Staff can read any cart, whereas customers get 404 for carts that are not theirs."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, ClassVar, Final

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.carts import CartBody, CartItemBody, QuoteBody
from services.contracts.catalogue.products import EXAMPLE_SKU, QUANTITY_MAX, Sku
from services.contracts.order_inputs import LineItemInput
from services.contracts.orders import LINES_BYTES_MAX, LINES_MAX, SHORT_ORDER_LINES_MAX, LineItem, merge_lines
from services.orders.api.prices_and_coupons import Country
from services.orders.catalogue.catalogue import Catalogue
from services.orders.checkout.cart_bodies import Choices, Quotes, cart_body, cart_summary
from services.orders.checkout.carts import CartLine, Carts, StoredCart, read_cart
from services.orders.prices.pricing import ANONYMOUS_SHOPPER, Code, MethodId, Shopper
from services.shared.api.endpoints import Access, Call, Condition, Query, delete, get, patch, post, put
from services.shared.api.etags import check_match, etag
from services.shared.api.paging import Page, PageQuery
from services.shared.http.bodies import RequestBody
from services.shared.http.client_addresses import client_address
from services.shared.http.responses import json_response
from services.shared.store.idempotency import Response
from services.shared.store.ids import Id
from services.shared.store.records import encode

_LINE_PROBLEMS: Final = (
    "cart_ordered", "product_unavailable", "mixed_currencies", "too_many_lines", "too_many_carts",
    "release_not_started",
)  # fmt: skip


class QuoteInput(RequestBody, frozen=True):
    """The items to price. SKUs are case-sensitive, and quantities of the same SKU are summed. `country` defaults to the
    shop's home country."""

    schema_extra: ClassVar[dict[str, Any]] = {
        "examples": [{"lines": [{"sku": EXAMPLE_SKU, "quantity": 1}], "country": "DE", "coupon": "WELCOME10"}]
    }

    lines: Annotated[tuple[LineItemInput, ...], Meta(min_length=1, max_length=SHORT_ORDER_LINES_MAX)]
    country: Country | None = None
    coupon: Code | None = None
    shipping_method: MethodId | None = None


class CartQuery(Query, frozen=True):
    country: Country | None = None
    coupon: Code | None = None
    shipping_method: MethodId | None = None


class CartLineInput(RequestBody, frozen=True):
    """The new quantity of a product. 0 removes it."""

    sku: Sku
    quantity: Annotated[int, Meta(ge=0, le=QUANTITY_MAX, examples=[2])]


class CartLinesInput(RequestBody, frozen=True):
    """The lines to change. If a product appears twice, the last quantity wins. One rejected line fails the whole
    request, unless `skip_refused` is set."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: Annotated[tuple[CartLineInput, ...], Meta(min_length=1, max_length=LINES_MAX)]
    skip_refused: bool = False


class QuantityInput(RequestBody, frozen=True):
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX, examples=[2])]


def _choices(params: QuoteInput | CartQuery) -> Choices:
    return Choices(params.country or "", params.coupon or "", params.shipping_method or "")


class CartApi:
    def __init__(self, store: kvstore.Client, carts: Carts, catalogue: Catalogue, quotes: Quotes) -> None:
        self._store = store
        self._catalogue = catalogue
        self._carts = carts
        self._quotes = quotes

    @post("/v1/quote", {200: QuoteBody}, reads_token=False)
    async def read_quote(self, call: Call, body: QuoteInput) -> web.Response:
        """Price items without a cart

        Use this for guests, whose carts are stored on the client. Nothing is saved or reserved. If a line cannot be
        ordered, its `problem` gives the reason.
        """
        items = merge_lines(tuple(LineItem(line.sku, line.quantity) for line in body.lines))
        lines = [CartLine(item.sku, item.quantity) for item in items]
        guest = Shopper(0, client_address(call.request))
        return json_response(encode(await self._quotes.quote_lines(lines, _choices(body), guest)))

    @post(
        "/v1/carts", {201: CartBody}, access=Access.SIGNED_IN, idempotent=True, problems=("too_many_carts",)
    )  # fmt: skip
    async def create_cart(self, call: Call) -> Response:
        """Create a cart

        A customer may have at most 20 active carts. A cart is deleted 30 days after its last change.
        """
        user_id = call.caller.user_id
        return await self._carts.create(call.command, user_id, lambda cart: encode(cart_body(cart)))

    @get("/v1/carts", {200: Page[CartItemBody]}, access=Access.SIGNED_IN)
    async def list_carts(self, call: Call, query: PageQuery) -> web.Response:
        """List your carts

        Newest first. Carts that have been ordered are included until 30 days after their last change.
        """
        page = await self._carts.page(call.caller.user_id, query)
        return json_response(encode(page.with_items(map(cart_summary, page.data))))

    @get("/v1/carts/newest", {200: CartBody}, access=Access.SIGNED_IN, problems=("not_found",))
    async def read_newest_cart(self, call: Call, query: CartQuery) -> web.Response:
        """Read your newest cart, even if it has already been ordered"""
        shopper = Shopper(call.caller.user_id, client_address(call.request))
        return await self._response(await self._carts.newest(call.caller.user_id), _choices(query), shopper)

    @get("/v1/carts/{id}", {200: CartBody}, access=Access.SIGNED_IN)
    async def read_cart(self, call: Call, id: Id, query: CartQuery) -> web.Response:
        """Read a cart

        Prices and stock are current. If a line cannot be ordered, its `problem` gives the reason. Send the ETag as
        `If-Match` when you change the cart. The ETag does not cover prices or stock, so `If-None-Match` is ignored.

        The total is calculated from `country` (by default the shop's home country), `coupon` and `shipping_method`,
        none of which is saved in the cart.
        """
        owner = None if call.caller.is_staff else call.caller.user_id
        shopper = Shopper(call.caller.user_id, client_address(call.request))
        return await self._response(await read_cart(self._store, owner, id), _choices(query), shopper)

    @patch(
        "/v1/carts/{id}",
        {200: CartBody},
        access=Access.SIGNED_IN,
        condition=Condition.OPTIONAL,
        problems=_LINE_PROBLEMS,
    )
    async def change_cart_lines(self, call: Call, id: Id, body: CartLinesInput) -> web.Response:
        """Set the quantities of several products in a cart

        The same rules apply as for a single product, and other lines are left unchanged. To merge a guest's items into
        a cart, set `skip_refused` and check the response for missing lines.
        """
        skus = await self._catalogue.canonical_skus([line.sku for line in body.lines])
        quantities = {sku: line.quantity for sku, line in zip(skus, body.lines, strict=True)}
        check_etag = partial(check_match, call.request)
        stored = await self._carts.put_lines(
            call.caller.user_id, id, quantities, check_etag, skip_refused=body.skip_refused
        )
        call.charge_bytes(len(encode([line for line in stored.cart.lines if line.sku in quantities])))
        return await self._response(stored)

    @put(
        "/v1/carts/{id}/lines/{sku}",
        {200: CartBody},
        access=Access.SIGNED_IN,
        condition=Condition.OPTIONAL,
        problems=_LINE_PROBLEMS,
    )
    async def put_cart_line(self, call: Call, id: Id, sku: Sku, body: QuantityInput) -> web.Response:
        """Set the quantity of a product in a cart

        The product is added if necessary. All products in a cart must have the same currency. Carts do not reserve
        stock, so the quantity may exceed what is available. If the cart's order has expired or been cancelled, the cart
        is reactivated.
        """
        check_etag = partial(check_match, call.request)
        sku = await self._catalogue.canonical_sku(sku)
        return await self._response(
            await self._carts.put_lines(call.caller.user_id, id, {sku: body.quantity}, check_etag)
        )

    @delete(
        "/v1/carts/{id}/lines/{sku}",
        {200: CartBody},
        access=Access.SIGNED_IN,
        condition=Condition.OPTIONAL,
        problems=("cart_ordered", "too_many_carts"),
    )
    async def delete_cart_line(self, call: Call, id: Id, sku: Sku) -> web.Response:
        """Remove a product from a cart"""
        check_etag = partial(check_match, call.request)
        sku = await self._catalogue.canonical_sku(sku)
        return await self._response(await self._carts.delete_line(call.caller.user_id, id, sku, check_etag))

    @delete(
        "/v1/carts/{id}",
        {204: None},
        access=Access.SIGNED_IN,
        condition=Condition.OPTIONAL,
        problems=("cart_ordered",),
    )
    async def delete_cart(self, call: Call, id: Id) -> web.Response:
        """Delete a cart"""
        await self._carts.delete(call.caller.user_id, id, partial(check_match, call.request))
        return web.Response(status=204)

    async def _response(
        self, stored: StoredCart, choices: Choices | None = None, shopper: Shopper = ANONYMOUS_SHOPPER
    ) -> web.Response:
        body = encode(await self._quotes.quote_cart(stored.cart, choices or Choices(), shopper))
        return json_response(body, headers={"ETag": etag(stored.revision)})
