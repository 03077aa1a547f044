"""Which payments the shop looks up at Stripe, and what it does if its key cannot see them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import time_machine
from aiohttp import web

import kvstore
from services.orders.jobs import OrderJobs
from services.orders.payments.reconciliation_rounds import ensure_reconciliation_jobs
from services.orders.providers.provider import Lookup, ProviderUnknown
from services.orders.rules.draft import PAYMENT_JOB, REFUND_JOB
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from tests.support.fakes.fake_stripe import RETURN_URL, FakeStripe, fake_stripe, signed_webhook
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import PaidShop

QUEUE = queue_of(Service.ORDERS)
OTHER_MODE = "No such payment_intent: 'pi_1'; a similar object exists in {} mode, but a {} mode key was used."


@pytest.fixture
async def fake() -> AsyncIterator[FakeStripe]:
    async with fake_stripe() as fake:
        yield fake


@pytest.fixture
async def paid_shop(fake: FakeStripe, store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, workers=0, extra_providers=[fake.provider]) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        yield paid_shop


async def run_due_jobs(store: kvstore.Client, fake: FakeStripe) -> None:
    """Run jobs until none is due. Raises `Again` if one needs a retry."""
    handlers = OrderJobs(store, fake.provider()).handlers
    while records := (await QUEUE.page(store, now_ms(), 1))[0]:
        run = create_job_run(store, Service.ORDERS, records[0])
        await handlers[run.job.kind](run)


async def start_checkout(paid_shop: PaidShop, fake: FakeStripe) -> dict[str, Any]:
    order = await paid_shop.place_order({"cup": 2})
    payment = {"provider": "stripe", "return_url": RETURN_URL}
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", payment)
    await run_due_jobs(paid_shop.shop.store, fake)
    return order


async def sell(paid_shop: PaidShop, fake: FakeStripe) -> dict[str, Any]:
    order = await start_checkout(paid_shop, fake)
    await fake.pay((await paid_shop.wait_for_payment(order, "requires_action"))["action_url"])
    headers, body = signed_webhook(fake.events[-1])
    assert (await paid_shop.shop.orders.post("/v1/webhooks/stripe", data=body, headers=headers)).status == 204
    await run_due_jobs(paid_shop.shop.store, fake)
    return order


def report_missing(fake: FakeStripe, message: str) -> None:
    error = {"type": "invalid_request_error", "code": "resource_missing", "message": message}
    fake.failures = [web.json_response({"error": error}, status=404) for _ in range(20)]


@pytest.mark.parametrize(("shipped", "reads"), [(0, 1), (1, 1), (2, 0)])
async def test_order_is_polled_until_everything_is_shipped(
    paid_shop: PaidShop, fake: FakeStripe, store: kvstore.Client, shipped: int, reads: int
) -> None:
    order = await sell(paid_shop, fake)
    if shipped:
        parcel = {"lines": [{"sku": "cup", "quantity": shipped}]}
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", parcel)
    fake.exchanges.clear()
    await ensure_reconciliation_jobs(store)
    await run_due_jobs(store, fake)
    assert len(fake.exchanges) == reads


@pytest.mark.parametrize(("remedy", "body"), [("withdraw", {}), ("pay", {"via": "outside"})])
async def test_paid_test_order_can_be_cancelled_with_a_live_key(
    paid_shop: PaidShop, fake: FakeStripe, store: kvstore.Client, remedy: str, body: dict[str, str]
) -> None:
    order = await sell(paid_shop, fake)
    path = f"/v1/orders/{order['id']}"
    report_missing(fake, OTHER_MODE.format("test", "live"))
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {})
    await run_due_jobs(store, fake)
    assert await paid_shop.attention_codes(order) == ["refund_failed"]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/{remedy}", body | {"note": "A test order"})
    await run_due_jobs(store, fake)
    assert (await paid_shop.get(path))["state"] == "cancelled"
    with time_machine.travel(now_ms() / 1000 + 3600):
        await run_due_jobs(store, fake)
    remaining = [decode_job(record.value) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    assert not [job for job in remaining if job.kind in (PAYMENT_JOB, REFUND_JOB)]


async def test_unpaid_test_order_can_be_cancelled_with_a_live_key(
    paid_shop: PaidShop, fake: FakeStripe, store: kvstore.Client
) -> None:
    order = await start_checkout(paid_shop, fake)
    report_missing(fake, "No such checkout.session: cs_test_1")
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {})
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(order, state="cancelled")


@pytest.mark.parametrize("message", [OTHER_MODE.format("live", "test"), "No such payment_intent: 'pi_1'"])
async def test_refund_of_a_payment_that_may_be_real_stays_unknown(fake: FakeStripe, message: str) -> None:
    report_missing(fake, message)
    with pytest.raises(ProviderUnknown):
        await fake.provider().find(Lookup("1:1:refund", charge="pi_1"))
