"""The buyers of a limited release, who wait for its start. bench/README.md describes them."""

from __future__ import annotations

import re
import time
from contextlib import closing

from bench.crowd.visitors import ABANDONED, SOLD_OUT, VisitEnded, Visitor
from bench.sale.connections import Connection
from bench.visit import steps
from demo.sandbox.adapter import PAGE

_PAYING_S = 10  # on the hosted page, with a saved card
_CHECKOUT_MARKER = b"Order and pay"
_ORDER_PATH = re.compile(r"/orders/\d+")
_HOSTED_PAGE_URL = re.compile(rb'href="http://[^/"]+:(\d+)(/actions/[^"]+)"')
_APPROVAL = b"decision=approve"


class Fan(Visitor):
    """A person who waits on the product's page for the start, and pays on the provider's hosted page.

    A hammerer also tries the button on arrival. `started_at` is when they press it after the start.
    """

    async def _reach_checkout(self, product_path: str) -> None:
        await self.open("product", product_path)
        if self.is_aggressive and time.monotonic() < self._observations.opens_at:
            await self._press_buy()
        if _CHECKOUT_MARKER not in self.page:
            await self._sleep(max(0, self._observations.opens_at + self._timing.reaction_s - time.monotonic()))
            self.started_at = time.monotonic()
            await self._press_buy()

    async def _submit_order(self) -> None:
        await steps.submit_order(self, self._email, {"way": PAGE.name})
        if not (order_path := _ORDER_PATH.match(self.path)):
            raise self._failure("is not an order's page")
        while not (url := _HOSTED_PAGE_URL.search(self.page)):  # the provider is slow; bounded by the caller's timeout
            await self._wait_to_reload()
            await self.open("order", f"{order_path[0]}/to-bank")
        if self.will_abandon:
            raise VisitEnded(ABANDONED)
        await self._sleep(_PAYING_S)
        self.ordered_at = time.monotonic()
        await self.open("order", await self._approve_payment(int(url[1]), url[2]))

    async def _approve_payment(self, port: int, path: bytes) -> str:
        """Submit the hosted page's form, and return the path in the shop that it redirects to."""
        request = b"POST %b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % (path, len(_APPROVAL))
        with closing(Connection(port)) as provider:
            response = await provider.send(request + _APPROVAL)
        if not response.location:
            raise self._failure(f"led to a hosted page that returned status {response.status}")
        return self._resolve_url(self.path, response.location)


class PageBot(Visitor):
    """A bot that presses the button until it reaches the checkout, even before the start or after "sold out"."""

    async def _reach_checkout(self, product_path: str) -> None:
        while True:  # bounded by the caller's timeout
            try:
                await super()._reach_checkout(product_path)
            except VisitEnded as ending:
                if str(ending) != SOLD_OUT or not self._observations.may_units_return:
                    raise
                self.path = "/"  # so that the next attempt reloads the product's page
            if _CHECKOUT_MARKER in self.page:
                return
            await self._sleep(self._timing.retry_s)
