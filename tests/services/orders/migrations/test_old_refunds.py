"""Migration of refunds that 2.0.0 had not yet paid. Each order is for two cups at 12.50."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import kvstore
from services.admin.audit.run import audit
from services.contracts.orders import LineItem, PaymentFlow
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import Order
from services.orders.rules import cancellation_rules, reconciliation_rules, refund_rules
from services.orders.rules.draft import Draft
from tests.services.orders.checkout.unpaid_orders import mark_paid, place_order
from tests.services.orders.ordering import CARD, TRANSFER
from tests.support.shop.old_releases import strip_grants
from tests.support.shop.paid_shop import PaidShop


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=1250)
        yield paid_shop


async def migrate(paid_shop: PaidShop, order_id: int, change: Callable[[Draft], object]) -> Order:
    """Stop the workers, store `change` in the format of 2.0.0, and return the migrated order."""
    store = paid_shop.shop.store
    await paid_shop.stop_workers()
    await OrderStore(store).apply(order_id, change)
    await strip_grants(store, order_id)
    await MIGRATIONS.run(store)
    assert (await audit(store)).violations == []
    stored = await OrderStore(store).read(order_id)
    assert stored is not None
    return stored.order


async def test_pending_card_refund_is_paid_once(paid_shop: PaidShop) -> None:
    order = await place_order(paid_shop, {"cup": 2}, CARD)
    await paid_shop.wait_for_order(order, payment_status="paid")
    migrated = await migrate(paid_shop, order["id"], lambda draft: cancellation_rules.cancel(draft, ""))
    assert (migrated.refunds_pending, migrated.outstanding) == (2500, 0)
    paid_shop.start_patient_worker()
    await paid_shop.wait_for_order(order, state="cancelled")
    assert (await paid_shop.charges())[0].refunded == 2500


async def test_pending_transfer_refund_becomes_a_debt(paid_shop: PaidShop) -> None:
    def refund(draft: Draft) -> None:
        # In 2.0.0, a transfer's refund was pending like a card's.
        draft.put(draft.payments[1], flow=PaymentFlow.REDIRECT)
        refund_rules.refund(draft, 700, "")
        draft.put(draft.payments[1], flow=PaymentFlow.TRANSFER)

    order = await mark_paid(paid_shop, await place_order(paid_shop, {"cup": 2}, TRANSFER))
    migrated = await migrate(paid_shop, order["id"], refund)
    assert (migrated.refunded, migrated.refunds_pending, migrated.outstanding) == (0, 0, 700)
    assert migrated.attention_codes == ("refund_by_hand",)


async def test_cancellation_during_a_dispute_is_owed_once_the_dispute_is_won(paid_shop: PaidShop) -> None:
    def cancel_one_cup(draft: Draft) -> None:
        reconciliation_rules.set_disputes(draft, 2500, 0)
        cancellation_rules.cancel_lines(draft, (LineItem("cup", 1),), "")
        reconciliation_rules.set_disputes(draft, 0, 0)

    order = await place_order(paid_shop, {"cup": 2}, CARD)
    await paid_shop.wait_for_order(order, payment_status="paid")
    migrated = await migrate(paid_shop, order["id"], cancel_one_cup)
    assert (migrated.refunds, migrated.outstanding) == (0, 1250)
    assert {"refund_unclear", "refund_by_hand"} <= set(migrated.attention_codes)
