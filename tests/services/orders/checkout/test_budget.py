"""Unpaid orders may reserve only a share of the stock, and never block other orders for the rest."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from aiohttp import ClientResponse
from msgspec.structs import asdict

import kvstore
from services.admin.audit.run import audit
from services.contracts.shop import Alarm, Budget
from services.orders.checkout import placement
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.records.alerts import recent_alerts
from services.orders.rules import cancellation_rules, payment_rules
from services.orders.rules.draft import Draft, FullOrder
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.fulfilment.test_withdrawals import move_to_the_eu
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person, problem

TRANSFER, CASH, PAGE = ({"provider": name} for name in ("bank_transfer", "cash_on_delivery", "sandbox_page"))
CARD = {"token": "tok_ok"}
Body = dict[str, Any]
MONEY = {"amount": 1200, "reference": "1"}  # pays for the order from `sold_out_order`


@pytest.fixture
async def paid(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True, mailer=Outbox()) as paid:
        await set_budget(paid)
        yield paid
        assert not (await audit(store)).violations


async def set_budget(paid: PaidShop, **fields: int) -> None:
    body, admin = asdict(Budget(**fields)), await paid.shop.admin()
    assert (await paid.shop.orders.put("/v1/shop/unpaid-budget", json=body, headers=admin.headers)).ok


async def order(
    paid: PaidShop,
    who: Person | None,
    lines: dict[str, int],
    payment: dict[str, str] | None,
    email: str = "",
    **more: str,
) -> ClientResponse:
    """Submit an order as `buyer`, or as a new guest if `buyer` is None."""
    body: Body = {"lines": [{"sku": sku, "quantity": count} for sku, count in lines.items()], **more}
    email = email or (who.email if who else f"{uuid.uuid4().hex}@example.com")
    body |= {"ship_to": ADDRESS, "contact": {"email": email}} | ({"payment": payment} if payment else {})
    if who is not None:
        return await paid.say(who, "/v1/orders", body)
    return await paid.shop.orders.post("/v1/guest-orders", json=body, headers={"Idempotency-Key": uuid.uuid4().hex})


async def placed(paid: PaidShop, lines: dict[str, int], payment: dict[str, str] | None, **more: str) -> Body:
    """Place an order as the default buyer, and wait until a transfer, hosted page or cash payment has been set up."""
    response = await order(paid, paid.buyer, lines, payment, **more)
    assert response.status == 201, await response.text()
    body: Body = await response.json()
    if payment in (TRANSFER, PAGE):
        await paid.payment_becomes(body, "requires_action")
    elif payment == CASH:
        await paid.becomes(body, state="confirmed")
    return body


async def sold_out(paid: PaidShop, payment: dict[str, str]) -> Body:
    """Return an unreserved order for 12 of 20 mugs, of which a guest has since reserved 9."""
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    unreserved = await placed(paid, {"mug": 12}, payment)
    assert (await order(paid, None, {"mug": 9}, None)).ok
    return unreserved


async def mark_paid(paid: PaidShop, one: Body, **more: str) -> Body:
    path = f"/v1/orders/{one['id']}"
    await paid.did(paid.staff, f"{path}/payments/1/mark-paid", {"amount": one["total"], "reference": "1", **more})
    now: Body = await paid.get(path)
    return now


async def small_shop(paid: PaidShop, products: int, units: int) -> dict[str, int]:
    goods = {f"p{number}": units for number in range(products)}
    await asyncio.gather(*(paid.shop.stock(paid.staff, sku, count, price=100) for sku, count in goods.items()))
    return goods


async def test_a_transfer_above_the_share_takes_its_goods_when_it_is_paid(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    first, second = [await placed(paid, {"mug": 12}, TRANSFER) for _ in range(2)]
    assert first["is_unreserved"]
    assert await paid.stock_of("mug") == (20, 0, 0)
    await problem(await order(paid, None, {"mug": 21}, TRANSFER), 409, "insufficient_stock")
    now = await mark_paid(paid, first)
    assert (now["state"], now["is_unreserved"], await paid.stock_of("mug")) == ("confirmed", False, (8, 0, 12))

    assert (await paid.get(f"/v1/orders/{second['id']}/overview"))["is_sold_out"]
    await problem(await paid.say(paid.buyer, f"/v1/orders/{second['id']}/payments", CARD), 409, "insufficient_stock")
    now = await mark_paid(paid, second, if_sold_out="refund")
    assert (now["state"], now["cancel_reason"], now["captured"]) == ("cancelling", "sold_out", 1200)
    assert (await paid.get(f"/v1/orders/{second['id']}/overview"))["balance"]["owed"] == 1200
    assert await paid.stock_of("mug") == (8, 0, 12)


@pytest.mark.parametrize("payment", [TRANSFER, CASH])
async def test_staff_who_lose_the_race_for_the_last_unit_change_nothing(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch, payment: dict[str, str]
) -> None:
    path = f"/v1/orders/{(await sold_out(paid, payment))['id']}"
    before = await paid.get(f"{path}/overview")
    read, stale_reads = OrderStore._with_availability, [1]

    async def stale(self: OrderStore, found: FullOrder) -> FullOrder:
        return found if stale_reads and stale_reads.pop() else await read(self, found)

    monkeypatch.setattr(OrderStore, "_with_availability", stale)
    headers = paid.staff.headers | {"Idempotency-Key": "k" * 16, "If-Match": before["version"]}
    action, body = ("release", None) if payment is CASH else ("payments/1/mark-paid", MONEY)
    await problem(
        await paid.shop.orders.post(f"{path}/{action}", json=body, headers=headers), 409, "insufficient_stock"
    )
    assert (stale_reads, await paid.get(f"{path}/overview"), await paid.stock_of("mug")) == ([], before, (11, 9, 0))


async def test_a_transfer_that_waits_for_stock_cannot_be_forgotten(paid: PaidShop, store: kvstore.Client) -> None:
    waiting = await mark_paid(paid, await sold_out(paid, TRANSFER), if_sold_out="wait")
    path = f"/v1/orders/{waiting['id']}"
    await paid.did(paid.staff, f"{path}/attended")
    for action, body in {"attended/paid_without_stock": None, "cancel": {"if_unpaid": True}, "payments": CARD}.items():
        await problem(await paid.say(paid.staff, f"{path}/{action}", body), 409, "order_state")
    stored = await OrderStore(store).read(waiting["id"])
    assert stored is not None
    overdue = Draft(stored, stored.order.expires_ms + 1)
    cancellation_rules.expire(overdue)
    payment_rules.wait_for_customer(overdue, 1)
    assert not overdue.operations()
    assert not (await audit(store)).violations
    await paid.shop.stock(paid.staff, "mug", 1, price=100)
    assert (await mark_paid(paid, waiting))["state"] == "confirmed"
    assert not (await paid.get(f"{path}/details", paid.staff))["attention_codes"]


@pytest.mark.parametrize(("action", "body"), [("cancel", {}), ("withdrawals", {"name": "Ada"})])
async def test_ending_an_order_that_waits_for_stock_grants_its_refund(paid: PaidShop, action: str, body: Body) -> None:
    waiting = await mark_paid(paid, await sold_out(paid, TRANSFER), if_sold_out="wait")
    path = f"/v1/orders/{waiting['id']}"
    await move_to_the_eu(paid)
    await paid.did(paid.buyer, f"{path}/{action}", body)
    overview = await paid.get(f"{path}/overview", paid.staff)
    assert (overview["balance"]["owed"], overview["payments"][0]["reference"]) == (1200, "1")
    assert (await paid.get(f"{path}/details", paid.staff))["attention_codes"] == ["refund_by_hand"]


async def test_staff_cannot_claim_that_their_own_transfer_waits_for_stock(paid: PaidShop) -> None:
    paid.buyer = paid.staff
    path = f"/v1/orders/{(await sold_out(paid, TRANSFER))['id']}/payments/1/mark-paid"
    await problem(await paid.say(paid.staff, path, MONEY | {"if_sold_out": "wait"}), 403, "forbidden")


@pytest.mark.parametrize("is_restocked", [False, True])
async def test_late_money_for_an_unreserved_order_is_recorded(paid: PaidShop, is_restocked: bool) -> None:
    late = await sold_out(paid, TRANSFER)
    path = f"/v1/orders/{late['id']}"
    await paid.did(paid.staff, f"{path}/cancel", {"if_unpaid": True})
    await paid.becomes(late, state="cancelled")
    await problem(await paid.say(paid.staff, f"{path}/payments/1/accept-late", MONEY), 409, "insufficient_stock")
    if is_restocked:
        await paid.shop.stock(paid.staff, "mug", 1, price=100)
    await paid.did(paid.staff, f"{path}/payments/1/{'accept-late' if is_restocked else 'mark-paid'}", MONEY)
    await paid.becomes(late, state="confirmed" if is_restocked else "cancelled", captured=1200)


async def test_unreserved_cash_on_delivery_can_be_reduced_and_ships_once_accepted(paid: PaidShop) -> None:
    path, mug = f"/v1/orders/{(await sold_out(paid, CASH))['id']}", {"lines": [{"sku": "mug", "quantity": 1}]}
    await problem(await paid.say(paid.staff, f"{path}/shipments", mug), 409, "order_held")
    await problem(await paid.say(paid.staff, f"{path}/payments/1/mark-paid", MONEY), 409, "order_state")
    await move_to_the_eu(paid)
    await paid.did(paid.buyer, f"{path}/withdrawals", {**mug, "name": "Ada"})
    await paid.did(paid.staff, f"{path}/cancel-lines", {**mug, "reason": "sold out"})
    assert await paid.stock_of("mug") == (11, 9, 0)
    assert not (await audit(paid.shop.store)).violations
    await paid.did(paid.staff, f"{path}/release")
    await paid.did(paid.staff, f"{path}/shipments", mug)
    assert await paid.stock_of("mug") == (1, 9, 9)


async def test_accepting_cash_on_delivery_takes_its_coupon(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    assert (
        await paid.shop.orders.put("/v1/coupons/ONE", json={"percent": 10, "limit": 1}, headers=paid.staff.headers)
    ).ok
    first, second = [await placed(paid, {"mug": 30}, CASH, coupon="ONE") for _ in range(2)]
    await paid.did(paid.staff, f"/v1/orders/{first['id']}/release")
    await problem(await paid.say(paid.staff, f"/v1/orders/{second['id']}/release"), 409, "insufficient_stock")
    await paid.did(paid.buyer, f"/v1/orders/{second['id']}/cancel", {})
    await paid.becomes(second, state="cancelled")
    assert ((await paid.get("/v1/coupons/ONE", paid.staff))["used"], await paid.stock_of("mug")) == (1, (70, 0, 30))


async def test_the_unreserved_card_orders_counter_and_job_of_3_0_0_end(paid: PaidShop, store: kvstore.Client) -> None:
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    await paid.stop_workers()
    with patch.object(placement, "reservation_limits", AsyncMock(return_value=None)):
        late = await placed(paid, {"mug": 20}, CARD)
    await placed(paid, {"mug": 1}, None)
    old = [kvstore.Put(b"orders/unpaid/" + key, b"4") for key in (b"count/shop", b"unreserved/%016d" % late["id"])]
    old.append(jobs.put(Service.ORDERS, "trim-unreserved", "all", due_ms=1))
    await store.txn(success=[*old, kvstore.Delete(MIGRATIONS.position_key)])
    await MIGRATIONS.run(store)
    assert not (await audit(store)).violations
    paid.start_workers(1)
    await paid.becomes(late, state="cancelled", cancel_reason="sold_out", refunded=2000)
    assert not any(await store.get_many([put.key for put in old]))
    assert not (await paid.get("/v1/parked-jobs", paid.staff))["data"]


async def test_strangers_get_the_share_and_keep_nobody_from_ordering(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    await paid.shop.stock(paid.staff, "lamp", 100, price=100)
    responses = await asyncio.gather(*(order(paid, None, {"mug": 10}, TRANSFER) for _ in range(5)))
    assert sorted([(await one.json())["order"]["is_unreserved"] for one in responses]) == [False] * 2 + [True] * 3
    assert not (await placed(paid, {"lamp": 20}, TRANSFER))["is_unreserved"]
    await placed(paid, {"mug": 5}, CASH)
    assert (await placed(paid, {"mug": 1}, CASH))["is_unreserved"]
    await paid.becomes(await placed(paid, {"mug": 75}, CARD), state="confirmed")


@pytest.mark.parametrize("action", ["cancel", "shipments"])
async def test_cash_on_delivery_counts_only_for_its_product_until_it_ends_or_ships(paid: PaidShop, action: str) -> None:
    await small_shop(paid, 2, 10)
    orders = [await placed(paid, {sku: 5}, payment) for sku, payment in (("p0", TRANSFER), ("p1", CASH), ("p1", CASH))]
    assert [body["is_unreserved"] for body in orders] == [False, False, True]
    command = {"if_unpaid": True} if action == "cancel" else {"lines": [{"sku": "p1", "quantity": 5}]}
    await paid.did(paid.staff, f"/v1/orders/{orders[1]['id']}/{action}", command)
    await paid.becomes(orders[1], state="cancelled" if action == "cancel" else "confirmed")
    assert not (await placed(paid, {"p1": 5}, CASH))["is_unreserved"]


async def test_two_buyers_cannot_pay_for_the_same_unique_pieces(paid: PaidShop) -> None:
    goods = await small_shop(paid, 2, 1)
    responses = await asyncio.gather(*(order(paid, None, goods, PAGE) for _ in range(2)))
    assert sorted(response.status for response in responses) == [201, 409]


async def test_the_reservation_follows_the_payment_method(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    one = await placed(paid, {"mug": 30}, None)
    path = f"/v1/orders/{one['id']}"
    assert await paid.stock_of("mug") == (70, 30, 0)
    await paid.did(paid.buyer, f"{path}/payments", TRANSFER)
    await paid.payment_becomes(one, "requires_action")
    for_days = await paid.get(path)
    assert (for_days["is_unreserved"], await paid.stock_of("mug")) == (True, (100, 0, 0))
    await paid.did(paid.buyer, f"{path}/payments", PAGE)
    for_minutes = await paid.get(path)
    assert (for_minutes["is_unreserved"], await paid.stock_of("mug")) == (False, (70, 30, 0))
    assert for_minutes["expires_at"][:10] < for_days["expires_at"][:10]
    await paid.did(paid.buyer, f"{path}/payments", CASH)
    await paid.becomes(one, state="confirmed", is_unreserved=True)
    assert await paid.stock_of("mug") == (100, 0, 0)


async def test_an_unreserved_order_takes_its_coupon_when_it_is_paid(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    admin = await paid.shop.admin()
    response = await paid.shop.orders.put("/v1/coupons/ONE", json={"percent": 10, "limit": 1}, headers=admin.headers)
    assert response.ok, await response.text()
    first, second, third = [await placed(paid, {"mug": 30}, TRANSFER, coupon="ONE") for _ in range(3)]
    assert (await paid.get("/v1/coupons/ONE", admin))["used"] == 0
    states = [(await mark_paid(paid, transfer, if_sold_out="refund"))["state"] for transfer in (first, second)]
    assert states == ["confirmed", "cancelling"]
    broken = {"written_off": [{"sku": "mug", "quantity": 1}], "if_unpaid": True}
    await problem(await paid.say(paid.staff, f"/v1/orders/{third['id']}/cancel", broken), 409, "order_state")
    await paid.did(paid.buyer, f"/v1/orders/{third['id']}/cancel", {})
    await paid.becomes(third, state="cancelled")
    assert await paid.stock_of("mug") == (70, 0, 30)


async def test_a_flood_of_unreserved_orders_expires_none(paid: PaidShop, store: kvstore.Client) -> None:
    await set_budget(paid, orders=1)
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    honest, *_ = [await placed(paid, {"mug": 12}, TRANSFER) for _ in range(3)]
    assert not [record.key async for record in store.scan(prefix=b"orders/") if b"unreserved" in record.key]
    assert (await mark_paid(paid, honest))["state"] == "confirmed"


@pytest.mark.parametrize("where", ["checkout", "product"])
async def test_the_owner_is_alerted_if_only_unpaid_orders_make_a_product_unavailable(
    paid: PaidShop, store: kvstore.Client, where: str
) -> None:
    async def is_alerted(sku: str) -> bool:
        if where == "checkout":
            await problem(await order(paid, None, {sku: 1}, CARD), 409, "insufficient_stock")
        else:
            product = await paid.get(f"/v1/products/{sku}")
            await paid.get(f"/v1/catalogue/products/{product['product_id']}")
        return Alarm.UNPAID_ORDERS in await recent_alerts(store)

    await small_shop(paid, 2, 1)
    sold = await placed(paid, {"p0": 1}, CARD)
    await paid.becomes(sold, state="confirmed")
    abandoned = await placed(paid, {"p1": 1}, PAGE)
    assert [await is_alerted("p0"), await is_alerted("p1")] == [False, True]
    await problem(
        await paid.say(paid.staff, f"/v1/orders/{sold['id']}/cancel", {"if_unpaid": True}), 409, "order_state"
    )
    await paid.did(paid.staff, f"/v1/orders/{abandoned['id']}/cancel", {"if_unpaid": True})
    await paid.becomes(abandoned, state="cancelled")


def test_the_default_maximums_suit_the_currency() -> None:
    assert 10**12 in BankTransfer("IBAN").method.amounts("VND")
    cash = CashOnDelivery().method
    assert [cash.amounts(code)[-1] for code in ("EUR", "INR", "VND")] == [500_00, 50_000_00, 10_000_000]


async def test_only_an_admin_sets_the_budget(paid: PaidShop) -> None:
    response = await paid.shop.orders.put("/v1/shop/unpaid-budget", json=asdict(Budget()), headers=paid.staff.headers)
    await problem(response, 403, "forbidden")


async def test_unreserved_orders_count_for_the_limit_of_a_customer(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    limited = {"name": "Mug", "price": 100, "currency": "EUR", "customer_limit": 8}
    assert (await paid.shop.orders.put("/v1/products/mug", json=limited, headers=paid.staff.headers)).ok
    assert (await placed(paid, {"mug": 8}, TRANSFER))["is_unreserved"]
    await problem(await order(paid, paid.buyer, {"mug": 8}, TRANSFER), 409, "unpaid_limit")
