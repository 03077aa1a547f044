"""The system under test: both services, the sandbox provider and a worker, on an embedded store with sample data."""

from __future__ import annotations

import asyncio
import itertools
import re
import socket
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final
from unittest.mock import patch

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer, get_unused_port_socket

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.process import sandbox
from demo.seed.drawings import image_for
from services.admin.audit.run import Report, audit
from services.contracts.catalogue.products import EXAMPLE_SKU
from services.orders.app import Settings as OrdersSettings
from services.orders.app import create_app as create_orders
from services.orders.jobs import OrderJobs
from services.orders.providers.provider import Provider
from services.shared.auth import tokens as access_tokens
from services.shared.auth.tokens import Audience, Role, Scope
from services.shared.emails.mailers import FileMailer
from services.shared.serving.app import METRICS
from services.shared.serving.runner import ServiceRunner
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from services.users.app import create_app as create_users
from services.users.authentication.signing_keys import SigningKeys
from services.users.records import Session, encode, session_key
from services.users.service import Settings, create_staff
from tests.support.shop.programs import client_for, service_clients
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET, psp_options
from tests.support.stores import embedded_store

SERVICES: Final = ("users", "orders")
SCOPES: Final = tuple(scope.value for scope in Scope)  # each stands for an API key with only this scope
CALLERS: Final = ("nobody", *SCOPES, *(role.value for role in Role))
# These match the OpenAPI examples, so that requests generated from them hit existing records.
_EMAIL: Final = "ada@example.com"
_PASSWORD: Final = "correct horse battery staple"
_SKUS: Final = (EXAMPLE_SKU, "0", "A")
_ADDRESS: Final = {"name": "Ada", "line1": "1 Street", "postal_code": "12345", "city": "Town", "country": "DE"}
_REQUEST_COUNT_PATTERN: Final = re.compile(
    r'http_request_seconds_count\{method="(.+)",path="(.+)",status="(\d+)"\} (\d+)'
)


