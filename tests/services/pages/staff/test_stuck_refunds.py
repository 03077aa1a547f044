"""An admin records the outcome of a refund whose job is a dead letter, for example after changing provider accounts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import ClientResponse

import kvstore
from services.orders.order.order_store import OrderStore
from services.orders.providers.credit import StoreCredit
from services.orders.providers.provider import ProviderUnknown, Refund
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.pages.conftest import Pages
from tests.support.fakes.fake_stripe import RETURN_URL, FakeStripe, fake_stripe
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import PaidShop, audit
from tests.support.shop.shop import Person, problem

pytestmark = pytest.mark.integration

QUEUE = jobs.queue_of(Service.ORDERS)


class Sale:
    """A paid order whose jobs run only on demand. Lookups fail until `find` gets another side effect."""

    def __init__(self, shop: PaidShop, store: kvstore.Client, order: dict[str, Any]) -> None:
        self.shop = shop
        self.store = store
        self.order = order
        self.path = f"/v1/orders/{order['id']}"
        self.subject = f"{order['id']}-1"
        self.find = AsyncMock(side_effect=ProviderUnknown("missing", "no such payment"))

    async def run_jobs(self) -> None:
        """Run the payment's and the refund's jobs, without backoff, until they finish or are dead-lettered."""
        while records := [
            record
            async for record in self.store.scan(prefix=QUEUE.jobs_prefix)
            if decode_job(record.value).kind in ("payment", "refund")
        ]:
            await self.shop.worker.attempt(create_job_run(self.store, Service.ORDERS, records[0]))

    async def cancel(self) -> None:
        await self.shop.post_ok(self.shop.buyer, f"{self.path}/cancel", {})
        await self.run_jobs()

    async def post_as_admin(self, action: str, **body: Any) -> None:
        await self.shop.post_ok(await self.shop.shop.admin(), f"{self.path}/{action}", body)
        await self.run_jobs()

    async def retry_job(self, number: int) -> None:
        await self.shop.post_ok(self.shop.staff, f"/v1/parked-jobs/refund/{self.order['id']}-{number}/retry")
        await self.run_jobs()

    async def receive_webhook(self) -> None:
        await self.store.txn(success=[jobs.put(Service.ORDERS, "refund", self.subject, once=True)])
        await self.run_jobs()

    async def record_failure(self, person: Person | None = None) -> ClientResponse:
        person = person or await self.shop.shop.admin()
        return await self.shop.post(person, f"{self.path}/refunds/1/record-outcome", {"outcome": "failed"})


@pytest.fixture
async def sale(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> Sale:
    sale = Sale(pages.paid_shop, pages.store, await pages.paid_shop.place_paid_order())
    await sale.shop.stop_workers()
    await sale.run_jobs()
    monkeypatch.setattr(sale.shop.provider, "find", sale.find)
    return sale


@pytest.mark.parametrize("outcome", ["succeeded", "failed"])
async def test_admin_completes_the_cancellation(pages: Pages, sale: Sale, outcome: str) -> None:
    if outcome == "succeeded":
        await send_with_lost_reply(sale)
    else:
        await sale.cancel()
    admin = await (await pages.staff(Role.ADMIN)).open(sale.path.replace("/v1", "/staff"))
    (charge,) = await sale.shop.charges()
    assert charge.id in admin.text("#record-outcome-1")
    await admin.submit("record-outcome-1", {"outcome": outcome})
    await sale.run_jobs()
    assert (await sale.shop.get("/v1/parked-jobs", sale.shop.staff))["data"] == []

    sale.find.side_effect = sale.shop.books.find
    await sale.receive_webhook()
    assert [refund["state"] for refund in await sale.shop.get(f"{sale.path}/refunds")] == [outcome]
    assert await sale.shop.charges() == [charge]
    if outcome == "failed":
        await admin.submit("settle-1")
    assert (await sale.shop.get(sale.path))["state"] == "cancelled"
    await sale.shop.assert_audit_clean()


async def send_with_lost_reply(sale: Sale) -> None:
    async def refund(*arguments: Any, **options: Any) -> None:
        await sale.shop.books.refund(*arguments, **options)
        sale.find.side_effect = ProviderUnknown("missing", "no such payment")
        raise ProviderUnknown("timeout", "no reply")

    sale.find.side_effect = [None]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sale.shop.provider, "refund", refund)
        await sale.cancel()


async def test_requires_an_admin(sale: Sale) -> None:
    await sale.cancel()
    for person in (sale.shop.buyer, sale.shop.staff):
        await problem(await sale.record_failure(person), 403, "forbidden")
        assert not (await sale.shop.get(f"{sale.path}/page", person))["stuck_refunds"]


async def test_retry_just_before_the_commit_wins(sale: Sale, monkeypatch: pytest.MonkeyPatch) -> None:
    async def retry(*_: object) -> bool:
        await sale.shop.post_ok(sale.shop.staff, f"/v1/parked-jobs/refund/{sale.subject}/retry")
        return False

    await sale.cancel()
    monkeypatch.setattr(OrderStore, "is_own", retry)  # called between the rule and the commit
    await problem(await sale.record_failure(), 409, "order_state")


async def test_concurrent_webhook_offsets_a_wrongly_recorded_failure(sale: Sale) -> None:
    async def find(*arguments: Any, **options: Any) -> Any:
        assert (await sale.record_failure()).ok
        async for record in sale.store.scan(prefix=QUEUE.jobs_prefix):
            if decode_job(record.value).kind == "payment":
                await sale.store.delete(record.key)  # as if the best-effort lookup had failed
        sale.find.side_effect = sale.shop.books.find
        return await sale.shop.books.find(*arguments, **options)

    await send_with_lost_reply(sale)
    sale.find.side_effect = find
    await sale.receive_webhook()
    grant = await sale.shop.get(f"{sale.path}/grants/1")
    assert (grant["state"], grant["set_off"]) == ("settled", grant["amount"])


async def test_store_credit_can_only_be_retried(sale: Sale, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StoreCredit, "grant", AsyncMock(side_effect=ProviderUnknown("timeout", "no reply")))
    await sale.shop.post_ok(sale.shop.staff, f"{sale.path}/refunds", {"reason": "late", "to_credit": True})
    await sale.run_jobs()
    assert await sale.store.get(QUEUE.parked_key("refund", sale.subject))
    await problem(await sale.record_failure(), 409, "order_state")


@pytest.fixture
async def stripe() -> AsyncIterator[FakeStripe]:
    async with fake_stripe() as fake:
        yield fake


@pytest.fixture
async def stripe_sale(store: kvstore.Client, tmp_path: Path, stripe: FakeStripe) -> AsyncIterator[Sale]:
    async with PaidShop(store, tmp_path, extra_providers=[stripe.provider]) as shop:
        await shop.shop.stock(shop.staff, "cup", 10, price=1000)
        order = await shop.place_order()
        sale = Sale(shop, store, order)
        await shop.post_ok(shop.buyer, f"{sale.path}/payments", {"provider": "stripe", "return_url": RETURN_URL})
        await stripe.pay((await shop.wait_for_payment(order, "requires_action"))["action_url"])
        await shop.post_ok(shop.buyer, f"{sale.path}/payments/1/complete")
        await shop.wait_for_order(order, payment_status="paid")
        await shop.stop_workers()
        await sale.run_jobs()
        yield sale


@contextmanager
def another_account(stripe: FakeStripe) -> Iterator[None]:
    missing = {"error": {"type": "invalid_request_error", "code": "resource_missing", "message": "No such object"}}
    stripe.errors[""] = 404, missing
    yield
    stripe.errors.clear()


@pytest.mark.parametrize(("outcome", "state"), [("succeeded", "cancelled"), ("failed", "cancelling")])
async def test_changed_stripe_account(stripe: FakeStripe, stripe_sale: Sale, outcome: str, state: str) -> None:
    sale = stripe_sale
    admin = await sale.shop.shop.admin()
    (intent,) = stripe.ledger.objects["payment_intents"].values()
    with another_account(stripe):
        await sale.cancel()
        assert (await sale.shop.get(f"{sale.path}/page", admin))["stuck_refunds"] == {"1": intent["id"]}
        if outcome == "succeeded":
            stripe.ledger.refund({"payment_intent": intent["id"], "amount": intent["amount"]})
        await sale.shop.post_ok(admin, f"{sale.path}/refunds/1/record-outcome", {"outcome": outcome})
        await sale.run_jobs()
        assert (await sale.shop.get("/v1/parked-jobs", admin))["data"] == []

    await sale.store.txn(success=[jobs.put(Service.ORDERS, "payment", sale.subject, once=True)])
    await sale.receive_webhook()
    assert (await sale.shop.get(sale.path))["state"] == state
    assert [refund["state"] for refund in await sale.shop.get(f"{sale.path}/refunds")] == [outcome]
    assert ("POST", "/v1/refunds") not in [(exchange.method, exchange.path) for exchange in stripe.exchanges]


async def park_refunds(stripe: FakeStripe, sale: Sale, count: int = 1) -> str:
    """Dead-letter `count` refunds of 300 each, and return the id of the charge."""
    with another_account(stripe):
        for _ in range(count):
            await sale.post_as_admin("refunds", amount=300, reason="late")
    (charge,) = stripe.ledger.objects["payment_intents"]
    return charge


def refunded_amounts(stripe: FakeStripe) -> list[int]:
    return [refund["amount"] for refund in stripe.ledger.objects["refunds"].values()]


@pytest.mark.parametrize(("count", "by_hand"), [(1, 300), (1, 100), (2, 300)])
async def test_retry_offsets_a_dashboard_refund(
    stripe: FakeStripe, stripe_sale: Sale, count: int, by_hand: int
) -> None:
    charge = await park_refunds(stripe, stripe_sale, count)
    stripe.ledger.refund({"payment_intent": charge, "amount": by_hand})
    for number in range(1, count + 1):
        await stripe_sale.retry_job(number)
    assert refunded_amounts(stripe) == [by_hand]

    if remainder := count * 300 - by_hand:
        await stripe_sale.post_as_admin(f"grants/{count}/pay", via="provider")
        assert refunded_amounts(stripe) == [by_hand, remainder]
    assert (await stripe_sale.shop.get(f"{stripe_sale.path}/grants/{count}"))["state"] == "settled"
    assert not (await audit(stripe_sale.store, stripe.provider())).violations


@pytest.mark.parametrize("is_same_grant", [True, False])
async def test_lost_reply_stops_only_a_duplicate(stripe: FakeStripe, stripe_sale: Sale, is_same_grant: bool) -> None:
    sale = stripe_sale
    count = 1 if is_same_grant else 2
    charge = await park_refunds(stripe, sale, count)
    await stripe.provider().refund(
        Refund(key=f"{sale.order['id']}:1:refund", amount=300, currency="EUR", charge=charge)
    )
    if is_same_grant:
        with another_account(stripe):
            await sale.post_as_admin("refunds/1/record-outcome", outcome="failed")
        await sale.post_as_admin("grants/1/pay", via="provider")
    else:
        await sale.retry_job(2)
    assert refunded_amounts(stripe) == [300] * count
    assert (await sale.shop.get(f"{sale.path}/grants/{count}"))["state"] == "settled"


@pytest.mark.parametrize("was_refunded", [True, False])
async def test_recorded_success_is_audited_and_undone(
    stripe: FakeStripe, stripe_sale: Sale, was_refunded: bool
) -> None:
    sale = stripe_sale
    charge = await park_refunds(stripe, sale)
    if was_refunded:
        stripe.ledger.refund({"payment_intent": charge, "amount": 300})
    await sale.post_as_admin("refunds/1/record-outcome", outcome="succeeded")
    assert bool((await audit(sale.store, stripe.provider())).violations) != was_refunded

    with another_account(stripe):
        await sale.post_as_admin("refunds/1/mark-failed", note="wrong payment")
    assert (await sale.shop.get("/v1/parked-jobs", sale.shop.staff))["data"] == []
    await sale.post_as_admin("grants/1/pay", via="provider")
    assert refunded_amounts(stripe) == [300]
    assert not (await audit(sale.store, stripe.provider())).violations


async def test_flag_is_cleared_with_the_last_dead_letter(stripe: FakeStripe, stripe_sale: Sale) -> None:
    await park_refunds(stripe, stripe_sale, 2)
    for number in (1, 2):
        assert "provider_unknown" in await stripe_sale.shop.attention_codes(stripe_sale.order)
        await stripe_sale.post_as_admin(f"refunds/{number}/record-outcome", outcome="succeeded")
    assert not await stripe_sale.shop.attention_codes(stripe_sale.order)
