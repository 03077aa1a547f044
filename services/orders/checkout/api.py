"""Endpoints of carts. A customer sees only their own carts; for others the answer is 404. Staff may read every cart."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.carts import CartBody, CartItemBody, QuoteBody
from services.contracts.catalogue import QUANTITY_MAX
from services.contracts.orders import LINES_MAX, LineItem, added
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.limits import Limits
from services.orders.catalogue.records import ONE_SKU, Sku
from services.orders.checkout.bodies import cart_body, cart_item, priced, quote
from services.orders.checkout.carts import CartLine, Carts, StoredCart, read_cart
from services.shared.store.idempotency import Answer
from services.shared.store.ids import Id
from services.shared.store.records import encode
from services.shared.web.answers import json_response
from services.shared.web.bodies import RequestBody
from services.shared.web.endpoints import Access, Call, Condition, Query, delete, get, post, put
from services.shared.web.etags import check_match, etag
from services.shared.web.paging import Page, PageQuery

_ONE_LINE: Final = rf"{ONE_SKU}:[1-9][0-9]{{0,5}}|{ONE_SKU}:{QUANTITY_MAX}"


class QuoteQuery(Query, frozen=True):
    lines: Annotated[
        str,
        Meta(
            pattern=rf"\A({_ONE_LINE})(,({_ONE_LINE})){{0,{LINES_MAX - 1}}}\Z",
            description=f"At most {LINES_MAX} times `SKU:quantity`, with commas between them. A SKU has the capitals "
            "of the list of products. The quantities of the same SKU are added.",
            examples=["mug-blue:2,tray:1"],
        ),
    ]


class QuantityInput(RequestBody, frozen=True):
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX, examples=[2])]


class CartApi:
    def __init__(self, store: kvstore.Client, carts: Carts, catalogue: Catalogue, limits: Limits) -> None:
        self._store = store
        self._catalogue = catalogue
        self._carts = carts
        self._limits = limits

    @get("/v1/quote", {200: QuoteBody})
    async def read_quote(self, call: Call, query: QuoteQuery) -> web.Response:
        """Price goods without a cart

        This is for a guest, whose cart the client keeps. Nothing is stored, and nothing is reserved. If a line could
        not be ordered, its `problem` says why.
        """
        pairs = (line.split(":") for line in query.lines.split(","))
        wanted = added(tuple(LineItem(sku, int(quantity)) for sku, quantity in pairs))
        body = await quote(self._store, [CartLine(one.sku, one.quantity) for one in wanted], self._limits)
        return json_response(encode(body))

    @post(
        "/v1/carts", {201: CartBody}, access=Access.SIGNED_IN, idempotent=True, problems=("too_many_carts",)
    )  # fmt: skip
    async def create_cart(self, call: Call) -> Answer:
        """Create a cart

        A customer may have at most 20 active carts. A cart is deleted 30 days after its last change.
        """
        user_id = call.caller.user_id
        return await self._carts.create(call.command, user_id, lambda cart: encode(cart_body(cart)))

    @get("/v1/carts", {200: Page[CartItemBody]}, access=Access.SIGNED_IN)
    async def list_carts(self, call: Call, query: PageQuery) -> web.Response:
        """List your carts

        Newest first. The list also has the carts that were ordered, until 30 days after their last change.
        """
        page = await self._carts.page(call.caller.user_id, query)
        return json_response(encode(page.showing(map(cart_item, page.data))))

    @get("/v1/carts/{id}", {200: CartBody}, access=Access.SIGNED_IN)
    async def read_cart(self, call: Call, id: Id) -> web.Response:
        """Read a cart

        Prices and stock are those of this moment. If a line cannot be ordered, its `problem` says why. Use the ETag
        with `If-Match` when you change the cart. The ETag does not change with prices and stock, so `If-None-Match` has
        no effect here.
        """
        owner = None if call.caller.is_staff else call.caller.user_id
        return await self._response(await read_cart(self._store, owner, id))

    @put(
        "/v1/carts/{id}/lines/{sku}",
        {200: CartBody},
        access=Access.SIGNED_IN,
        condition=Condition.OFFERED,
        problems=("cart_ordered", "product_unavailable", "mixed_currencies", "too_many_lines", "too_many_carts"),
    )
    async def put_cart_line(self, call: Call, id: Id, sku: Sku, body: QuantityInput) -> web.Response:
        """Set the quantity of a product in a cart

        The product is added if it is not in the cart. All products of a cart must have the same currency. A cart
        reserves no stock, so the quantity may be larger than the stock. If the cart's order has expired or was
        cancelled, this makes the cart active again.
        """
        check = partial(check_match, call.request)
        sku = await self._catalogue.canonical_sku(sku)
        return await self._response(await self._carts.put_line(call.caller.user_id, id, sku, body.quantity, check))

    @delete(
        "/v1/carts/{id}/lines/{sku}",
        {200: CartBody},
        access=Access.SIGNED_IN,
        condition=Condition.OFFERED,
        problems=("cart_ordered", "too_many_carts"),
    )
    async def delete_cart_line(self, call: Call, id: Id, sku: Sku) -> web.Response:
        """Remove a product from a cart"""
        check = partial(check_match, call.request)
        sku = await self._catalogue.canonical_sku(sku)
        return await self._response(await self._carts.delete_line(call.caller.user_id, id, sku, check))

    @delete(
        "/v1/carts/{id}",
        {204: None},
        access=Access.SIGNED_IN,
        condition=Condition.OFFERED,
        problems=("cart_ordered",),
    )
    async def delete_cart(self, call: Call, id: Id) -> web.Response:
        """Delete a cart"""
        await self._carts.delete(call.caller.user_id, id, partial(check_match, call.request))
        return web.Response(status=204)

    async def _response(self, stored: StoredCart) -> web.Response:
        body = encode(await priced(self._store, stored.cart, self._limits))
        return json_response(body, headers={"ETag": etag(stored.revision)})
