"""Orders outlive the removal of their manual payment method."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.orders.payments import payment_jobs
from tests.services.orders.ordering import CUP, TOTAL, order_path, start_payment, wait_for_attention
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("method", "state"), [("bank_transfer", "requires_action"), ("cash_on_delivery", "authorised")]
)
async def test_existing_orders_can_end(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, state: str
) -> None:
    async with PaidShop(store, tmp_path, all_methods=True) as before:
        await before.shop.stock(before.staff, "cup", 100, price=TOTAL // 2)
        paid, _ = await start_payment(before, method, state)
        cancelled, _ = await start_payment(before, method, state)
        expired, _ = await start_payment(before, "bank_transfer")
        await before.stop_workers()
        unstarted = await before.place_order()
        await before.post_ok(before.buyer, order_path(unstarted, "/payments"), {"provider": method})

    async with PaidShop(store, tmp_path) as after:
        after.buyer = before.buyer
        new_order = {"lines": CUP, "payment": {"provider": method}}
        await problem(await after.post(after.buyer, "/v1/orders", new_order), 422, "payment_method_unavailable")

        await after.post_ok(after.buyer, order_path(cancelled, "/cancel"), {})
        await after.wait_for_order(cancelled, state="cancelled")

        await after.expire_payment_deadline(expired)
        await after.wait_for_order(expired, state="expired")

        async def is_left_to_another_worker() -> bool:
            return any(b"provider_missing" in record.value for record in (await store.range(prefix="orders/")).records)

        await until(is_left_to_another_worker, PATIENCE_S, "the payment's job to be retried")
        monkeypatch.setattr(payment_jobs, "_REMOVED_METHOD_WAIT_MS", 0)
        await after.wait_for_payment(unstarted, "failed")
        await after.pay(unstarted)
        await after.wait_for_order(unstarted, payment_status="paid")

        receipt = {"amount": TOTAL, "reference": "statement 7"}
        await after.post_ok(after.staff, order_path(paid, "/payments/1/mark-paid"), receipt)
        await after.post_ok(after.buyer, order_path(paid, "/cancel"), {})
        await wait_for_attention(after, paid, "refund_by_hand")
        await after.post_ok(after.staff, order_path(paid, "/grants/1/pay"), {"via": "outside", "note": "sent"})
        await after.wait_for_order(paid, state="cancelled", refunded=TOTAL)

        assert await after.shop.on_hand("cup") == 98
        assert not (await audit(store, after.books)).violations
