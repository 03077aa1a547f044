"""Unpaid orders may reserve only a share of the stock, and never block other orders for the rest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import asdict

import kvstore
from services.admin.audit.run import audit
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.shop import AlertKind, Budget
from services.orders.checkout import placement
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.records.alerts import recent_alerts
from services.orders.records.full_order import FullOrder
from services.orders.rules import cancellation_rules, payment_rules
from services.orders.rules.draft import Draft
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.checkout.unpaid_orders import mark_paid, place_order, set_budget, submit_order
from tests.services.orders.ordering import CARD, CASH, PAGE, TRANSFER, Body, configure_eu_shop
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox, problem

pytestmark = pytest.mark.integration

RECEIPT = {"amount": 1200, "reference": "1"}  # pays for the order from `sold_out_order`


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True, mailer=Outbox()) as paid_shop:
        await set_budget(paid_shop)
        yield paid_shop
        assert not (await audit(store)).violations


async def sold_out_order(paid_shop: PaidShop, payment: dict[str, str]) -> Body:
    """Return an unreserved order for 12 of 20 mugs, of which a guest has since reserved 9."""
    await paid_shop.shop.stock(paid_shop.staff, "mug", 20, price=100)
    unreserved = await place_order(paid_shop, {"mug": 12}, payment)
    assert (await submit_order(paid_shop, None, {"mug": 9}, None)).ok
    return unreserved


async def stock_products(paid_shop: PaidShop, products: int, units: int) -> dict[str, int]:
    goods = {f"p{number}": units for number in range(products)}
    await asyncio.gather(
        *(paid_shop.shop.stock(paid_shop.staff, sku, count, price=100) for sku, count in goods.items())
    )
    return goods


async def test_transfer_over_budget_allocates_stock_once_paid(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 20, price=100)
    first, second = [await place_order(paid_shop, {"mug": 12}, TRANSFER) for _ in range(2)]
    assert first["is_unreserved"]
    assert await paid_shop.stock_levels("mug") == (20, 0, 0)
    await problem(await submit_order(paid_shop, None, {"mug": 21}, TRANSFER), 409, "insufficient_stock")
    updated = await mark_paid(paid_shop, first)
    assert (updated["state"], updated["is_unreserved"], await paid_shop.stock_levels("mug")) == (
        "confirmed",
        False,
        (8, 0, 12),
    )

    assert (await paid_shop.get(f"/v1/orders/{second['id']}/overview"))["is_sold_out"]
    await problem(
        await paid_shop.post(paid_shop.buyer, f"/v1/orders/{second['id']}/payments", CARD), 409, "insufficient_stock"
    )
    updated = await mark_paid(paid_shop, second, if_sold_out="refund")
    assert (updated["state"], updated["cancel_reason"], updated["captured"]) == ("cancelling", "sold_out", 1200)
    assert (await paid_shop.get(f"/v1/orders/{second['id']}/overview"))["balance"]["owed"] == 1200
    assert await paid_shop.stock_levels("mug") == (8, 0, 12)


@pytest.mark.parametrize("payment", [TRANSFER, CASH])
async def test_staff_action_that_loses_a_race_for_stock_changes_nothing(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch, payment: dict[str, str]
) -> None:
    path = f"/v1/orders/{(await sold_out_order(paid_shop, payment))['id']}"
    before = await paid_shop.get(f"{path}/overview")
    read = OrderStore._with_availability
    stale_reads = [1]

    async def stale_read(self: OrderStore, full_order: FullOrder) -> FullOrder:
        return full_order if stale_reads and stale_reads.pop() else await read(self, full_order)

    monkeypatch.setattr(OrderStore, "_with_availability", stale_read)
    headers = paid_shop.staff.headers | {"Idempotency-Key": "k" * 16, "If-Match": before["version"]}
    action, body = ("release", None) if payment is CASH else ("payments/1/mark-paid", RECEIPT)
    await problem(
        await paid_shop.shop.orders.post(f"{path}/{action}", json=body, headers=headers), 409, "insufficient_stock"
    )
    assert (stale_reads, await paid_shop.get(f"{path}/overview"), await paid_shop.stock_levels("mug")) == (
        [],
        before,
        (11, 9, 0),
    )


async def test_transfer_awaiting_stock_cannot_be_dismissed_or_expire(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    order = await mark_paid(paid_shop, await sold_out_order(paid_shop, TRANSFER), if_sold_out="wait")
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/attended")
    for action, body in {"attended/paid_without_stock": None, "cancel": {"if_unpaid": True}, "payments": CARD}.items():
        await problem(await paid_shop.post(paid_shop.staff, f"{path}/{action}", body), 409, "order_state")
    stored = await OrderStore(store).read(order["id"])
    assert stored is not None
    overdue = Draft(stored, stored.order.expires_ms + 1)
    cancellation_rules.expire(overdue)
    payment_rules.wait_for_customer(overdue, 1)
    assert not finalise(overdue)
    assert not (await audit(store)).violations
    await paid_shop.shop.stock(paid_shop.staff, "mug", 1, price=100)
    assert (await mark_paid(paid_shop, order))["state"] == "confirmed"
    assert not (await paid_shop.get(f"{path}/details", paid_shop.staff))["attention_codes"]


@pytest.mark.parametrize(("action", "body"), [("cancel", {}), ("withdrawals", {"name": "Ada"})])
async def test_cancelling_an_order_awaiting_stock_grants_a_refund(paid_shop: PaidShop, action: str, body: Body) -> None:
    order = await mark_paid(paid_shop, await sold_out_order(paid_shop, TRANSFER), if_sold_out="wait")
    path = f"/v1/orders/{order['id']}"
    await configure_eu_shop(paid_shop)
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/{action}", body)
    overview = await paid_shop.get(f"{path}/overview", paid_shop.staff)
    assert (overview["balance"]["owed"], overview["payments"][0]["reference"]) == (1200, "1")
    assert (await paid_shop.get(f"{path}/details", paid_shop.staff))["attention_codes"] == ["refund_by_hand"]


async def test_staff_cannot_mark_their_own_transfer_as_awaiting_stock(paid_shop: PaidShop) -> None:
    paid_shop.buyer = paid_shop.staff
    path = f"/v1/orders/{(await sold_out_order(paid_shop, TRANSFER))['id']}/payments/1/mark-paid"
    await problem(await paid_shop.post(paid_shop.staff, path, RECEIPT | {"if_sold_out": "wait"}), 403, "forbidden")


@pytest.mark.parametrize("is_restocked", [False, True])
async def test_late_payment_for_an_unreserved_order_is_recorded(paid_shop: PaidShop, is_restocked: bool) -> None:
    order = await sold_out_order(paid_shop, TRANSFER)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel", {"if_unpaid": True})
    await paid_shop.wait_for_order(order, state="cancelled")
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/payments/1/accept-late", RECEIPT), 409, "insufficient_stock"
    )
    if is_restocked:
        await paid_shop.shop.stock(paid_shop.staff, "mug", 1, price=100)
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/payments/1/{'accept-late' if is_restocked else 'mark-paid'}", RECEIPT
    )
    await paid_shop.wait_for_order(order, state="confirmed" if is_restocked else "cancelled", captured=1200)


async def test_unreserved_cash_on_delivery_can_be_reduced_and_ships_once_accepted(paid_shop: PaidShop) -> None:
    path = f"/v1/orders/{(await sold_out_order(paid_shop, CASH))['id']}"
    mug = {"lines": [{"sku": "mug", "quantity": 1}]}
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", mug), 409, "order_held")
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/payments/1/mark-paid", RECEIPT), 409, "order_state")
    await configure_eu_shop(paid_shop)
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/withdrawals", {**mug, "name": "Ada"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel-lines", {**mug, "reason": "sold out"})
    assert await paid_shop.stock_levels("mug") == (11, 9, 0)
    assert not (await audit(paid_shop.shop.store)).violations
    await paid_shop.post_ok(paid_shop.staff, f"{path}/release")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", mug)
    assert await paid_shop.stock_levels("mug") == (1, 9, 9)


async def test_unreserved_card_order_and_records_from_3_0_0_are_cleaned_up(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 20, price=100)
    await paid_shop.stop_workers()
    with patch.object(placement, "reservation_limits", AsyncMock(return_value=None)):
        unreserved = await place_order(paid_shop, {"mug": 20}, CARD)
    await place_order(paid_shop, {"mug": 1}, None)
    legacy_puts = [
        kvstore.Put(b"orders/unpaid/" + key, b"4") for key in (b"count/shop", b"unreserved/%016d" % unreserved["id"])
    ]
    legacy_puts.append(jobs.put(Service.ORDERS, "trim-unreserved", "all", due_ms=1))
    await store.txn(success=[*legacy_puts, kvstore.Delete(MIGRATIONS.position_key)])
    await MIGRATIONS.run(store)
    assert not (await audit(store)).violations
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(unreserved, state="cancelled", cancel_reason="sold_out", refunded=2000)
    assert not any(await store.get_many([put.key for put in legacy_puts]))
    assert not (await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"]


async def test_guests_who_exhaust_the_budget_do_not_block_other_orders(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 100, price=100)
    await paid_shop.shop.stock(paid_shop.staff, "lamp", 100, price=100)
    responses = await asyncio.gather(*(submit_order(paid_shop, None, {"mug": 10}, TRANSFER) for _ in range(5)))
    assert (
        sorted([(await response.json())["order"]["is_unreserved"] for response in responses])
        == [False] * 2 + [True] * 3
    )
    assert not (await place_order(paid_shop, {"lamp": 20}, TRANSFER))["is_unreserved"]
    await place_order(paid_shop, {"mug": 5}, CASH)
    assert (await place_order(paid_shop, {"mug": 1}, CASH))["is_unreserved"]
    await paid_shop.wait_for_order(await place_order(paid_shop, {"mug": 75}, CARD), state="confirmed")


@pytest.mark.parametrize("action", ["cancel", "shipments"])
async def test_cash_order_uses_its_products_budget_until_cancelled_or_shipped(paid_shop: PaidShop, action: str) -> None:
    await stock_products(paid_shop, 2, 10)
    orders = [
        await place_order(paid_shop, {sku: 5}, payment)
        for sku, payment in (("p0", TRANSFER), ("p1", CASH), ("p1", CASH))
    ]
    assert [body["is_unreserved"] for body in orders] == [False, False, True]
    command = {"if_unpaid": True} if action == "cancel" else {"lines": [{"sku": "p1", "quantity": 5}]}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{orders[1]['id']}/{action}", command)
    await paid_shop.wait_for_order(orders[1], state="cancelled" if action == "cancel" else "confirmed")
    assert not (await place_order(paid_shop, {"p1": 5}, CASH))["is_unreserved"]


async def test_two_buyers_cannot_pay_for_the_same_unique_items(paid_shop: PaidShop) -> None:
    goods = await stock_products(paid_shop, 2, 1)
    responses = await asyncio.gather(*(submit_order(paid_shop, None, goods, PAGE) for _ in range(2)))
    assert sorted(response.status for response in responses) == [201, 409]


async def test_changing_the_payment_method_updates_the_reservation(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 100, price=100)
    order = await place_order(paid_shop, {"mug": 30}, None)
    path = f"/v1/orders/{order['id']}"
    assert await paid_shop.stock_levels("mug") == (70, 30, 0)
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments", TRANSFER)
    await paid_shop.wait_for_payment(order, "requires_action")
    with_transfer = await paid_shop.get(path)
    assert (with_transfer["is_unreserved"], await paid_shop.stock_levels("mug")) == (True, (100, 0, 0))
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments", PAGE)
    with_page = await paid_shop.get(path)
    assert (with_page["is_unreserved"], await paid_shop.stock_levels("mug")) == (False, (70, 30, 0))
    assert with_page["expires_at"][:10] < with_transfer["expires_at"][:10]
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments", CASH)
    await paid_shop.wait_for_order(order, state="confirmed", is_unreserved=True)
    assert await paid_shop.stock_levels("mug") == (100, 0, 0)


async def test_unreserved_order_holds_its_coupon_until_it_is_cancelled(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 100, price=100)
    admin = await paid_shop.shop.admin()
    await paid_shop.put_ok(admin, "/v1/coupons/FOUR", {"percent": 10, "limit": 4})
    first, second = [await place_order(paid_shop, {"mug": 30}, TRANSFER, coupon="FOUR") for _ in range(2)]
    assert (await mark_paid(paid_shop, first))["state"] == "confirmed"
    assert (await paid_shop.get("/v1/coupons/FOUR", admin))["used"] == 2
    write_off = {"written_off": [{"sku": "mug", "quantity": 1}], "if_unpaid": True}
    await problem(
        await paid_shop.post(paid_shop.staff, f"/v1/orders/{second['id']}/cancel", write_off), 409, "order_state"
    )
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{second['id']}/cancel", {})
    await paid_shop.wait_for_order(second, state="cancelled")
    assert (await paid_shop.get("/v1/coupons/FOUR", admin))["used"] == 1
    assert await paid_shop.stock_levels("mug") == (70, 0, 30)


async def test_flood_of_unreserved_orders_does_not_evict_earlier_ones(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    await set_budget(paid_shop, orders=1)
    await paid_shop.shop.stock(paid_shop.staff, "mug", 20, price=100)
    first, *_ = [await place_order(paid_shop, {"mug": 12}, TRANSFER) for _ in range(3)]
    assert not [record.key async for record in store.scan(prefix=b"orders/") if b"unreserved" in record.key]
    assert (await mark_paid(paid_shop, first))["state"] == "confirmed"


@pytest.mark.parametrize("trigger", ["checkout", "product"])
async def test_owner_is_alerted_when_unpaid_orders_exhaust_stock(
    paid_shop: PaidShop, store: kvstore.Client, trigger: str
) -> None:
    async def is_alerted(sku: str) -> bool:
        if trigger == "checkout":
            await problem(await submit_order(paid_shop, None, {sku: 1}, CARD), 409, "insufficient_stock")
        else:
            product = await paid_shop.get(f"/v1/products/{sku}")
            await paid_shop.get(f"/v1/catalogue/products/{product['product_id']}")
        return AlertKind.UNPAID_ORDERS in await recent_alerts(store)

    await stock_products(paid_shop, 2, 1)
    sold = await place_order(paid_shop, {"p0": 1}, CARD)
    await paid_shop.wait_for_order(sold, state="confirmed")
    abandoned = await place_order(paid_shop, {"p1": 1}, PAGE)
    assert [await is_alerted("p0"), await is_alerted("p1")] == [False, True]
    await problem(
        await paid_shop.post(paid_shop.staff, f"/v1/orders/{sold['id']}/cancel", {"if_unpaid": True}),
        409,
        "order_state",
    )
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{abandoned['id']}/cancel", {"if_unpaid": True})
    await paid_shop.wait_for_order(abandoned, state="cancelled")


def test_default_payment_limits_scale_with_the_currency() -> None:
    assert 10**12 in BankTransfer("IBAN").method.amounts("VND")
    cash = CashOnDelivery().method
    assert [cash.amounts(code)[-1] for code in ("EUR", "INR", "VND")] == [500_00, 50_000_00, 10_000_000]
    assert [cash.amounts(code)[-1] for code in ("HNL", "KWD", "GNF")] == [15_000_00, 200_000, 5_000_000]
    assert set(cash.most) == set(MINOR_DIGITS)


async def test_only_an_admin_can_set_the_budget(paid_shop: PaidShop) -> None:
    response = await paid_shop.shop.orders.put(
        "/v1/shop/unpaid-budget", json=asdict(Budget()), headers=paid_shop.staff.headers
    )
    await problem(response, 403, "forbidden")


async def test_unreserved_orders_count_towards_the_customer_limit(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "mug", 20, price=100)
    limited_product = {"name": "Mug", "price": 100, "currency": "EUR", "customer_limit": 8}
    await paid_shop.put_ok(paid_shop.staff, "/v1/products/mug", limited_product)
    assert (await place_order(paid_shop, {"mug": 8}, TRANSFER))["is_unreserved"]
    await problem(await submit_order(paid_shop, paid_shop.buyer, {"mug": 8}, TRANSFER), 409, "unpaid_limit")


async def test_full_budget_reserves_all_stock(paid_shop: PaidShop) -> None:
    await set_budget(paid_shop, stock_percent=100)
    await stock_products(paid_shop, products=1, units=20)
    await place_order(paid_shop, {"p0": 20}, TRANSFER)
    assert await paid_shop.stock_levels("p0") == (0, 20, 0)
