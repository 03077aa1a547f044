"""The Stripe adapter against our own fake. `make verify NAME=stripe` runs it against a third-party one."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace
from stripe.params.checkout import SessionCreateParams

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.orders.payments import lost_webhooks
from services.orders.providers.contract_tests import CHECKS
from services.orders.providers.provider import (
    Authorise,
    Declined,
    InvalidWebhook,
    Lookup,
    Pending,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RequiresAction,
    Succeeded,
    Void,
)
from services.orders.providers.stripe import STRIPE, StripeProvider, open_stripe
from services.orders.providers.stripe_transport import RESPONSE_BYTES_MAX
from services.orders.records.orders import address_key
from services.pages.visitor.localization import Reader
from services.shared.store.ids import now_ms
from tests.support.fakes.fake_stripe import (
    RETURN_URL,
    FakeStripe,
    StripeRig,
    complete_payment,
    error_body,
    fake_stripe,
    payment_request,
    signed_webhook,
)
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem


@pytest.fixture
async def fake() -> AsyncIterator[FakeStripe]:
    async with fake_stripe() as fake:
        yield fake


def refund_request(lookup: Lookup) -> Refund:
    return Refund(key=lookup.key.replace("authorise", "refund"), amount=300, currency="EUR", charge=lookup.charge)


async def test_adapter_satisfies_the_contract_and_sends_no_telemetry(fake: FakeStripe) -> None:
    rig = StripeRig(fake)
    skip_reasons = [reason for check in CHECKS if (reason := await check(rig))]
    assert skip_reasons == ["the rig has no declined card", "the provider does not declare void_unseen"]
    assert not [headers for headers in fake.headers if "telemetry" in str(headers).lower()]


async def test_errors_are_classified_as_rejected_or_unknown_without_retrying(fake: FakeStripe) -> None:
    lookup = await complete_payment(fake)
    provider = fake.provider()
    for response, is_retryable in (
        (web.json_response(error_body("too much"), status=400), False),
        (web.json_response(error_body("slow down"), status=429), True),
        (web.json_response(error_body("wrong key"), status=401), True),
        (web.json_response(error_body("other parameters", "idempotency_error"), status=400), None),
        (web.json_response(error_body("in use"), status=409), None),
        (web.json_response(error_body("bug", "api_error"), status=500, headers={"Idempotent-Replayed": "true"}), None),
        (web.Response(status=403, text="<p>A proxy</p>"), None),
        (web.Response(status=307, headers={"Location": f"{fake.url}/v1/refunds"}), None),
        (web.json_response([]), None),
        (web.json_response({"id": "re_1"}), None),
        (web.Response(body=b" " * (RESPONSE_BYTES_MAX + 1)), None),
    ):
        fake.failures, before = [response], len(fake.headers)
        with pytest.raises(ProviderUnknown if is_retryable is None else ProviderRefused) as raised:
            await provider.refund(refund_request(lookup))
        assert (getattr(raised.value, "is_retryable", None), len(fake.headers)) == (is_retryable, before + 1)
    fake.failures = [web.json_response(error_body("no such intent"), status=404)]
    with pytest.raises(ProviderUnknown):
        await provider.find(lookup)


async def test_authorisation_is_rejected_if_its_idempotency_key_is_unusable(fake: FakeStripe) -> None:
    for replayed, error_type in (("false", ProviderUnknown), ("true", ProviderRefused)):
        fake.failures = [web.json_response(error_body("bug"), status=500, headers={"Idempotent-Replayed": replayed})]
        with pytest.raises(error_type):
            await fake.provider().authorise(payment_request())
    for status, error_type in ((409, ProviderUnknown), (400, ProviderRefused)):  # in use, or used by an earlier release
        fake.failures = [web.json_response(error_body("the key", "idempotency_error"), status=status)]
        with pytest.raises(error_type):
            await fake.provider().authorise(payment_request())


async def test_https_proxy_is_used_unless_bypassed(fake: FakeStripe, monkeypatch: pytest.MonkeyPatch) -> None:
    tunnels = []

    async def deny(request: web.BaseRequest) -> web.Response:
        tunnels.append((request.method, request.headers["Proxy-Authorization"], request.headers.get("Authorization")))
        return web.Response(status=403)

    url = fake.url.replace("http:", "https:")
    async with RawTestServer(deny) as proxy:
        monkeypatch.setenv("https_proxy", f"shop:hunter2@127.0.0.1:{proxy.port}")
        for no_proxy in ("intranet", "intranet,127.0.0.1"):
            monkeypatch.setenv("no_proxy", no_proxy)
            with pytest.raises(ProviderUnknown) as raised:
                await StripeProvider(fake.session, "sk_test_1", [], url=url).authorise(payment_request())
            assert "hunter2" not in str(raised.value)
            assert tunnels == [("CONNECT", "Basic c2hvcDpodW50ZXIy", None)]
    for unusable in ("socks5://proxy.example", "shop:€@proxy.example", "a%3Ab:c@proxy.example", "shop:12#3@proxy"):
        monkeypatch.setenv("https_proxy", unusable)
        with pytest.raises(kvstore.StartupError, match="HTTPS_PROXY"):
            StripeProvider(fake.session, "sk_test_1", [])


async def test_concurrent_lookups_share_the_session_listing(fake: FakeStripe) -> None:
    provider = fake.provider()
    requests = [payment_request() for _ in range(20)]
    fake.page_size = 100
    actions = [await provider.authorise(request) for request in requests[:10]]
    results = await asyncio.gather(*(provider.find(Lookup(request.key, now_ms())) for request in requests))
    assert results == actions + [None] * 10
    assert sum((exchange.method, exchange.path) == ("GET", "/v1/checkout/sessions") for exchange in fake.exchanges) == 2
    late_action = await fake.provider().authorise(requests[-1])
    assert await provider.find(Lookup(requests[-1].key, now_ms())) == late_action
    old_action = await provider.authorise(requests[-2])
    assert isinstance(old_action, RequiresAction)
    fake.sessions[old_action.charge_id]["created"] -= 86_400
    assert await provider.find(Lookup(requests[-2].key, now_ms() - 86_400_000)) == old_action


@pytest.mark.parametrize("appears_open", [False, True])
async def test_void_releases_payment_that_was_just_authorised(fake: FakeStripe, appears_open: bool) -> None:
    request = payment_request(capture=False)
    action = await fake.provider().authorise(request)
    assert isinstance(action, RequiresAction)
    fake.failures = [web.json_response(fake.sessions[action.charge_id])] if appears_open else []
    intent = await fake.pay(action.url)
    voided = await fake.provider().void(Void(key=request.key.replace("authorise", "void"), charge=action.charge_id))
    assert isinstance(voided, Succeeded)
    assert (voided.charge.id, voided.charge.is_voided) == (intent, True)


async def test_late_refund_failure_is_reported_and_reduces_refunded_total(fake: FakeStripe) -> None:
    lookup = await complete_payment(fake)
    provider = fake.provider()
    request = refund_request(lookup)
    result = await provider.refund(request)
    assert isinstance(result, Succeeded)
    fake.ledger.fail_refund(result.refund)
    assert [event.key for event in (await provider.verify(*signed_webhook(fake.events[-1]), time.time())).events] == [
        request.key
    ]
    for refund_id in ("", result.refund):
        assert isinstance(await provider.find(Lookup(request.key, 0, lookup.charge, refund_id)), Declined)
    assert await provider.find(lookup) == Succeeded(replace(result.charge, refunded=0))


async def test_forged_tampered_or_stale_webhook_is_rejected(fake: FakeStripe) -> None:
    await complete_payment(fake)
    event = fake.events[-1]
    now_s = time.time()
    provider = fake.provider()
    headers, body = signed_webhook(event)
    for invalid in (
        signed_webhook(event, "whsec_other"),
        signed_webhook(event, at_s=now_s - 302),
        signed_webhook(event, at_s=now_s + 302),
        signed_webhook({"id": "evt_1"}),
        (headers, body + b" "),
        ({"Stripe-Signature": "t=1,v1=\udcff"}, body),
        ({"Stripe-Signature": "t"}, body),
    ):
        with pytest.raises(InvalidWebhook):
            await provider.verify(*invalid, now_s)
    assert (await provider.verify(*signed_webhook(event, "whsec_old"), now_s)).events
    for unrelated in ({"type": "customer.created"}, {"data": {"object": {"id": "cs_1", "metadata": {}}}}):
        assert not (await provider.verify(*signed_webhook(event | unrelated), now_s)).events


async def test_open_stripe_requires_both_secrets_and_validates_the_title(
    fake: FakeStripe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = {"STRIPE_API_KEY": "sk_test_1", "STRIPE_WEBHOOK_SECRETS": "whsec_1 whsec_2"}
    for name in (*settings, "STRIPE_CALLS_PER_S"):
        monkeypatch.delenv(name, raising=False)
    for name, value in settings.items():
        with pytest.raises(kvstore.StartupError, match=name):
            open_stripe(fake.session)
        monkeypatch.setenv(name, value)
    assert (open_stripe(fake.session).method.calls_per_s, list(tmp_path.iterdir())) == (6, [])
    assert Reader("zh", "", None).translated(open_stripe(fake.session).method.title) == "银行卡或电子钱包"
    monkeypatch.setenv("STRIPE_TITLE", "Visa, PayPal, Klarna")
    assert open_stripe(fake.session).method.title == "Visa, PayPal, Klarna"
    monkeypatch.setenv("STRIPE_TITLE", "x" * 101)
    with pytest.raises(kvstore.StartupError, match="STRIPE_TITLE"):
        open_stripe(fake.session)


@pytest.mark.parametrize(
    ("currency", "stripe_amount"),
    [("CNY", 80000), ("TWD", 80000), ("KRW", 800), ("TRY", 80000), ("ZAR", 80000), ("ILS", 80000)],
)
async def test_amount_is_sent_in_stripe_minor_units(fake: FakeStripe, currency: str, stripe_amount: int) -> None:
    """Per docs.stripe.com/currencies, KRW has no decimals and the rest have two (except TWD in payouts)."""
    amount = Reader("en", "", None).parse_amount("800", currency)
    assert amount is not None
    assert amount in STRIPE.amounts(currency)
    await fake.provider().authorise(replace(payment_request(), amount=amount, currency=currency))
    assert [(session["amount_total"], session["currency"]) for session in fake.sessions.values()] == [
        (stripe_amount, currency.lower())
    ]


def test_currencies_with_ambiguous_minor_units_are_unsupported() -> None:
    assert STRIPE.currencies.isdisjoint(("ISK", "UGX", "MGA", "KWD", "BHD"))


async def test_session_uses_dashboard_methods_and_supports_delayed_results(fake: FakeStripe) -> None:
    provider = fake.provider()
    types = SessionCreateParams.__annotations__
    fake.failures = [web.json_response(error_body("Invalid email address: ada@example.com"), status=400)]
    with pytest.raises(ProviderRefused, match=r"address: \(email\)"):
        await provider.authorise(replace(payment_request(), email="ada@example.com"))
    for email in ("zoë@example.com", "ada@example.com"):
        request = replace(payment_request(capture=True), email=email, currency="CNY")
        action = await provider.authorise(request)
    non_ascii, params = (exchange.parameters for exchange in fake.exchanges)
    assert (non_ascii.get("customer_email"), params["customer_email"]) == (None, "ada@example.com")
    assert params["payment_method_options"] == {"wechat_pay": {"client": "web"}}
    assert params.keys() <= types.keys() - {"payment_method_types"}
    known_types = re.findall(
        r"'(\w+)'", str(types["excluded_payment_method_types"])
    )  # the annotation also allows any string
    assert (
        {"sepa_debit", "boleto"}
        < set(params["excluded_payment_method_types"])
        < set(known_types) - {"paypal", "klarna"}
    )
    assert isinstance(action, RequiresAction)
    intent = fake.ledger.objects["payment_intents"][await fake.pay(action.url)]
    for intent["status"], result in (
        ("processing", Pending),
        ("requires_action", Pending),
        ("requires_payment_method", Declined),
        ("succeeded", Succeeded),
    ):
        assert isinstance(await provider.find(Lookup(request.key, charge=action.charge_id)), result)


async def order_for_stripe(paid_shop: PaidShop) -> dict[str, Any]:
    await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=1000)
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": "ada@example.com"}}
    return await paid_shop.post_ok(
        paid_shop.buyer, "/v1/orders", body | {"payment": {"provider": "stripe", "return_url": RETURN_URL}}
    )


async def test_delayed_payment_blocks_shipping_and_is_refunded_if_cancelled(
    fake: FakeStripe, store: kvstore.Client, tmp_path: Path
) -> None:
    async def send_webhook() -> None:
        headers, body = signed_webhook(fake.events[-1])
        assert (await paid_shop.shop.orders.post("/v1/webhooks/stripe", data=body, headers=headers)).status == 204

    async def was_requested(pattern: str) -> bool:
        return any(re.search(pattern, exchange.path) for exchange in fake.exchanges)

    async with PaidShop(store, tmp_path, extra_providers=[fake.provider]) as paid_shop:
        order = await order_for_stripe(paid_shop)
        confirm = await fake.pay_by_debit((await paid_shop.wait_for_payment(order, "requires_action"))["action_url"])
        assert fake.exchanges[0].parameters["customer_email"] == "ada@example.com"
        assert not [
            record.key for record in (await store.range(prefix=b"orders/")).records if b"ada@example" in record.value
        ]
        await send_webhook()
        await until(partial(was_requested, "/pi_"), PATIENCE_S, "a payment intent lookup", poll_s=0.02)
        await paid_shop.wait_for_order(order, state="pending_payment")
        assert (await paid_shop.get(f"/v1/packing-slips?orders={order['id']}", paid_shop.staff))[0]["lines"] == []
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {})
        await until(partial(was_requested, "/cancel"), PATIENCE_S, "a rejected cancellation", poll_s=0.02)
        confirm()
        assert (await fake.provider().changes(0)).events
        await send_webhook()
        await paid_shop.wait_for_order(order, state="cancelled", refunded=1000)


async def test_request_is_not_sent_with_different_content_after_erasure(
    fake: FakeStripe, store: kvstore.Client, tmp_path: Path
) -> None:
    async with PaidShop(store, tmp_path, extra_providers=[fake.provider]) as paid_shop:
        await paid_shop.stop_workers()
        order = await order_for_stripe(paid_shop)
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {})
        await store.delete(address_key(order["id"]))
        paid_shop.start_patient_worker()
        await paid_shop.wait_for_order(order, state="cancelled")
    assert not fake.sessions


async def test_shop_sells_refunds_and_detects_chargebacks_without_webhooks(
    fake: FakeStripe, store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def sell() -> tuple[dict[str, Any], str]:
        order = await paid_shop.place_order()
        payments = f"/v1/orders/{order['id']}/payments"
        await problem(await paid_shop.post(paid_shop.buyer, payments, {"provider": "stripe"}), 422, "unusable_value")
        await paid_shop.post_ok(paid_shop.buyer, payments, {"provider": "stripe", "return_url": RETURN_URL})
        intent = await fake.pay((await paid_shop.wait_for_payment(order, "requires_action"))["action_url"])
        headers, body = signed_webhook(fake.events[-1])
        assert (await paid_shop.shop.orders.post("/v1/webhooks/stripe", data=body, headers=headers)).status == 204
        return await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid"), intent

    async with PaidShop(store, tmp_path, extra_providers=[fake.provider]) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=1000)
        (cancelled, _), *disputed = [await sell() for _ in range(3)]
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{cancelled['id']}/cancel", {"reason": "no"})
        await paid_shop.wait_for_order(cancelled, state="cancelled", refunded=2000)
        fake.page_size = 1

        async def is_disputed(order: dict[str, Any]) -> bool:
            return bool(
                (await paid_shop.get(f"/v1/orders/{order['id']}/overview", paid_shop.staff))["disputes"]
                == {"open": 2000}
            )

        for _, intent in disputed:
            fake.ledger.dispute(intent, 2100)
        monkeypatch.setattr(lost_webhooks, "POLL_INTERVAL_MS", 20)
        fake.failures = [web.Response(status=503)]
        await lost_webhooks.ensure_polling_jobs(store, [paid_shop.provider, fake.provider()])
        for order, _ in disputed:
            await until(partial(is_disputed, order), PATIENCE_S, "a dispute", poll_s=0.02)
        await paid_shop.stop_workers()
        fake.page_size = 100
        report = await audit(store, fake.provider())
        assert (report.violations, report.checked["charges on the books"]) == ([], 3)
        await store.put(b"orders/reconcile/begun/other", b"")
        assert (await audit(store)).counts == {"forgotten_reconciliation": 1}


@pytest.mark.parametrize(
    ("movements", "lost"), [([-2000, 600], 1400), ([-1800, 540], 1400), ([-2000], 2000), ([], 2000)]
)
async def test_lost_dispute_excludes_any_reinstated_amount(fake: FakeStripe, movements: list[int], lost: int) -> None:
    """In the second case, the shop's Stripe balance is in another currency."""
    provider = fake.provider()
    key = "1:1:authorise"
    action = await provider.authorise(
        Authorise(
            key=key,
            amount=2000,
            currency="EUR",
            token="",
            reference="1",
            return_url=RETURN_URL,
            capture=True,
            expires_ms=now_ms() + 3_600_000,
        )
    )
    assert isinstance(action, RequiresAction)
    dispute = fake.ledger.dispute(await fake.pay(action.url), 2000, "lost")
    dispute["balance_transactions"] = [{"amount": amount} for amount in movements]
    result = await provider.find(Lookup(key, now_ms(), action.charge_id))
    assert isinstance(result, Succeeded)
    assert (result.charge.charged_back, result.charge.lost) == (lost, lost)