class FuzzedShop:
    """Runs the shop in `async with`. `known_values` holds each service's existing path parameter values."""

    def __init__(self, path: Path, token_ttl_s: float) -> None:
        self.path = path
        self._token_ttl_s = token_ttl_s
        self._urls: dict[str, str] = {}
        self._apps: dict[str, web.Application] = {}
        self._tokens: dict[tuple[str, str], str] = {}
        self.known_values: dict[str, dict[str, list[int | str]]] = {"users": {"id": []}, "orders": {}}
        self._stack = AsyncExitStack()
        self._keys = itertools.count(1)

    async def __aenter__(self) -> FuzzedShop:
        async with AsyncExitStack() as stack:
            stack.enter_context(patch.object(access_tokens, "TOKEN_TTL_S", int(self._token_ttl_s)))
            stack.enter_context(patch.object(access_tokens, "RECENT_SIGN_IN_S", int(self._token_ttl_s)))
            store = await stack.enter_async_context(embedded_store(self.path / "store"))
            await stack.enter_async_context(service_clients(store))
            # Reserve the port now, because the provider needs the webhook URL before the service starts.
            listener = stack.enter_context(get_unused_port_socket("127.0.0.1"))
            webhooks = f"http://127.0.0.1:{listener.getsockname()[1]}/v1/webhooks/sandbox"
            psp = TestServer(await stack.enter_async_context(sandbox(psp_options(self.path, webhook_url=webhooks))))
            await psp.start_server()
            stack.push_async_callback(psp.close)

            def open_provider(session: aiohttp.ClientSession) -> Provider:
                return SandboxProvider(session, str(psp.make_url("")), API_KEY, [WEBHOOK_SECRET], timeout_s=2.0)

            users_settings = Settings(requires_second_factor=False, mailer=FileMailer(str(self.path / "mail")))
            await self._serve(
                stack,
                "users",
                create_users(client_for(store, "users"), settings=users_settings),
                get_unused_port_socket("127.0.0.1"),
            )
            orders_settings = OrdersSettings(users_url=self.url("users"), providers=[open_provider])
            await self._serve(
                stack, "orders", create_orders(client_for(store, "orders"), settings=orders_settings), listener
            )
            session = await stack.enter_async_context(aiohttp.ClientSession())
            self._store = store
            self._provider = SandboxProvider(session, str(psp.make_url("")), API_KEY, [WEBHOOK_SECRET], timeout_s=10.0)
            worker_store = client_for(store, "worker")
            jobs = OrderJobs(worker_store, open_provider(session))
            worker_task = asyncio.create_task(
                Worker(worker_store, queue_of(Service.ORDERS), jobs.handlers, on_dead_letter=jobs.on_dead_letter).run()
            )
            stack.push_async_callback(_stop, worker_task)
            await self._create_accounts(store)
            await self._populate()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def url(self, service: str) -> str:
        return self._urls[service]

    def headers(self, caller: str, service: str = "orders") -> dict[str, str]:
        return {"Authorization": f"Bearer {self._tokens[caller, service]}"} if (caller, service) in self._tokens else {}

    async def document(self, service: str) -> dict[str, dict[str, dict[str, Any]]]:
        async with aiohttp.ClientSession() as session, session.get(f"{self.url(service)}/openapi.json") as response:
            document: dict[str, dict[str, dict[str, Any]]] = await response.json()
            return document

    async def response_counts(self, service: str) -> Counter[tuple[str, str, int]]:
        """Return the number of responses for each (method, path, status)."""
        samples = _REQUEST_COUNT_PATTERN.findall(self._apps[service][METRICS].text().decode())
        return Counter({(method, path, int(status)): int(count) for method, path, status, count in samples})

    async def run_audit(self) -> Report:
        return await audit(self._store, self._provider)

    async def _serve(self, stack: AsyncExitStack, name: str, app: web.Application, listener: socket.socket) -> None:
        runner = ServiceRunner(app)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.SockSite(runner, listener).start()
        host, port = runner.addresses[0][:2]
        self._urls[name] = f"http://{host}:{port}"
        self._apps[name] = app

    async def _create_accounts(self, store: kvstore.Client) -> None:
        """Create an account and tokens for each role.

        The tokens carry no session id, so the fuzzer cannot revoke them. Staff requests require a session record, so
        one is stored under the empty id.
        """
        key = await SigningKeys(store).current()
        for role in Role:
            # Staff use the example password, so that requests that re-authenticate succeed too, including erasure.
            password = _PASSWORD if role is Role.STAFF else f"the {role}'s own"
            user = await create_staff(store, f"{role}@example.com", password, "Ada", 36, role, replace=False)
            self._tokens[role.value, "users"] = key.sign(user.id, role, audience=Audience.USERS)
            self._tokens[role.value, "orders"] = key.sign(user.id, role)
            session = Session("", user.id, now_ms(), now_ms(), now_ms(), "", "", "", "", "")
            await store.put(session_key(user.id, ""), encode(session))
            self.known_values["users"]["id"].append(user.id)
        await create_staff(store, _EMAIL, _PASSWORD, "Ada", 36, Role.CUSTOMER, replace=False)

    async def _populate(self) -> None:
        """Create API keys, stocked products, a picture, carts, and orders in states that fuzzing rarely reaches."""
        async with aiohttp.ClientSession(self.url("orders")) as session:
            for scope in SCOPES:
                key = await self._post(session, "admin", "/v1/api-keys", name=scope, scopes=[scope])
                self._tokens[scope, "orders"] = key["secret"]
            products = []
            for sku in _SKUS:
                product = {"name": f"A {sku}", "price": 1250, "currency": "EUR"}
                async with session.put(f"/v1/products/{sku}", json=product, headers=self.headers("staff")) as response:
                    assert response.status == 201, await response.text()
                    products.append(await response.json())
                await self._post(session, "staff", f"/v1/products/{sku}/stock", delta=1_000_000, reason="received")
            path = f"/v1/catalogue/products/{products[0]['product_id']}/pictures"
            image = image_for("A blue mug")
            async with session.post(path, data=image, headers=self.headers("staff")) as response:
                assert response.status == 200, await response.text()
                hashes = [picture["hash"] for picture in (await response.json())["pictures"]]
            category = await self._post(session, "staff", "/v1/categories", name="Tea & Coffee")
            orders = [await self._create_order(session, state) for state in range(_LAST_STATE + 1) for _ in range(2)]
            carts = [(await self._post(session, "customer", "/v1/carts"))["id"] for _ in range(2)]
        self.known_values["orders"] = {
            "id": [*orders, *carts, *(product["product_id"] for product in products), category["id"]],
            "sku": [*_SKUS],
            "handle": [product["handle"] for product in products],
            "hash": hashes,
            "attempt": [1],
            "number": [1],
        }

    async def _create_order(self, session: aiohttp.ClientSession, state: int) -> int:
        """Create an order in `state`: 0 placed, 1 paid, 2 shipped, 3 delivered, 4 return requested or 5 approved."""
        lines = [{"sku": EXAMPLE_SKU, "quantity": 5}]
        placed = await self._post(session, "customer", "/v1/orders", lines=lines, ship_to=_ADDRESS)
        order_path = f"/v1/orders/{placed['id']}"
        if state >= 1:
            await self._post(session, "customer", f"{order_path}/payments", token="tok_ok")

            async def is_paid() -> bool:
                async with session.get(order_path, headers=self.headers("customer")) as response:
                    return bool((await response.json())["payment_status"] == "paid")

            await until(is_paid, PATIENCE_S, f"{order_path} to be paid", poll_s=0.01)
        if state >= 2:
            await self._post(session, "staff", f"{order_path}/shipments", lines=lines, carrier="Post", tracking="1")
        if state >= 3:
            await self._post(session, "staff", f"{order_path}/shipments/1/deliver")
        if state >= 4:
            await self._post(session, "customer", f"{order_path}/returns", lines=lines, reason="too blue")
        if state >= _LAST_STATE:
            await self._post(session, "staff", f"{order_path}/returns/1/approve", note="as it says")
        return int(placed["id"])

    async def _post(self, session: aiohttp.ClientSession, caller: str, path: str, **body: Any) -> Any:
        headers = {**self.headers(caller), "Idempotency-Key": f"first-{next(self._keys)}", "If-Match": "*"}
        async with session.post(path, json=body or None, headers=headers) as response:
            assert response.status in (200, 201), f"{path}: {await response.text()}"
            return await response.json()


_LAST_STATE: Final = 5


async def _stop(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
