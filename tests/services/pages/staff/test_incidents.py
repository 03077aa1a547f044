"""A shop-wide failure reaches the overview, the owner's inbox and `/uptime`, and disappears once it is repaired."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.payments import lost_webhooks
from services.orders.providers.provider import ProviderUnknown
from services.orders.providers.stripe import StripeProvider
from services.orders.records.declined_cards import DECLINES
from services.orders.records.settings import StoredOwner, owner_write
from services.shared.events.records import SubscriberKeys
from services.shared.incidents import tracker
from services.shared.incidents.records import read_incidents
from services.shared.store.owners import Service
from services.users.email_jobs import NOTICE_PASSWORD, email_job
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.fakes.fake_stripe import RETURN_URL, FakeStripe, error_body, fake_stripe
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for
from tests.support.shop.shop import Outbox

pytestmark = pytest.mark.integration

_PRIVATE = "sk_live_123 ada@example.com"
_SHORT_INTERVALS = (
    "services.shared.incidents.tracker.CHECK_INTERVAL_S",
    "services.orders.emails.follower.POLL_INTERVAL_S",
    "services.shared.serving.monitor.CHECK_EVERY_S",
)


@dataclass
class Owner:
    """A shop that uses Stripe, as its owner sees it."""

    shop: PaidShop
    stripe: FakeStripe
    overview: Visitor
    inbox: Outbox

    async def start_payment(self) -> dict[str, Any]:
        order = await self.shop.place_order()
        body = {"provider": "stripe", "return_url": RETURN_URL}
        await self.shop.post_ok(self.shop.buyer, f"/v1/orders/{order['id']}/payments", body)
        return order

    async def expect_alert(self, code: str, advice: str, uptime_status: int) -> None:
        await self.overview.wait_for_text(code, "#attention")
        while code not in (email := await self.inbox.next("owner-summary")).text:
            pass
        for text in (self.overview.text("#attention"), email.text):
            assert advice in text
            assert not any(word in text for word in _PRIVATE.split())
        await self.expect_uptime(uptime_status)

    async def expect_recovery(self) -> None:
        async def is_clear() -> bool:
            return "Incidents" not in (await self.overview.open()).text("#attention")

        await until(is_clear, PATIENCE_S, "an overview without incidents")
        await self.expect_uptime(200)

    async def expect_uptime(self, status: int) -> None:
        async def has_status() -> bool:
            async with self.shop.session.get(self.overview.url.with_path("/uptime")) as response:
                assert response.ok or (await response.json())["detail"] == "See the overview in the back office"
                return response.status == status

        await until(has_status, PATIENCE_S, f"{status} from /uptime")
        async with self.shop.session.get(self.overview.url.with_path("/readyz")) as response:
            assert response.ok


@pytest.fixture
async def owner(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Owner]:
    for name in _SHORT_INTERVALS:
        monkeypatch.setattr(name, 0.1)
    monkeypatch.setattr(lost_webhooks, "POLL_INTERVAL_MS", 100)
    monkeypatch.setattr("services.shared.serving.uptime.OUTAGE_GRACE_S", 0)
    monkeypatch.setattr("services.pages.visitor.visit.OPTIONAL_TIMEOUT_S", PATIENCE_S)
    inbox = Outbox()
    async with (
        fake_stripe() as stripe,
        PaidShop(
            store, tmp_path, with_users=True, mailer=inbox, extra_providers=[stripe.provider], declined_cards=3
        ) as shop,
        AsyncExitStack() as stack,
    ):
        await shop.shop.stock(shop.staff, "cup", 100, price=1000)
        await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com"))])
        worker_store = client_for(store, "worker")
        task = asyncio.create_task(tracker.incident_tracker(worker_store).run(worker_store, Service.ORDERS))
        stack.push_async_callback(asyncio.wait, [task])
        stack.callback(task.cancel)
        pages = Pages(store, shop, stack)
        await pages.serve()
        yield Owner(shop, stripe, await pages.staff(), inbox)


async def test_inactive_account_is_reported_and_is_not_a_declined_card(owner: Owner, store: kvstore.Client) -> None:
    owner.stripe.errors["POST"] = 400, error_body(f"Your account cannot currently make live charges. {_PRIVATE}")
    await owner.shop.wait_for_payment(await owner.start_payment(), "failed")
    assert not (await store.range(prefix=DECLINES)).records
    await owner.expect_alert("orders:payments_refused", "account is activated", 503)
    owner.stripe.errors.clear()
    await owner.start_payment()
    await owner.expect_recovery()


async def test_account_without_payment_methods_is_reported(owner: Owner) -> None:
    owner.stripe.errors["POST"] = 400, error_body("No valid payment method types for this Checkout Session.")
    await owner.start_payment()
    await owner.expect_alert("orders:payments_refused", "account is activated", 503)


async def test_unknown_refusals_are_reported_without_failing_uptime(owner: Owner) -> None:
    error = {"type": "invalid_request_error", "code": "parameter_unknown", "message": _PRIVATE}
    owner.stripe.errors["POST"] = 400, {"error": error}
    for _ in range(3):
        await owner.shop.wait_for_payment(await owner.start_payment(), "failed")
    await owner.expect_alert("orders:payment_requests_rejected", "several orders in a row", 200)


async def test_errors_about_one_payment_are_not_reported(owner: Owner, store: kvstore.Client) -> None:
    worker_store = client_for(store, "worker")
    for error in (
        {"code": "amount_too_small", "message": "The total is too small for your account."},
        {"param": "success_url", "message": "Invalid URL: your account cannot make live charges"},
        {"message": "Invalid email address: account@example.com"},
    ):
        owner.stripe.errors["POST"] = 400, {"error": {"type": "invalid_request_error", **error}}
        await owner.shop.wait_for_payment(await owner.start_payment(), "failed")
        await tracker.incident_tracker(worker_store).save(worker_store, Service.ORDERS)
        assert not await read_incidents(store, Service.ORDERS)


async def test_visitor_cannot_repeat_refused_requests_without_limit(owner: Owner) -> None:
    owner.stripe.errors["POST"] = 400, error_body("Not a valid URL")
    for _ in range(3):
        await owner.shop.wait_for_payment(await owner.start_payment(), "failed")
    with pytest.raises(AssertionError, match="too_many_declines"):
        await owner.start_payment()


@pytest.mark.parametrize(
    ("status", "code", "advice", "uptime_status"),
    [(401, "provider_key_rejected", "Create a new key", 503), (403, "provider_events_unreadable", "may read", 200)],
)
async def test_event_feed_reveals_a_bad_key_without_any_sale(
    owner: Owner, store: kvstore.Client, status: int, code: str, advice: str, uptime_status: int
) -> None:
    owner.stripe.errors["GET /v1/events"] = status, error_body(_PRIVATE)
    await lost_webhooks.ensure_polling_jobs(store, [owner.stripe.provider()])
    await owner.expect_alert(code, advice, uptime_status)
    owner.stripe.errors.clear()
    await owner.expect_recovery()


@pytest.mark.parametrize("requests", ["", "POST"], ids=["all", "writes"])
async def test_failing_provider_is_reported(owner: Owner, monkeypatch: pytest.MonkeyPatch, requests: str) -> None:
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0.001)  # takes a retry, which starts with a lookup
    owner.stripe.errors[requests] = 503, error_body(_PRIVATE)
    await owner.start_payment()
    await owner.expect_alert("provider_failing", "status page", 503)
    owner.stripe.errors.clear()
    await owner.expect_recovery()


async def test_finding_a_lost_response_ends_the_alert(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0)
    owner.stripe.errors["GET"] = 503, error_body(_PRIVATE)
    with monkeypatch.context() as patch:
        patch.setattr(StripeProvider, "_session_result", AsyncMock(side_effect=ProviderUnknown("timeout", "")))
        await owner.start_payment()
        await owner.expect_alert("provider_failing", "status page", 503)
    owner.stripe.errors.clear()
    await owner.expect_recovery()


async def test_stalled_worker_is_reported(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0)
    await owner.shop.stop_workers()
    await owner.start_payment()
    await owner.expect_alert("worker_stalled", "Restart the shop", 503)
    owner.shop.start_workers(1)
    await owner.expect_recovery()


async def test_failing_emails_of_the_user_service_are_reported(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0)
    owner.shop.shop.outbox.failures = 1000
    customer = await owner.shop.shop.register()
    await owner.shop.shop.users_store.txn(success=[email_job(NOTICE_PASSWORD, customer.id)])
    await owner.expect_alert("users:email_server_failing", "MAIL_URL", 503)
    owner.shop.shop.outbox.failures = 0
    await owner.expect_recovery()


async def test_given_up_webhooks_are_reported(owner: Owner, store: kvstore.Client) -> None:
    await owner.shop.post_ok(admin := await owner.shop.shop.admin(), "/v1/subscriptions", {"name": "books"})
    (subscription,) = (await owner.shop.get("/v1/subscriptions", admin))["data"]
    key = SubscriberKeys(Service.ORDERS, subscription["id"]).given_up + b"1"
    await store.put(key, b"")
    await owner.expect_alert("webhooks_given_up", "replay the events", 200)
    assert f"/v1/subscriptions/{subscription['id']}/given-up" in owner.overview.text("#attention")
    await store.delete(key)
    await owner.expect_recovery()


async def test_uptime_fails_while_a_service_is_down(owner: Owner) -> None:
    await owner.expect_uptime(200)
    await owner.shop.shop.users.close()
    await owner.expect_uptime(503)
