"""Unpaid orders reserve a bounded share of the stock, and nobody is refused because of them while stock is free."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse
from msgspec.structs import asdict

import kvstore
from services.admin.audit.run import audit
from services.contracts.shop import Alarm, Budget
from services.orders.checkout import unpaid_budget
from services.orders.order.order_store import OrderStore
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.records.alerts import recent_alerts
from services.orders.rules.draft import FullOrder
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person, problem

TRANSFER, CASH, PAGE = ({"provider": name} for name in ("bank_transfer", "cash_on_delivery", "sandbox_page"))
CARD, DECLINED = {"token": "tok_ok"}, {"token": "tok_declined"}
Body = dict[str, Any]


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
    """Place an order. Without `who`, a new guest places it."""
    body: Body = {"lines": [{"sku": sku, "quantity": count} for sku, count in lines.items()], **more}
    email = email or (who.email if who else f"{uuid.uuid4().hex}@example.com")
    body |= {"ship_to": ADDRESS, "contact": {"email": email}} | ({"payment": payment} if payment else {})
    if who is not None:
        return await paid.say(who, "/v1/orders", body)
    return await paid.shop.orders.post("/v1/guest-orders", json=body, headers={"Idempotency-Key": uuid.uuid4().hex})


async def placed(paid: PaidShop, lines: dict[str, int], payment: dict[str, str] | None, **more: str) -> Body:
    """Place an order as the usual buyer. A transfer is ready to be marked as paid."""
    response = await order(paid, paid.buyer, lines, payment, **more)
    assert response.status == 201, await response.text()
    body: Body = await response.json()
    if payment in (TRANSFER, PAGE):
        await paid.payment_becomes(body, "requires_action")
    return body


async def mark_paid(paid: PaidShop, one: Body, how: str = "mark-paid") -> Body:
    path = f"/v1/orders/{one['id']}"
    await paid.did(paid.staff, f"{path}/payments/1/{how}", {"amount": one["total"], "reference": "1"})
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
    now = await mark_paid(paid, second)
    assert (now["state"], now["cancel_reason"], now["captured"]) == ("cancelling", "sold_out", 1200)
    assert (await paid.get(f"/v1/orders/{second['id']}/overview"))["balance"]["owed"] == 1200
    assert await paid.stock_of("mug") == (8, 0, 12)


@pytest.mark.parametrize("payment", [TRANSFER, CARD])
async def test_a_payment_that_loses_the_race_for_the_last_unit_is_refunded(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch, payment: dict[str, str]
) -> None:
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    if payment is CARD:
        await paid.stop_workers()
    late = await placed(paid, {"mug": 20}, payment)
    await placed(paid, {"mug": 1}, None)
    read, stale_reads = OrderStore._with_supply, [1]

    async def stale(self: OrderStore, found: FullOrder) -> FullOrder:
        return found if stale_reads and stale_reads.pop() else await read(self, found)

    if payment is CARD:  # its job has a copy of the order from before the other one
        paid.start_workers(1)
        await paid.becomes(late, state="cancelled", cancel_reason="sold_out", refunded=2000)
    else:
        path = f"/v1/orders/{late['id']}"
        headers = {"Idempotency-Key": "k" * 16, "If-Match": (await paid.get(f"{path}/overview"))["version"]}
        monkeypatch.setattr(OrderStore, "_with_supply", stale)
        body = {"amount": 2000, "reference": "1"}
        response = await paid.shop.orders.post(
            f"{path}/payments/1/mark-paid", json=body, headers=paid.staff.headers | headers
        )
        assert (response.status, stale_reads, (await paid.get(path))["state"]) == (200, [], "cancelling")
    assert await paid.stock_of("mug") == (19, 1, 0)


async def test_strangers_get_the_share_and_keep_nobody_from_ordering(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    await paid.shop.stock(paid.staff, "lamp", 100, price=100)
    responses = await asyncio.gather(*(order(paid, None, {"mug": 10}, TRANSFER) for _ in range(5)))
    assert sorted([(await one.json())["order"]["is_unreserved"] for one in responses]) == [False] * 2 + [True] * 3
    assert not (await placed(paid, {"lamp": 20}, TRANSFER))["is_unreserved"]
    await placed(paid, {"mug": 5}, CASH)
    await problem(await order(paid, paid.buyer, {"mug": 1}, CASH), 409, "unpaid_budget")
    await paid.becomes(await placed(paid, {"mug": 75}, CARD), state="confirmed")


async def test_cash_on_delivery_counts_in_the_share_of_its_product_until_it_ends(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "sticker", 10_000, price=1)
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    first = await placed(paid, {"mug": 25}, CASH)
    await paid.becomes(first, state="confirmed")
    await problem(await order(paid, paid.buyer, {"mug": 1}, CASH), 409, "unpaid_budget")
    await paid.did(paid.staff, f"/v1/orders/{first['id']}/cancel", {"if_unpaid": True})
    await paid.becomes(first, state="cancelled")
    await placed(paid, {"mug": 25}, CASH)


async def test_one_request_cannot_empty_a_shop(paid: PaidShop) -> None:
    goods = await small_shop(paid, 4, 1)
    await paid.stop_workers()
    for payment in (None, PAGE, TRANSFER, DECLINED):
        assert (await (await order(paid, None, goods, payment)).json())["order"]["is_unreserved"]
    assert await paid.stock_of("p0") == (1, 0, 0)
    paid.start_workers(1)
    await paid.becomes(await placed(paid, goods, CARD), state="confirmed", is_unreserved=False)


async def test_a_few_units_of_each_product_do_not_add_up_to_the_whole_shop(paid: PaidShop) -> None:
    goods = await small_shop(paid, 4, 5)
    assert [(await placed(paid, {sku: 5}, TRANSFER))["is_unreserved"] for sku in goods] == [False, True, True, True]


async def test_a_checkout_reads_only_a_sample_of_the_catalogue(paid: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unpaid_budget, "_SAMPLE", 1)
    goods = await small_shop(paid, 4, 40)
    stocks, _, is_whole_shop = await unpaid_budget.UnpaidBudget(paid.shop.store)._stocks(["p3"])
    assert (stocks, is_whole_shop) == ({"p0": 40, "p3": 40}, False)
    assert not any([(await placed(paid, {sku: 10}, TRANSFER))["is_unreserved"] for sku in goods])


async def test_the_reservation_follows_the_payment_method(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    one = await placed(paid, {"mug": 30}, None)
    path = f"/v1/orders/{one['id']}"
    await problem(await paid.say(paid.buyer, f"{path}/payments", CASH), 409, "unpaid_budget")
    assert await paid.stock_of("mug") == (70, 30, 0)
    await paid.did(paid.buyer, f"{path}/payments", TRANSFER)
    await paid.payment_becomes(one, "requires_action")
    for_days = await paid.get(path)
    assert (for_days["is_unreserved"], await paid.stock_of("mug")) == (True, (100, 0, 0))
    await paid.did(paid.buyer, f"{path}/payments", PAGE)
    for_minutes = await paid.get(path)
    assert (for_minutes["is_unreserved"], await paid.stock_of("mug")) == (False, (70, 30, 0))
    assert for_minutes["expires_at"][:10] < for_days["expires_at"][:10]


async def test_an_unreserved_order_takes_its_coupon_when_it_is_paid(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 100, price=100)
    admin = await paid.shop.admin()
    response = await paid.shop.orders.put("/v1/coupons/ONE", json={"percent": 10, "limit": 1}, headers=admin.headers)
    assert response.ok, await response.text()
    first, second, third = [await placed(paid, {"mug": 30}, TRANSFER, coupon="ONE") for _ in range(3)]
    assert (await paid.get("/v1/coupons/ONE", admin))["used"] == 0
    assert [(await mark_paid(paid, one))["state"] for one in (first, second)] == ["confirmed", "cancelling"]
    broken = {"written_off": [{"sku": "mug", "quantity": 1}], "if_unpaid": True}
    await problem(await paid.say(paid.staff, f"/v1/orders/{third['id']}/cancel", broken), 409, "order_state")
    await paid.did(paid.buyer, f"/v1/orders/{third['id']}/cancel", {})
    await paid.becomes(third, state="cancelled")
    assert await paid.stock_of("mug") == (70, 0, 30)


async def test_a_flood_expires_its_own_orders_and_their_money_can_still_be_accepted(paid: PaidShop) -> None:
    await set_budget(paid, orders=2)
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    honest = (await (await order(paid, None, {"mug": 12}, TRANSFER)).json())["order"]
    flood = [await placed(paid, {"mug": 12}, TRANSFER) for _ in range(3)]
    for one in flood[:2]:
        await paid.becomes(one, state="expired")
    for one in (honest, flood[2]):
        assert (await paid.get(f"/v1/orders/{one['id']}", paid.staff))["state"] == "pending_payment"
    assert (await mark_paid(paid, flood[0], "accept-late"))["state"] == "confirmed"
    assert await paid.stock_of("mug") == (8, 0, 12)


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


@pytest.mark.parametrize("payment", [None, TRANSFER])
async def test_one_request_never_takes_all_that_is_left(paid: PaidShop, payment: dict[str, str] | None) -> None:
    await paid.shop.stock(paid.staff, "mug", 10, price=100)
    await paid.becomes(await placed(paid, {"mug": 5}, CARD), state="confirmed")
    assert (await placed(paid, {"mug": 5}, payment))["is_unreserved"]
    assert not (await placed(paid, {"mug": 4}, payment))["is_unreserved"]


async def test_unreserved_orders_count_for_the_limit_of_a_customer(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 20, price=100)
    limited = {"name": "Mug", "price": 100, "currency": "EUR", "customer_limit": 8}
    assert (await paid.shop.orders.put("/v1/products/mug", json=limited, headers=paid.staff.headers)).ok
    assert (await placed(paid, {"mug": 8}, TRANSFER))["is_unreserved"]
    await problem(await order(paid, paid.buyer, {"mug": 8}, TRANSFER), 409, "unpaid_limit")
