"""The order service over HTTP: products, stock, carts, orders, payments, shipments, returns. Its page `/docs` shows
every endpoint.

If the path of a request names an unknown product, the answer is 404. If the body of an order names one, the answer is
422 with a pointer to the line.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

import structlog
from aiohttp import web
from msgspec import Struct

import kvstore
from services.apps.customer_keys import beside, keys_checked
from services.carts.api import CartApi
from services.carts.carts import Carts
from services.catalogue.api import CategoryApi, PictureApi, ProductApi, StockApi
from services.catalogue.catalogue import Catalogue
from services.catalogue.categories import Categories
from services.catalogue.indexes import reindex
from services.catalogue.limits import Limits
from services.catalogue.pictures import Pictures
from services.catalogue.search import ProductSearch
from services.orders.api_fulfilment import FulfilmentEndpoints
from services.orders.api_notes import NoteEndpoints
from services.orders.api_orders import OrderEndpoints
from services.orders.api_payments import PaymentEndpoints, WebhookEndpoints
from services.orders.clear_records import OF_ORDERS, encrypt_clear_records
from services.orders.event_stream import EventFeed
from services.orders.notes import OrderNotes
from services.orders.open_returns import index_open_returns
from services.orders.order_store import OrderStore
from services.orders.placement import OrderPlacement
from services.payments.loading import OpenProvider, open_sandbox
from services.store.commands import Commands
from services.web.app import new_app
from services.web.endpoints import Api
from services.web.limits import Allowance, Limit
from services.web.logs import AccessLog
from services.web.signing_keys import SigningKeys
from services.web.tokens import Tokens
from services.work.api import WorkEndpoints

_REINDEX_AGAIN_S: Final = 5.0  # a cluster without a leader elects one in less time
log = structlog.get_logger("services.orders")

PAY_WITHIN_S: Final = 30 * 60.0  # time enough to find a card and to confirm the payment on a bank's page


class Settings(Struct, frozen=True, kw_only=True):
    """The settings of a deployment. Each process calls `provider` once, with its HTTP client. Without an `allowance`,
    customers may have any amount stored."""

    provider: OpenProvider = open_sandbox
    pay_within_s: float = PAY_WITHIN_S
    limits: Limits = Limits()
    allowance: Allowance | None = None


def create_app(
    store: kvstore.Client,
    access_log: AccessLog | None = None,
    limit: Limit | None = None,
    settings: Settings | None = None,
) -> web.Application:
    settings = settings or Settings()
    catalogue, carts, orders = Catalogue(store), Carts(store), OrderStore(store)
    placement = OrderPlacement(store, catalogue, carts, int(settings.pay_within_s * 1000), settings.limits)
    tokens = Tokens(SigningKeys(store))
    api = Api(
        "Order service",
        "Products, stock, carts, orders, payments, shipments and returns.",
        tokens,
        Commands(store),
        limit,
        settings.allowance,
    )
    pictures = Pictures(store, catalogue)
    api.add(ProductApi(catalogue, ProductSearch(store), pictures), tag="Products")
    api.add(PictureApi(pictures), tag="Products")
    api.add(CategoryApi(Categories(store, catalogue)), tag="Products")
    api.add(StockApi(catalogue), tag="Stock")
    api.add(CartApi(store, carts, catalogue, settings.limits), tag="Carts")
    api.add(OrderEndpoints(store, placement, orders, EventFeed(store, tokens)), tag="Orders")
    api.add(PaymentEndpoints(orders), tag="Payments and refunds")
    api.add(FulfilmentEndpoints(orders), tag="Shipments and returns")
    webhooks = WebhookEndpoints(store, settings.provider)
    api.add(webhooks, tag="Webhooks")
    api.add(NoteEndpoints(OrderNotes(store)), tag="Work of staff")
    api.add(WorkEndpoints(store), tag="Work of staff")
    app = new_app(store, api, access_log)
    app.cleanup_ctx.append(partial(keys_checked, store))
    app.cleanup_ctx.append(beside(partial(encrypt_clear_records, store, OF_ORDERS)))
    app.cleanup_ctx.append(beside(partial(index_open_returns, store)))
    app.cleanup_ctx.append(webhooks.running)
    app.cleanup_ctx.append(partial(_reindexing, store))
    return app


async def _reindexing(store: kvstore.Client, _: web.Application) -> AsyncIterator[None]:
    """After an upgrade, write the products into the indexes of this version while the service runs."""

    async def work() -> None:
        while True:
            try:
                count = await reindex(store)
            except kvstore.KvError as error:
                log.warning("cannot index products now", error=str(error))
                await asyncio.sleep(_REINDEX_AGAIN_S)
            else:
                if count:
                    log.info("products were indexed again", products=count)
                return

    working = asyncio.create_task(work())
    yield
    working.cancel()
    await asyncio.wait((working,))
