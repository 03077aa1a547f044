"""Trying another card while a payment is in progress abandons the first payment and charges only once."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import SandboxProvider
from services.orders.providers.provider import ProviderRefused, Result, Void
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


async def _assert_paid_once(paid_shop: PaidShop, order: dict[str, Any]) -> None:
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid", captured=2500, refunded=0)

    async def holds_are_released() -> bool:
        return all(charge.captured or charge.is_voided or not charge.authorised for charge in await paid_shop.charges())

    await until(holds_are_released, PATIENCE_S, "all holds to be released", poll_s=0.02)
    assert sum(charge.captured for charge in await paid_shop.charges()) == 2500
    await paid_shop.assert_audit_clean()


async def test_another_card_can_be_used_after_abandoning_bank_challenge(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.start_bank_challenge(order)
    second = await paid_shop.pay(order)
    assert (second["attempt"], second["state"]) == (2, "created")
    await _assert_paid_once(paid_shop, order)
    assert (await paid_shop.get(f"/v1/orders/{order['id']}/payments/1"))["state"] == "voided"


async def test_last_of_several_cards_is_charged(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.start_bank_challenge(order)
    for token in ("tok_requires_action", "tok_ok"):
        await paid_shop.pay(order, token)
    await _assert_paid_once(paid_shop, order)
    payments = await paid_shop.get(f"/v1/orders/{order['id']}/payments")
    assert [payment["state"] for payment in payments][-1] == "captured"


@pytest.mark.parametrize(
    "token", ["tok_pending", "tok_timeout_after", "tok_timeout_before", "tok_acts_late", "tok_error_after", "tok_slow"]
)
async def test_new_card_supersedes_payment_in_progress(paid_shop: PaidShop, token: str) -> None:
    await paid_shop.shorten_provider_timeout()
    order = await paid_shop.place_order()
    await paid_shop.pay(order, token)
    response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
    assert response.status in (201, 409), await response.text()  # 409 if the first payment won the race
    await _assert_paid_once(paid_shop, order)


async def test_double_submission_charges_once(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.stop_workers()
    await paid_shop.pay(order)
    duplicate = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
    await problem(duplicate, 409, "payment_in_progress")
    paid_shop.start_workers(1)
    await _assert_paid_once(paid_shop, order)


async def test_bank_approval_racing_with_another_card_charges_once(paid_shop: PaidShop) -> None:
    for _ in range(5):
        order = await paid_shop.place_order({"cup": 1})
        payment = await paid_shop.start_bank_challenge(order)
        response, _ = await asyncio.gather(
            paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"}),
            paid_shop.answer_bank_challenge(payment),
        )
        assert response.status in (201, 409), await response.text()
        await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid", captured=1250, refunded=0)
    assert sum(charge.captured for charge in await paid_shop.charges()) == 5 * 1250
    await paid_shop.assert_audit_clean()


async def test_second_card_is_not_charged_if_first_was_captured(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    payment = await paid_shop.start_bank_challenge(order)
    await paid_shop.stop_workers()
    await paid_shop.answer_bank_challenge(payment)
    (charge,) = await paid_shop.charges()
    assert charge.captured == 2500
    await paid_shop.pay(order)
    paid_shop.start_workers(1)
    await _assert_paid_once(paid_shop, order)
    first, second = await paid_shop.get(f"/v1/orders/{order['id']}/payments")
    assert (first["state"], second["state"], second["failure"]) == ("captured", "failed", "withdrawn")
    assert len(await paid_shop.charges()) == 1


class _VoidRejectingProvider(SandboxProvider):
    """A provider that rejects a void under its original idempotency key, but accepts a retry under a new one."""

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        if request.key.endswith(":void"):
            raise ProviderRefused("not_now", "ask again tomorrow")
        return await super().void(request, traceparent=traceparent)


async def test_second_card_waits_until_first_payment_is_resolved(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    async with aiohttp.ClientSession() as session:
        paid_shop.provider = _VoidRejectingProvider(session, str(paid_shop.psp.make_url("")), API_KEY, [WEBHOOK_SECRET])
        paid_shop.start_workers(1)
        order = await paid_shop.place_order()
        payment = await paid_shop.start_bank_challenge(order)
        await paid_shop.pay(order)

        async def has_dead_letter() -> bool:
            return bool((await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"])

        await until(has_dead_letter, PATIENCE_S, "a dead-lettered job", poll_s=0.02)
        (job,) = (await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"]
        assert (job["code"], job["subject"]) == ("void_refused", f"{order['id']}-1")
        assert (await paid_shop.get(f"/v1/orders/{order['id']}/payments/2"))["state"] == "created"
        await paid_shop.answer_bank_challenge(payment)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/parked-jobs/payment/{order['id']}-1/retry")
        await _assert_paid_once(paid_shop, order)
        await paid_shop.stop_workers()


async def test_cancelling_an_order_also_ends_its_queued_payment(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.start_bank_challenge(order)
    await paid_shop.pay(order)
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    await paid_shop.wait_for_order(order, state="cancelled")
    assert all(charge.captured == charge.refunded for charge in await paid_shop.charges())
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
