"""After a restore, the shop may reuse an idempotency key that the provider still remembers."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from demo.sandbox.webhooks import Webhooks
from services.orders.providers.provider import Capture, Refund
from tests.support.fakes.fake_stripe import RETURN_URL, fake_stripe
from tests.support.shop.paid_shop import PaidShop

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _no_webhooks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop all webhooks, as if they had been delivered before the restore."""
    monkeypatch.setattr(Webhooks, "deliver", lambda *_: None)


@pytest.mark.parametrize(
    ("name", "forgets_keys", "amount"),
    [("sandbox", False, 500), ("sandbox", True, 300), ("stripe", False, 500), ("stripe", True, 300)],
)
async def test_refund_lost_in_restore_is_neither_misattributed_nor_repeated(
    store: kvstore.Client, tmp_path: Path, name: str, forgets_keys: bool, amount: int
) -> None:
    async with fake_stripe() as fake, PaidShop(store, tmp_path, extra_providers=[fake.provider]) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1000)
        order = await paid_shop.place_order()
        path = f"/v1/orders/{order['id']}"
        provider = fake.provider() if name == "stripe" else paid_shop.books
        if name == "stripe":
            await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments", {"provider": name, "return_url": RETURN_URL})
            await fake.pay((await paid_shop.wait_for_payment(order, "requires_action"))["action_url"])
            await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments/1/complete")
        else:
            await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, payment_status="paid")
        await paid_shop.stop_workers()
        charge = (await provider.charges())[0].charge.id
        await provider.refund(Refund(key=f"{order['id']}:1:refund", amount=300, currency="EUR", charge=charge))
        if forgets_keys:
            fake.keys.clear()
            await paid_shop.control_sandbox("forget-keys")

        await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"amount": amount, "reason": "after the restore"})
        paid_shop.start_workers(1)
        await paid_shop.wait_for_order(order, refunded=300)
        refunds = [
            (refund["amount"], refund["state"], refund["failure"]) for refund in await paid_shop.get(f"{path}/refunds")
        ]
        rejected = [(500, "failed", "key_reused")] if amount == 500 else []
        assert refunds == [*rejected, (300, "succeeded", None)]
        assert [refund.amount for refund in await provider.refunds()] == [300]

        follow_up = (
            ("grants/1/pay", {"via": "provider"}) if rejected else ("refunds", {"amount": 200, "reason": "more"})
        )
        await paid_shop.post_ok(paid_shop.staff, f"{path}/{follow_up[0]}", follow_up[1])
        await paid_shop.wait_for_order(order, refunded=500)
        assert (await provider.charges())[0].charge.refunded == 500


async def test_capture_lost_in_restore_is_recorded_with_its_original_amount(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, capture="manual")
    await paid_shop.wait_for_order(order, payment_status="authorised")
    (charge,) = await paid_shop.charges()
    await paid_shop.books.capture(Capture(key=f"{order['id']}:1:capture", amount=600, currency="EUR", charge=charge.id))
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/payments/1/capture", {})
    await paid_shop.wait_for_order(order, captured=600)
