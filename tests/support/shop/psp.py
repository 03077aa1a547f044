"""An in-process sandbox provider, with its adapter and a webhook receiver."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer
from multidict import CIMultiDictProxy

from bench.rig import patience
from bench.rig.cluster import until
from bench.rig.environment import SECRETS
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.failures import Settings
from demo.sandbox.process import Options, sandbox
from services.orders.providers.provider import Authorise, Charge, Lookup, Operation, Result, Succeeded, request_key
from services.shared.events.signatures import encode_secret

API_KEY, WEBHOOK_SECRET = SECRETS["SANDBOX_PSP_API_KEY"], encode_secret(SECRETS["SANDBOX_PSP_WEBHOOK_SECRETS"].encode())
# For requests that are expected to time out. Real responses take a few milliseconds.
SHORT_TIMEOUT_S = 0.3
_order_ids = count(1)


def psp_options(path: Path, **overrides: Any) -> Options:
    return Options(**{"data_dir": path / "psp", "api_key": API_KEY, "webhook_secrets": (WEBHOOK_SECRET,), **overrides})


def payment_request(token: str = "tok_ok", amount: int = 1000, *, order: int | None = None) -> Authorise:
    key = request_key(next(_order_ids) if order is None else order, 1, Operation.AUTHORISE)
    return Authorise(key=key, amount=amount, currency="EUR", token=token, reference="Order 0A2C-4E6G")


def operation_key(authorise: Authorise, operation: Operation, number: int = 1) -> str:
    """Return the request key for another operation on the same payment."""
    order, attempt, _ = authorise.key.split(":")
    return request_key(int(order), int(attempt), operation, number)


class Merchant:
    """Records webhooks. It responds with the next status in `statuses`, or 204 once those run out."""

    def __init__(self) -> None:
        self.deliveries: list[tuple[CIMultiDictProxy[str], bytes]] = []
        self.statuses: list[int] = []
        app = web.Application()
        app.add_routes([web.post("/webhooks", self._receive)])
        self.server = TestServer(app)

    @property
    def events(self) -> list[tuple[str, str]]:
        events = [json.loads(body) for _, body in self.deliveries]
        return [(event["type"], event["key"]) for event in events]

    async def wait_for_deliveries(self, number: int) -> None:
        await patience.until(lambda: len(self.deliveries) >= number)

    async def _receive(self, request: web.Request) -> web.Response:
        self.deliveries.append((request.headers, await request.read()))
        return web.Response(status=self.statuses.pop(0) if self.statuses else 204)


class Psp:
    """The sandbox provider as an async context manager. Extra keyword arguments are passed to `Settings`.

    To simulate a restart, exit the block and open a new `Psp` on the same directory.
    """

    def __init__(self, path: Path, *, wants_webhooks: bool = True, **settings: Any) -> None:
        self._path = path
        self._wants_webhooks = wants_webhooks
        self._settings = Settings(**settings)
        self._stack = AsyncExitStack()
        self.merchant = Merchant()

    async def __aenter__(self) -> Psp:
        async with AsyncExitStack() as stack:
            await self.merchant.server.start_server()
            stack.push_async_callback(self.merchant.server.close)
            url = str(self.merchant.server.make_url("/webhooks")) if self._wants_webhooks else ""
            options = psp_options(self._path, webhook_url=url, settings=self._settings)
            self.server = TestServer(await stack.enter_async_context(sandbox(options)))
            await self.server.start_server()
            stack.push_async_callback(self.server.close)
            self.session = await stack.enter_async_context(aiohttp.ClientSession())
            self._stack = stack.pop_all()
        self.url = str(self.server.make_url("/")).rstrip("/")
        self.provider = self.connect()
        self.short_timeout_provider = self.connect(timeout_s=SHORT_TIMEOUT_S)
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def connect(self, *, api_key: str = API_KEY, timeout_s: float = PATIENCE_S) -> SandboxProvider:
        return SandboxProvider(self.session, self.url, api_key, [WEBHOOK_SECRET], timeout_s=timeout_s)

    async def request(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {API_KEY}", **options.pop("headers", {})}
        async with self.session.request(method, self.url + path, headers=headers, **options) as response:
            return response.status, await response.json()

    async def counts(self, category: str) -> dict[str, int]:
        _, counts = await self.request("GET", "/control/counts")
        category_counts: dict[str, int] = counts[category]
        return category_counts

    async def wait_for_webhooks(self, **expected: int) -> None:

        async def matches() -> bool:
            counts = await self.counts("webhooks")
            return {name: counts.get(name, 0) for name in expected} == expected

        await until(matches, PATIENCE_S, f"webhooks {expected}", poll_s=0.01)

    async def authorise(self, request: Authorise) -> Charge:
        """Authorise a payment, which must succeed immediately, and return its charge."""
        result = await self.provider.authorise(request)
        assert isinstance(result, Succeeded), result
        return result.charge


async def wait_for_result(provider: SandboxProvider, key: str) -> Result:
    results: list[Result] = []

    async def has_result() -> bool:
        result = await provider.find(Lookup(key))
        results.extend([result] if result is not None else [])
        return bool(results)

    await until(has_result, PATIENCE_S, f"the result of {key}", poll_s=0.01)
    return results[0]
