"""When the store is full, services reject new data with 503, keep existing data usable, and recover unaided."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.unstable import JobRun
from services.shared.serving.app import create_monitoring_app
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.worker import Worker
from tests.kvstore.client.queue.workers import count_keys, counting_handler, run_workers, wait_for_key_count
from tests.services.full_store import QUOTA_BYTES, fill_store, free_space
from tests.support.shop.job_runs import decode_job
from tests.support.shop.shop import PASSWORD, Shop, problem
from tests.support.stores import embedded_store


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with embedded_store(tmp_path / "store", quota_bytes=QUOTA_BYTES) as client:
        yield client


async def assert_unavailable(response: ClientResponse, code: str = "store_full") -> dict[str, Any]:
    body = await problem(response, 503, code)
    assert body["retryable"]
    assert int(response.headers["Retry-After"]) > 0
    return body


async def test_existing_data_stays_usable_while_the_store_is_full(shop: Shop, store: kvstore.Client) -> None:
    staff = await shop.staff()
    ada = await shop.register()
    bob = await shop.customer()
    await shop.stock(staff, "cup", 10)
    order = await (await shop.order(ada, {"cup": 1})).json()
    carts = [(await shop.orders.post("/v1/carts", headers=ada.command_headers())).headers["Location"] for _ in range(2)]
    assert (await shop.orders.put(f"{carts[0]}/lines/cup", json={"quantity": 1}, headers=ada.headers)).status == 200

    await fill_store(store)
    # New permanent data is rejected.
    await assert_unavailable(await shop.order(ada, {"cup": 1}, "k1"))
    await assert_unavailable(await shop.order(bob, {"cup": 1}, "k1"))
    account = {"email": "bob@example.com", "password": PASSWORD, "name": "Bob", "age": 40}
    await assert_unavailable(await shop.users.post("/v1/users", json=account))
    address = {"name": "Ada", "line1": "12 Bell Yard", "postal_code": "WC2A 2JR", "city": "London", "country": "GB"}
    await assert_unavailable(await shop.users.post("/v1/users/me/addresses", json=address, headers=ada.account_headers))
    await assert_unavailable(
        await shop.orders.put(
            "/v1/products/pot", json={"name": "A", "price": 1, "currency": "EUR"}, headers=staff.headers
        )
    )
    # Existing data can still be read, changed and deleted.
    path = f"/v1/orders/{order['id']}"
    assert (await shop.orders.get(path, headers=ada.headers)).status == 200
    assert (await shop.orders.get("/v1/products/cup")).status == 200
    assert (
        await shop.orders.post(f"{path}/payments", json={"token": "tok_ok"}, headers=ada.command_headers())
    ).status == 201
    assert (
        await shop.orders.post(f"{path}/cancel", json={"reason": "late"}, headers=ada.command_headers())
    ).status == 200
    assert (await shop.orders.delete(f"{carts[0]}/lines/cup", headers=ada.headers)).status == 200
    assert (await shop.orders.delete(carts[1], headers=ada.headers)).status == 204
    other = await shop.sign_in(ada.email)
    assert (await shop.users.delete("/v1/sessions/current", headers=other.account_headers)).status == 204
    erasure = await shop.users.post("/v1/users/me/erasure", json={"password": PASSWORD}, headers=ada.account_headers)
    assert erasure.status == 200, await erasure.text()
    await shop.wait_for_user_events()

    await free_space(store)
    assert (await shop.order(bob, {"cup": 1}, "k1")).status == 201, "the 503 must not be replayed"
    await problem(await shop.order(ada, {"cup": 1}, "k1"), 401, "invalid_token")


async def test_exhausted_reserve_returns_503_but_allows_deletion(shop: Shop, store: kvstore.Client) -> None:
    staff = await shop.staff()
    ada = await shop.register()
    await shop.stock(staff, "cup", 10)
    order = await (await shop.order(ada, {"cup": 1})).json()
    cart = (await shop.orders.post("/v1/carts", headers=ada.command_headers())).headers["Location"]
    await fill_store(store)
    await fill_store(store, reserve=True)
    credentials = {"email": ada.email, "password": PASSWORD}
    for response in (
        await shop.order(ada, {"cup": 1}),
        await shop.order(ada, {"nothing": 1}),
        await shop.orders.post("/v1/carts", headers=ada.command_headers()),
        await shop.orders.put(f"{cart}/lines/cup", json={"quantity": 1}, headers=ada.headers),
        await shop.orders.post(
            f"/v1/orders/{order['id']}/cancel", json={"reason": "late"}, headers=ada.command_headers()
        ),
        await shop.users.post("/v1/sessions", json=credentials),
        await shop.users.delete("/v1/sessions/current", headers=ada.account_headers),
        await shop.users.post("/v1/password-resets", json={"email": ada.email}),
    ):
        await assert_unavailable(response)
    assert (await shop.orders.get(cart, headers=ada.headers)).status == 200
    assert (await shop.orders.delete(cart, headers=ada.headers)).status == 204


async def test_full_store_passes_readiness_check_that_excludes_writes(shop: Shop, store: kvstore.Client) -> None:
    await fill_store(store)
    for service in (shop.users, shop.orders):
        await assert_unavailable(await service.get("/readyz"))
        assert (await service.get("/readyz?exclude=writes")).status == 200


async def test_service_is_not_ready_while_the_store_is_full(store: kvstore.Client) -> None:
    """Load balancers exclude the write check, or no process would be left to serve reads."""
    async with TestClient(TestServer(create_monitoring_app(store))) as client:
        assert (await client.get("/readyz")).status == 200
        await fill_store(store)
        assert "raise the quota" in (await assert_unavailable(await client.get("/readyz")))["detail"]
        assert (await client.get("/readyz?exclude=writes")).status == 200
        assert (await client.get("/livez")).status == 200
        await free_space(store)
        assert (await client.get("/readyz")).status == 200


@pytest.mark.parametrize("reserve", [False, True])
async def test_jobs_wait_for_space_instead_of_being_dead_lettered(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, reserve: bool
) -> None:
    """If quota errors counted as failed attempts, every job would be dead-lettered after two hours."""
    monkeypatch.setattr("kvstore.client.queue.dispatch.RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "attempts_max", 1)
    started = asyncio.Event()
    is_full = asyncio.Event()

    async def handler(run: JobRun) -> None:
        started.set()
        await is_full.wait()
        await store.put(b"note", b"")
        await counting_handler(run)

    async def is_interrupted() -> bool:
        return any(line["event"] == "job interrupted" for line in lines)

    await store.txn(success=[jobs.put(Service.ORDERS, "noting", "a")])
    async with run_workers(Worker(store, jobs.queue_of(Service.ORDERS), {"noting": handler})):
        await started.wait()
        await fill_store(store)
        if reserve:
            await fill_store(store, reserve=True)
        with structlog.testing.capture_logs() as lines:
            is_full.set()
            await until(is_interrupted, PATIENCE_S, "the job to be interrupted")
        [record] = (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
        assert decode_job(record.value).attempt == 0
        await free_space(store)
        await wait_for_key_count(store, jobs.queue_of(Service.ORDERS).jobs_prefix, 0)
    assert await store.get(b"done/a") is not None
    assert await count_keys(store, jobs.queue_of(Service.ORDERS).parked_prefix) == 0
