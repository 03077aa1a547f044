"""Bots that try to jump the queue by ordering through the API."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from typing import Any

import msgspec

from bench.common.results import BenchError
from bench.crowd.visitors import SOLD_OUT, Visitor
from demo.sandbox.adapter import CARD

_SHIP_TO = {"name": "Ben Roth", "line1": "Gartenweg 2", "postal_code": "10115", "city": "Berlin", "country": "DE"}
_RETRY_AFTER = re.compile(rb"\r\nretry-after: *(\d+)", re.IGNORECASE)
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
            status, head, content = await asyncio.wait_for(self._exchange(request), self._timing.patience_s)
            self._observations.count_attempt_if_early()
            if status < 300:
                return msgspec.json.decode(content)
            is_unavailable = any(code in content for code in _NO_UNIT_CODES)
            if is_unavailable and not self._observations.may_units_return:
                return None
            retry_after = _RETRY_AFTER.search(head)
            if status < 500 and not (retry_after or is_unavailable):
                raise BenchError(f"{line} returned status {status}: {content[:400]!r}")
            delay_s: float = int(retry_after[1]) if retry_after else _RETRY_DELAY_S
            if self.is_aggressive:
                delay_s = self._timing.retry_s
            await self._sleep(max(0, min(delay_s, gives_up_at - time.monotonic())))
        raise TimeoutError

    async def _exchange(self, request: bytes) -> tuple[int, bytes, bytes]:
        """Return the response's status, head and body. A broken connection counts as a 502."""
        try:
            if self._connection.transport is None:
                await self._connection.open(self._port)
            return await self._connection.send(request)
        except OSError:
            self._connection.close()
            return 502, b"", b""
