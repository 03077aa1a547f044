"""Guests, customers and staff who use the pages. Any error page ends the campaign."""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Final

import kvstore
from bench.rig.patience import PATIENCE_S
from bench.sale.connections import Connection, Response, client_address
from bench.visit import steps
from bench.visit.browser import Browser, Request
from services.admin.audit.orders.orders import ORDERS
from services.orders.records.orders import decode_order
from services.shared.emails.rendering import SHOP_URL
from tests.campaigns.runner import run_concurrently
from tests.campaigns.upgrade.deployment import Deployment

SKU: Final = "teapot"  # only these visitors buy it, which identifies their orders
_PUBLIC_PORT: Final = int(SHOP_URL.rpartition(":")[2])  # appears only in headers
_GUESTS: Final = 2
_PAUSE_S: Final = 0.5  # between purchases, which leaves enough of two cores for restarts
_STAFF_PAGES: Final = ("/staff", "/staff/orders", "/staff/products", "/staff/customers", "/staff/jobs")
_UNAVAILABLE_TEXT: Final = b"temporarily unavailable"  # also shown with status 200, if only part of a page is missing


class Visitor(Browser):
    """A browser that sends each request to a random replica, so that cookies, forms and styles cross releases."""

    def __init__(self, deployment: Deployment, number: int) -> None:
        super().__init__(Connection(_PUBLIC_PORT, client_address(number)))
        self._deployment = deployment

    async def open(self, kind: str, path: str, form: bytes | None = None) -> None:
        self._cache.clear()  # fetch the stylesheet of every page
        await super().open(kind, path, form)

    async def _send(self, request: Request) -> Response:
        replica = self._deployment.choose_replica("pages")
        release = replica.release
        self._connection = Connection(replica.proxy_port, self._connection.source)
        with closing(self._connection):
            response = await super()._send(request)
        if response.status < 400 and _UNAVAILABLE_TEXT not in response.content:
            return response
        self.path = request.path
        self.page = response.content
        raise self._failure(f"showed an error with status {response.status} on {replica.name} of {release.name}")


class Visitors:
    """All visitors. `orders` has the page of each purchase."""

    def __init__(self, deployment: Deployment) -> None:
        self.orders: list[str] = []
        self.is_open = False
        self._deployment = deployment
        self._numbers = itertools.count()

    @asynccontextmanager
    async def checking_orders(self, store: kvstore.Client) -> AsyncIterator[None]:
        """Check that each purchase in the block creates exactly one order."""
        self.orders.clear()
        earlier = await _stored_purchases(store)
        yield
        created = await _stored_purchases(store) - earlier
        assert self.orders, "nobody bought anything"
        assert sorted(created) == sorted(self.orders), f"{len(self.orders)} purchases created {len(created)} orders"

    def new_guest(self) -> Visitor:
        return Visitor(self._deployment, next(self._numbers))

    async def sign_in(self, email: str, password: str) -> Visitor:
        visitor = self.new_guest()
        await steps.sign_in(visitor, email, password)
        return visitor

    async def run(self, customers: list[Visitor], staff: Visitor) -> None:
        """Buy and use the back office while `is_open` is set. Raises BenchError."""
        guests = [self._buy_as_guests() for _ in range(_GUESTS)]
        await run_concurrently(*guests, *map(self._buy_as_customer, customers), self._use_back_office(staff))

    async def _buy_as_guests(self) -> None:
        while self.is_open:
            guest = self.new_guest()
            await self.open_checkout(guest)
            await self.pay(guest)
            await asyncio.sleep(_PAUSE_S)

    async def _buy_as_customer(self, customer: Visitor) -> None:
        while self.is_open:
            await customer.open("account", "/account")
            assert customer.path == "/account", "a customer was signed out"
            await self.open_checkout(customer)
            await self.pay(customer)
            await asyncio.sleep(_PAUSE_S)

    async def _use_back_office(self, staff: Visitor) -> None:
        while self.is_open:
            for path in (*_STAFF_PAGES, *(f"/staff{order}" for order in self.orders[-1:])):
                await staff.open("back office", path)
                assert staff.path == path, f"staff were redirected from {path} to {staff.path}"
            await asyncio.sleep(_PAUSE_S)

    async def open_checkout(self, visitor: Visitor) -> None:
        await visitor.open("search", f"/products?q={SKU}")
        await steps.add_to_cart(visitor, f"/products/{SKU}")
        await steps.open_checkout(visitor)

    async def pay(self, visitor: Visitor) -> None:
        """Submit the open checkout form, and wait until the order's page shows the payment."""
        async with asyncio.timeout(PATIENCE_S):
            await steps.order_and_pay(visitor, f"{uuid.uuid4().hex}@example.com")
        self.orders.append(visitor.path.partition("?")[0])


async def _stored_purchases(store: kvstore.Client) -> set[str]:
    """Return the page of every order for `SKU` in the store."""
    orders = [decode_order(record.value) async for record in store.scan(prefix=ORDERS)]
    return {f"/orders/{order.id}" for order in orders if order.lines[0].sku.lower() == SKU}
