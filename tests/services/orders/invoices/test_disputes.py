"""How disputes, as distinct from refunds, appear to customers, staff and accountants."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

import pytest

from services.admin.audit.run import audit
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.providers.provider import Charge
from services.orders.rules import reconciliation_rules
from tests.services.orders.invoices.invoicing import export_rows, paid_shop, record_sale
from tests.support.shop.old_releases import charge_back_as_in_1_0_0
from tests.support.shop.paid_shop import PaidShop

__all__ = ["paid_shop"]


async def report_chargeback(paid_shop: PaidShop, order_id: int, charged_back: int, **fields: Any) -> None:
    charge = Charge("ch_1", "EUR", 2870, 2870, 0, charged_back=charged_back, **fields)
    await OrderStore(paid_shop.shop.store).apply(
        order_id, lambda draft: reconciliation_rules.reconcile(draft, 1, charge)
    )
    assert not (await audit(paid_shop.shop.store)).violations


async def export_entries(paid_shop: PaidShop) -> list[tuple[str, str, str]]:
    return [(row["kind"], row["tax"], row["gross"]) for row in await export_rows(paid_shop)]


async def test_dispute_is_visible_only_to_staff_and_in_the_export(paid_shop: PaidShop) -> None:
    order_id = await record_sale(paid_shop)
    path = f"/v1/orders/{order_id}"
    before = await paid_shop.get(path)
    await report_chargeback(paid_shop, order_id, 2870)
    assert [document["kind"] for document in await paid_shop.get(f"{path}/documents")] == ["invoice"]
    await report_chargeback(paid_shop, order_id, 0)
    assert await paid_shop.get(path) == before
    await report_chargeback(paid_shop, order_id, 1000)
    await report_chargeback(paid_shop, order_id, 1000, lost=1000)

    overview = await paid_shop.get(f"{path}/overview")
    assert (overview["order"], overview["refunds"], overview["disputes"]) == (before, [], None)
    assert "refund" not in json.dumps(await paid_shop.get(f"{path}/events"))
    assert (await paid_shop.get(f"{path}/overview", paid_shop.staff))["disputes"] == {"won": 2870, "lost": 1000}
    assert (await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"reason": "everything"}))["paid_out"] == 1870
    assert await export_entries(paid_shop) == [
        ("invoice", "4.58", "28.70"),
        ("dispute_opened", "0.00", "-28.70"),
        ("dispute_won", "0.00", "28.70"),
        ("dispute_opened", "0.00", "-10.00"),
        ("dispute_lost", "0.00", "0.00"),
        ("credit_note", "-4.58", "-28.70"),
        ("adjustment_in", "0.00", "10.00"),
    ]


@pytest.mark.parametrize("is_cancelled_first", [True, False])
async def test_cancelled_order_with_a_lost_dispute_nets_to_zero(paid_shop: PaidShop, is_cancelled_first: bool) -> None:
    order_id = await record_sale(paid_shop)
    await report_chargeback(paid_shop, order_id, 2870, lost=0 if is_cancelled_first else 2870)
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order_id}/cancel", {"reason": "stolen card"})
    await report_chargeback(paid_shop, order_id, 2870, lost=2870)
    rows = await export_entries(paid_shop)
    assert [sum(Decimal(row[column]) for row in rows) for column in (1, 2)] == [0, 0]
    assert await paid_shop.get(f"/v1/orders/{order_id}/refunds") == []


async def test_cancellation_refunds_disputed_money_only_once_the_dispute_is_won(paid_shop: PaidShop) -> None:
    order_id = await record_sale(paid_shop)
    path = f"/v1/orders/{order_id}"
    await report_chargeback(paid_shop, order_id, 2870)
    assert (await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"}))["state"] == "cancelled"
    assert await paid_shop.get(f"{path}/refunds") == []
    await report_chargeback(paid_shop, order_id, 0)
    assert [(refund["state"], refund["amount"]) for refund in await paid_shop.get(f"{path}/refunds")] == [
        ("pending", 2870)
    ]


async def test_chargeback_from_1_0_0_is_migrated_to_a_dispute(paid_shop: PaidShop) -> None:
    order_id = await record_sale(paid_shop)
    path = f"/v1/orders/{order_id}"
    await charge_back_as_in_1_0_0(paid_shop.shop.store, order_id, 2870)
    await MIGRATIONS.run(paid_shop.shop.store)
    await report_chargeback(paid_shop, order_id, 2870)
    assert await export_entries(paid_shop) == [
        ("invoice", "4.58", "28.70"),
        ("credit_note", "-4.58", "-28.70"),
        ("correction", "4.58", "28.70"),
        ("dispute_opened", "0.00", "-28.70"),
    ]
    overview = await paid_shop.get(f"{path}/overview")
    assert (overview["order"]["payment_status"], overview["refunds"]) == ("paid", [])
    assert (await paid_shop.get(f"{path}/details", paid_shop.staff))["attention_codes"] == []
