"""The payment deadline of an order with a limited release."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import kvstore
from demo.sandbox.adapter import QR_CODE
from services.orders.rules import payment_rules
from tests.support.fakes.fake_stripe import RETURN_URL, fake_stripe
from tests.support.shop.limited_releases import release_shoe
from tests.support.shop.paid_shop import ADDRESS, PaidShop

pytestmark = pytest.mark.integration


def seconds_to_pay(order: dict[str, Any]) -> float:
    return (datetime.fromisoformat(order["expires_at"]) - datetime.fromisoformat(order["created_at"])).total_seconds()


@pytest.mark.parametrize(("usual_s", "limited_s"), [(1800, 600), (300, 300)])
async def test_no_method_extends_the_deadline(
    store: kvstore.Client, tmp_path: Path, usual_s: int, limited_s: int
) -> None:
    slow = replace(QR_CODE, pay_within_ms=3_600_000)
    paid_shop: PaidShop = PaidShop(
        store, tmp_path, pay_within_s=usual_s, extra_providers=[lambda session: paid_shop.open_provider(session, slow)]
    )
    async with paid_shop:
        await release_shoe(paid_shop, 1)
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        assert seconds_to_pay(await paid_shop.place_order({"cup": 1})) == usual_s
        order = await paid_shop.place_order({"S": 1, "cup": 1})
        await paid_shop.start_bank_challenge(order)
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"provider": slow.name})
        await paid_shop.wait_for_payment(order, "requires_action", attempt=2)
        assert seconds_to_pay(await paid_shop.get(f"/v1/orders/{order['id']}")) == limited_s


async def test_stripe_page_is_closed_at_the_deadline(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payment_rules, "ACTION_POLL_INTERVAL_MS", 3_600_000)
    async with (
        fake_stripe() as fake,
        PaidShop(store, tmp_path, pay_within_s=1.5, extra_providers=[fake.provider]) as paid_shop,
    ):
        await release_shoe(paid_shop, 1)
        payment = {"provider": "stripe", "return_url": RETURN_URL}
        body = {"lines": [{"sku": "S", "quantity": 1}], "ship_to": ADDRESS, "payment": payment}
        await paid_shop.wait_for_order(await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body), state="expired")
        assert [session["status"] for session in fake.sessions.values()] == ["expired"]
        assert await paid_shop.shop.on_hand("S") == 1
