"""Bots that try to jump the queue by ordering through the API."""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Any

import msgspec

from bench.common.results import BenchError
from bench.crowd.visitors import BROKEN_CONNECTION, SOLD_OUT, Visitor
from bench.sale.connections import Response
from demo.sandbox.adapter import CARD

_SHIP_TO = {"name": "Ben Roth", "line1": "Gartenweg 2", "postal_code": "10115", "city": "Berlin", "country": "DE"}
_NO_UNIT_CODES = (b'"insufficient_stock"', b'"release_waiting"', b'"release_full"')
_RETRY_DELAY_S = 1.0  # after an error without `Retry-After`, and while the payment is pending


class ApiBot(Visitor):
    """An API client that knows nothing of the queue: it keeps no cookies, and only repeats its request."""

    async def order(self, sku: str, host: str, prefix: str) -> None:
        """Buy one unit from the order API at this host name and path prefix, and record the outcome as `buy` does."""
        self.started_at = time.monotonic()
        await self._attempt(self._order(sku, host, prefix))

    async def _order(self, sku: str, host: str, prefix: str) -> None:
        body = {
            "lines": [{"sku": sku, "quantity": 1}],
            "ship_to": _SHIP_TO,
            "contact": {"email": self._email, "language": "en"},
            "payment": {"provider": CARD.name, "token": "tok_ok"},
        }
        headers = {"Host": host, "Content-Type": "application/json", "Idempotency-Key": secrets.token_hex(16)}
        path = "/v1/orders" if self._account else "/v1/guest-orders"
        reply = await self._call(f"POST {prefix}{path}", headers, msgspec.json.encode(body), self._wait_timeout_s())
        if reply is None:
            self._end(SOLD_OUT)
            return
        self.ordered_at = time.monotonic()
        order = reply if self._account else reply["order"]
        headers = {"Host": host} if self._account else {"Host": host, "Authorization": f"Bearer {reply['token']}"}
        async with asyncio.timeout(self._timing.patience_s):
            while not order["captured"]:
                await self._sleep(_RETRY_DELAY_S)
                order = await self._call(f"GET {prefix}/v1/orders/{order['id']}", headers, b"", self._timing.patience_s)
        self.order_id = int(order["id"])

    async def _call(self, line: str, headers: dict[str, str], body: bytes, retry_for_s: float) -> Any:
        """Repeat a request unchanged until it is served, and return its JSON, or None if the product is sold out.

        A request in flight may outlast `retry_for_s`, because it may place an order. Raises BenchError or TimeoutError.
        """
        gives_up_at = time.monotonic() + retry_for_s
        while time.monotonic() < gives_up_at:
            if self._account:  # a run may outlast a token
                headers = headers | {"Authorization": f"Bearer {self._account.new_token()}"}
            fields = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            request = f"{line} HTTP/1.1\r\n{fields}Content-Length: {len(body)}\r\n\r\n".encode() + body
            response = await asyncio.wait_for(self._exchange(request), self._timing.patience_s)
            self._observations.count_attempt_if_early()
            if response.status < 300:
                return msgspec.json.decode(response.body)
            is_unavailable = any(code in response.body for code in _NO_UNIT_CODES)
            if is_unavailable and not self._observations.may_units_return:
                return None
            if response.status < 500 and response.retry_after_s is None and not is_unavailable:
                raise BenchError(f"{line} returned status {response.status}: {response.body[:400]!r}")
            delay_s = self._retry_delay_s(response, _RETRY_DELAY_S)
            await self._sleep(max(0, min(delay_s, gives_up_at - time.monotonic())))
        raise TimeoutError

    async def _exchange(self, request: bytes) -> Response:
        try:
            return await self._connection.send(request)
        except OSError:
            self._connection.close()
            return BROKEN_CONNECTION
