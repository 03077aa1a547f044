"""Fixtures for an order service that delivers webhooks on a fake clock, and for a receiver."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any

import pytest
from aiohttp import ClientResponse, web
from aiohttp.test_utils import RawTestServer

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.records.public_events import EVENT_LOG
from services.shared.events import delivery
from services.shared.events.delivery import Delivery
from services.shared.events.records import SubscriberKeys, decode_progress
from services.shared.events.rounds import DecryptStrings
from services.shared.store.owners import Service
from tests.support.shop.shop import Clock, Person, Shop

Responder = Callable[[web.BaseRequest, dict[str, Any]], Awaitable[web.StreamResponse]]


@dataclass
class Receiver:
    """A webhook receiver for numbered test events.

    `requests` records the headers and body of every request, and `delivered` the numbers of the acknowledged events.
    Numbers in `failing` get a 500 response. Set `responder` to override the response.
    """

    url: str = ""
    requests: list[tuple[dict[str, str], bytes]] = field(default_factory=list)
    delivered: list[int] = field(default_factory=list)
    failing: set[int] = field(default_factory=set)
    responder: Responder | None = None

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests.append((dict(request.headers), await request.read()))
        event = await request.json()
        if self.responder is not None:
            return await self.responder(request, event)
        if event["data"]["n"] in self.failing:
            return web.Response(status=500)
        self.delivered.append(event["data"]["n"])
        return web.Response(status=204)


@dataclass
class Publisher:
    shop: Shop
    admin: Person
    delivery: Delivery
    clock: Clock

    async def emit(self, *events: tuple[int, int], type_: str = "order.confirmed") -> int:
        """Write one event per `(order_id, number)` pair in a single transaction, and return its revision."""
        append = EVENT_LOG.append(*((type_, f"orders/{order}", {"n": n}) for order, n in events))
        return (await self.shop.store.txn(success=[append])).revision

    async def request(self, method: str, path: str, body: dict[str, Any] | None = None) -> ClientResponse:
        return await self.shop.orders.request(
            method, f"/v1/subscriptions{path}", json=body, headers=self.admin.command_headers()
        )

    async def request_ok(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        response = await self.request(method, path, body)
        assert response.status < 300, await response.text()
        return await response.json()

    async def subscribe(self, **fields: Any) -> Any:
        return await self.request_ok("POST", "", {"name": "Books", **fields})

    async def wait_until_idle(self, name: int | str) -> None:
        """Wait until delivery has processed every event for a subscriber and no retry is due."""

        async def is_idle() -> bool:
            record = await self.shop.store.get(SubscriberKeys(Service.ORDERS, name).progress)
            assert record is not None
            progress = decode_progress(record.value)
            is_due = 0 < progress.retry_ms <= self.clock.now_ms()
            return not is_due and not (await EVENT_LOG.read(self.shop.store, progress.cursor, 1)).events

        await until(is_idle, PATIENCE_S, "delivery to become idle", poll_s=0.01)


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    instance = Receiver()
    async with RawTestServer(instance.handle) as server:
        instance.url = str(server.make_url("/hook"))
        yield instance


@pytest.fixture
async def publisher(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Publisher]:
    clock = Clock()
    deliveries = []
    clock.stop()

    def with_clock(
        service_store: kvstore.Client, *_: object, decrypt_strings: DecryptStrings, **__: object
    ) -> Delivery:
        deliveries.append(
            Delivery(
                service_store, EVENT_LOG, (), [ip_network("127.0.0.1")], clock.now_ms, decrypt_strings=decrypt_strings
            )
        )
        return deliveries[0]

    monkeypatch.setattr("services.orders.app.Delivery", with_clock)
    monkeypatch.setattr(delivery, "POLL_EVERY_S", 0.03)  # only polling notices that the fake clock has jumped
    async with Shop(store, with_users=False) as shop:
        yield Publisher(shop, await shop.admin(), deliveries[0], clock)
