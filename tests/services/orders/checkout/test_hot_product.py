"""Exactly the available stock is sold when 64 buyers compete for one product and the leader is killed mid-sale.

The buyers behave like clients on an unreliable network: they time out, some almost immediately, and retry with the same
idempotency key at the other of two order services. Some orders are sent to both services concurrently.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from bench.rig.cluster import Cluster
from bench.rig.shop import ServiceProcess
from services.shared.auth.tokens import Role
from tests.support.shop.shop import UNLIMITED_BUDGET, trusted_key

BUYER_COUNT = 64
STOCK = 500
ORDERS_BEFORE_KILL = 200  # orders placed before the leader is killed
TIMEOUT_S = 0.25  # roughly the length of an election, so that retries happen during it
SHORT_TIMEOUT_S = 0.002  # roughly the latency of an order, so that the client gives up mid-request
ATTEMPTS_MAX = 100  # per request, with a growing timeout: 20 minutes in total
SKU = "hot"


@dataclass
class Sale:
    """The responses received by all buyers."""

    urls: list[str]
    responses: dict[str, set[tuple[int, bytes]]] = field(default_factory=dict)  # by idempotency key
    resent: int = 0
    replayed: int = 0
    placed: set[str] = field(default_factory=set)  # idempotency keys
    errors: Counter[str] = field(default_factory=Counter)
    ready_to_kill: asyncio.Event = field(default_factory=asyncio.Event)


async def send(
    sale: Sale, session: aiohttp.ClientSession, token: str, key: str, first_url_index: int, timeout_s: float = TIMEOUT_S
) -> int:
    """Retry an order until it is accepted or rejected, and return the HTTP status."""
    headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": key}
    for attempt in range(ATTEMPTS_MAX):
        sale.resent += attempt > 0
        url = sale.urls[(first_url_index + attempt) % len(sale.urls)]
        try:
            async with session.post(
                f"{url}/v1/orders",
                json={"lines": [{"sku": SKU, "quantity": 1}]},
                headers=headers,
                timeout=aiohttp.ClientTimeout(TIMEOUT_S * attempt if attempt else timeout_s),
            ) as response:
                body = await response.read()
                sale.replayed += "Idempotent-Replayed" in response.headers
        except (aiohttp.ClientError, TimeoutError) as error:
            sale.errors[type(error).__name__] += 1
        else:
            if response.status in (201, 409):
                sale.responses.setdefault(key, set()).add((response.status, body))
                if response.status == 201:
                    sale.placed.add(key)
                if len(sale.placed) >= ORDERS_BEFORE_KILL:
                    sale.ready_to_kill.set()
                return response.status
            assert response.status == 503, body
            assert json.loads(body)["retryable"] is True
            sale.errors[json.loads(body)["code"]] += 1
        await asyncio.sleep(0.01)
    raise AssertionError(f"no final response for {key} after {ATTEMPTS_MAX} attempts: {sale.errors}")


async def buy_until_sold_out(sale: Sale, session: aiohttp.ClientSession, token: str, buyer: int) -> None:
    for number in itertools.count():
        key = f"buyer-{buyer}-order-{number}"
        timeout_s = SHORT_TIMEOUT_S if number % 3 == 1 else TIMEOUT_S
        statuses = [await send(sale, session, token, key, buyer, timeout_s)]
        if number % 5 == 0:  # also send another order to both services concurrently
            statuses = await asyncio.gather(
                *(send(sale, session, token, f"{key}-twice", buyer + copy) for copy in range(2))
            ) + statuses  # fmt: skip
        if 409 in statuses:
            return


@pytest.mark.integration
async def test_exactly_the_available_units_of_a_hot_product_are_sold(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, nodes=3) as cluster,
        ServiceProcess("orders", cluster.endpoints, tmp_path, "--users-url=") as service_a,
        ServiceProcess("orders", cluster.endpoints, tmp_path, "--users-url=") as service_b,
        cluster.client() as store,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
    ):
        key = await trusted_key(store)
        await store.txn(success=[UNLIMITED_BUDGET])  # these buyers never pay
        staff = {"Authorization": f"Bearer {key.sign(1, Role.STAFF, 'shift')}"}
        product = {"name": "The hot one", "price": 100, "currency": "EUR"}
        async with session.put(f"{service_a.url}/v1/products/{SKU}", json=product, headers=staff) as response:
            assert response.status == 201
        stock = {"delta": STOCK, "reason": "received"}
        headers = {**staff, "Idempotency-Key": "stock"}
        async with session.post(f"{service_b.url}/v1/products/{SKU}/stock", json=stock, headers=headers) as response:
            assert response.status == 201

        leader = await cluster.leader()
        sale = Sale([service_a.url, service_b.url])
        tokens = [key.sign(100 + buyer, Role.CUSTOMER) for buyer in range(BUYER_COUNT)]
        buyers = asyncio.gather(
            *(buy_until_sold_out(sale, session, token, buyer) for buyer, token in enumerate(tokens))
        )
        futures: list[asyncio.Future[Any]] = [buyers, asyncio.ensure_future(sale.ready_to_kill.wait())]
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        assert not buyers.done(), "the sale ended before the leader was killed"
        cluster.kill(leader)
        placed_at_kill = len(sale.placed)
        await buyers

        # All retries of a request received the same response.
        assert all(len(responses) == 1 for responses in sale.responses.values())
        outcomes = [next(iter(responses)) for responses in sale.responses.values()]
        placed: list[dict[str, Any]] = [json.loads(body) for status, body in outcomes if status == 201]
        assert len(placed) == STOCK
        assert len({order["id"] for order in placed}) == STOCK
        assert len({order["number"] for order in placed}) == STOCK
        assert ORDERS_BEFORE_KILL <= placed_at_kill < STOCK
        assert sale.resent > 0
        assert sale.replayed > 0

        # Every node, including the killed one, agrees with these responses.
        cluster.start(leader)
        await cluster.converged()
        counters = {}
        for name in ("on_hand", "reserved"):
            record = await store.get(f"orders/units/{SKU}/{name}".encode())
            assert record is not None
            counters[name] = int(record.value)
        assert counters == {"on_hand": 0, "reserved": STOCK}
        stored = {json.loads(record.value)["id"] async for record in store.scan(prefix=b"orders/order/")}
        assert stored == {order["id"] for order in placed}
        index = [record.key async for record in store.scan(prefix=b"orders/user-orders/", keys_only=True)]
        assert {int(key.rpartition(b"/")[2]) for key in index} == stored
        assert len(index) == STOCK
        stored_statuses = [json.loads(record.value)["status"] async for record in store.scan(prefix=b"orders/idem/")]
        assert stored_statuses.count(201) == STOCK + 1  # plus the stock adjustment
        print(
            f"{sale.resent} retries, {sale.replayed} replays, {placed_at_kill} orders before the leader was killed, "
            f"errors: {dict(sale.errors)}"
        )
