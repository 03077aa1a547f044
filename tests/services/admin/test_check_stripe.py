"""`check-provider stripe` against our fake Stripe."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import click
import pytest
from aiohttp import web

import kvstore
from services.admin import check_provider, check_stripe
from services.admin.audit.run import audit
from services.orders.providers.stripe import StripeProvider
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from tests.support.fakes import fake_stripe
from tests.support.fakes.fake_stripe import WEBHOOK_SECRET, FakeStripe, error_body, signed_webhook
from tests.support.shop.paid_shop import PaidShop

run_checks = partial(check_provider.run_checks, amount=1000, currency="EUR")


@pytest.fixture
async def fake(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeStripe]:
    monkeypatch.setattr(check_stripe, "_POLL_INTERVAL_S", 0)
    async with fake_stripe.fake_stripe() as fake:
        yield fake


async def deliver_events(fake: FakeStripe, paid_shop: PaidShop, secret: str = WEBHOOK_SECRET) -> None:
    for event in fake.events:
        headers, body = signed_webhook(event, secret)
        response = await paid_shop.shop.orders.post("/v1/webhooks/stripe", data=body, headers=headers)
        event["pending_webhooks"] = 0 if response.ok else 1


async def assert_shop_undisturbed(fake: FakeStripe, store: kvstore.Client) -> None:
    assert not (await store.range(prefix=queue_of(Service.ORDERS).jobs_prefix)).records
    assert (await audit(store, fake.provider())).violations == []


@pytest.mark.parametrize(
    ("api_key", "secret", "verdict"),
    [
        ("sk_test_1", WEBHOOK_SECRET, "ok       webhook is accepted"),
        ("rk_live_1", WEBHOOK_SECRET, "ok       webhook is accepted"),
        ("sk_live_1", "whsec_wrong", "FAILED   webhook is accepted: 1 of"),
    ],
)
async def test_default_moves_no_money_and_reports_whether_the_shop_accepts_the_webhook(
    fake: FakeStripe,
    store: kvstore.Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    api_key: str,
    secret: str,
    verdict: str,
) -> None:
    poll = StripeProvider.pending_webhooks

    async def poll_then_deliver(provider: StripeProvider, session_id: str) -> int | None:
        pending = await poll(provider, session_id)
        await deliver_events(fake, paid_shop, secret)
        return pending

    monkeypatch.setattr(StripeProvider, "pending_webhooks", poll_then_deliver)
    monkeypatch.setattr(fake_stripe, "API_KEY", api_key)
    fake.add_webhook_endpoint()
    async with PaidShop(store, tmp_path, workers=0, extra_providers=[fake.provider]) as paid_shop:
        assert await run_checks(fake.provider) == (secret == WEBHOOK_SECRET)
        assert verdict in capsys.readouterr().out
        (session_id,) = fake.sessions
        writes = [exchange.path for exchange in fake.exchanges if exchange.method == "POST"]
        assert writes == ["/v1/checkout/sessions", f"/v1/checkout/sessions/{session_id}/expire"]
        await assert_shop_undisturbed(fake, store)


@pytest.mark.parametrize(
    ("endpoint", "advice"),
    [
        (None, "Snapshot"),
        ({"status": "disabled"}, "Snapshot"),
        ({"url": "https://accounting.example/stripe"}, "Snapshot"),
        ({"application": "ca_1"}, "Snapshot"),
        ({"enabled_events": ["checkout.session.expired"]}, "radar.early_fraud_warning.created"),
    ],
)
async def test_missing_or_incomplete_webhook_fails(
    fake: FakeStripe, capsys: pytest.CaptureFixture[str], endpoint: dict[str, Any] | None, advice: str
) -> None:
    if endpoint is not None:
        fake.add_webhook_endpoint(**endpoint)
    assert not await run_checks(fake.provider)
    output = capsys.readouterr().out
    assert advice in output
    assert "skipped  webhook is accepted" in output


async def test_each_missing_permission_is_reported(fake: FakeStripe, capsys: pytest.CaptureFixture[str]) -> None:
    fake.failures = [web.json_response(error_body("Not permitted"), status=403) for _ in range(7)]
    assert not await run_checks(fake.provider)
    output = capsys.readouterr().out
    assert output.count("FAILED") == 7
    assert "FAILED   read events" in output


@pytest.mark.parametrize("api_key", ["sk_live_1", "rk_live_a_test_1"])
async def test_paying_tests_reject_a_live_key(fake: FakeStripe, monkeypatch: pytest.MonkeyPatch, api_key: str) -> None:
    monkeypatch.setattr(fake_stripe, "API_KEY", api_key)
    with pytest.raises(click.UsageError, match="test key"):
        await run_checks(fake.provider, pay=True)
    assert not fake.exchanges


async def test_shop_and_auditor_ignore_the_paying_tests(
    fake: FakeStripe, store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check_provider._InteractiveRig, "pay", lambda _, action: fake.pay(action.url))
    assert await run_checks(fake.provider, pay=True)
    assert fake.ledger.objects["refunds"]
    async with PaidShop(store, tmp_path, workers=0, extra_providers=[fake.provider]) as paid_shop:
        await deliver_events(fake, paid_shop)
        assert {event["pending_webhooks"] for event in fake.events} == {0}
        await assert_shop_undisturbed(fake, store)
