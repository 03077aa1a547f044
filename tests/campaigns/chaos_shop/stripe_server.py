"""A fake Stripe with a payment page, real webhook deliveries and random failures.

It runs inside the campaign's process, so it is never killed. When it drops a response it also forgets the idempotency
key, so a shop that retries without checking first would refund twice.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from services.orders.providers.provider import LIST_MAX
from tests.support.fakes.fake_stripe import FakeStripe, Json, error_body, signed_webhook

RATE_LIMITED: Final = "Stripe responds 429"
SERVER_ERROR: Final = "Stripe responds 500"
RESPONSE_LOST: Final = "Stripe loses a response, and forgets the idempotency key"
REFUND_RESPONSE_LOST: Final = "Stripe loses the response to a refund, and forgets the idempotency key"
PAID_WHILE_EXPIRING: Final = "a customer pays while the shop closes Stripe's page"
WEBHOOK_LATE: Final = "a Stripe webhook is late"
WEBHOOK_LOST: Final = "a Stripe webhook is lost"
WEBHOOK_DUPLICATED: Final = "a Stripe webhook is delivered twice"
# The probability of each failure per opportunity. Refunds and expired sessions are rare, so their rates are higher.
RATES: Final = {
    RATE_LIMITED: 0.02,
    SERVER_ERROR: 0.02,
    RESPONSE_LOST: 0.1,
    REFUND_RESPONSE_LOST: 0.3,
    PAID_WHILE_EXPIRING: 0.4,
    WEBHOOK_LATE: 0.1,
    WEBHOOK_LOST: 0.15,
    WEBHOOK_DUPLICATED: 0.1,
}
_WEBHOOK_DELAY_S: Final = 10.0
_WEBHOOK_RETRY_DELAY_S: Final = 1.0
_TIMEOUT: Final = aiohttp.ClientTimeout(10.0)


class FailingStripe(FakeStripe):
    """A `FakeStripe` that injects failures and tallies them in `counts`.

    `violations` lists requests that a correct shop would never send, and valid webhooks that the shop rejected.
    """

    def __init__(self, session: aiohttp.ClientSession, seed: int) -> None:
        super().__init__(session, "")
        self.page_size = LIST_MAX
        self.rates = dict(RATES)
        self.counts: Counter[str] = Counter()
        self.violations: list[str] = []
        self.shop_urls: Sequence[str] = ()
        self.deliveries: set[asyncio.Task[None]] = set()
        self._rng = Random(f"{seed} stripe")

    @classmethod
    @asynccontextmanager
    async def open(cls, session: aiohttp.ClientSession, seed: int) -> AsyncIterator[FailingStripe]:
        self = cls(session, seed)
        app = web.Application()
        app.router.add_post("/pay/{session}", self._handle_payment_page)
        app.router.add_route("*", "/v1/{path:.*}", self._handle_api_request)
        async with TestServer(app) as server:
            self.url = str(server.make_url("")).rstrip("/")
            try:
                yield self
            finally:
                for task in self.deliveries:
                    task.cancel()
                await asyncio.gather(*self.deliveries, return_exceptions=True)

    def _should_inject(self, failure: str) -> bool:
        """Decide whether to inject a failure. The first opportunity is always taken, so that no campaign misses it."""
        inject = failure in self.rates and (not self.counts[failure] or self._rng.random() < self.rates[failure])
        self.counts[failure] += inject
        return inject

    async def _handle_payment_page(self, request: web.Request) -> web.Response:
        """Accept the same form as the sandbox's payment page. As on Stripe, a decline leaves the session open."""
        form = await request.post()
        session = self.sessions[request.match_info["session"]]
        if session["status"] != "open":
            return web.Response(status=410)
        if form["decision"] == "approve":
            await self.pay(session["url"])
        return web.Response()

    async def _handle_api_request(self, request: web.Request) -> web.Response:
        await request.read()
        for failure, status in ((RATE_LIMITED, 429), (SERVER_ERROR, 500)):
            if self._should_inject(failure):
                return web.json_response(error_body(failure, "api_error"), status=status)
        if request.path.endswith("/expire"):
            session = self.sessions[request.path.split("/")[-2]]
            if session["status"] == "open" and self._should_inject(PAID_WHILE_EXPIRING):
                await self.pay(session["url"])
        try:
            response = await self.handle(request)
        except (AssertionError, LookupError, ValueError) as error:
            self.violations.append(f"{request.method} {request.path_qs}: {error!r}")
            raise
        self.exchanges.clear()
        self.headers.clear()
        failure = REFUND_RESPONSE_LOST if request.path == "/v1/refunds" else RESPONSE_LOST
        if request.method == "POST" and response.status == 200 and self._should_inject(failure):
            del self.keys[request.headers["Idempotency-Key"]]
            return web.Response(status=504)  # as a proxy would respond
        return response

    def _create_session(self, params: Json) -> Json:
        session = super()._create_session(params)
        session["url"] = f"{self.url}/pay/{session['id']}"
        return session

    def _write(self, path: str, params: Json) -> Json:
        """Apply a write and emit its events, which Stripe also sends for the shop's own requests."""
        resource = super()._write(path, params)
        if resource["object"] == "refund":
            self._emit(
                "charge.refunded", self.ledger.objects["payment_intents"][params["payment_intent"]]["latest_charge"]
            )
            self._emit("refund.updated", resource)
        elif path.endswith("/capture"):
            self._emit("charge.captured", resource["latest_charge"])
        elif path.endswith("/cancel"):
            self._emit("payment_intent.canceled", resource)
        return resource

    def _emit(self, kind: str, subject: Json) -> None:
        super()._emit(kind, subject)
        if self._should_inject(WEBHOOK_LOST):
            return
        for _ in range(2 if self._should_inject(WEBHOOK_DUPLICATED) else 1):
            delay_s = _WEBHOOK_DELAY_S if self._should_inject(WEBHOOK_LATE) else 0.0
            task = asyncio.create_task(self._deliver(self.events[-1], delay_s))
            self.deliveries.add(task)
            task.add_done_callback(self.deliveries.discard)

    async def _deliver(self, event: Json, delay_s: float) -> None:
        """Deliver a webhook, retrying while the shop is unreachable or overloaded."""
        await asyncio.sleep(self._rng.uniform(0.5, 1.0) * delay_s)
        while True:
            url, (headers, body) = f"{self._rng.choice(self.shop_urls)}/v1/webhooks/stripe", signed_webhook(event)
            headers["Content-Type"] = "application/json"
            with suppress(aiohttp.ClientError, TimeoutError, OSError):
                async with self.session.post(url, data=body, headers=headers, timeout=_TIMEOUT) as response:
                    if response.status not in (429, 503):
                        if not response.ok:
                            self.violations.append(f"webhook {event['type']} was rejected: {await response.text()}")
                        return
            await asyncio.sleep(_WEBHOOK_RETRY_DELAY_S)
