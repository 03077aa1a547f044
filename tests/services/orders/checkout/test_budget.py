"""Strangers with any number of accounts and mailboxes cannot keep the stock from paying customers."""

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
from services.orders.records import orders as records
from services.orders.records.alerts import recent_alerts
from services.orders.records.unpaid_counts import ORDERS_KEY
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person, problem

TRANSFER, CASH, PAGE = ({"provider": name} for name in ("bank_transfer", "cash_on_delivery", "sandbox_page"))
CARD, DECLINED = {"token": "tok_ok"}, {"token": "tok_declined"}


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
    paid: PaidShop, who: Person | None, lines: dict[str, int], payment: dict[str, str] | None, email: str = ""
) -> ClientResponse:
    """Place an order. Without `who`, a new guest places it."""
    body: dict[str, Any] = {"lines": [{"sku": sku, "quantity": count} for sku, count in lines.items()]}
    email = email or (who.email if who else f"{uuid.uuid4().hex}@example.com")
    body |= {"ship_to": ADDRESS, "contact": {"email": email}} | ({"payment": payment} if payment else {})
    if who is not None:
        return await paid.say(who, "/v1/orders", body)
    return await paid.shop.orders.post("/v1/guest-orders", json=body, headers={"Idempotency-Key": uuid.uuid4().hex})


async def small_shop(paid: PaidShop, products: int) -> dict[str, int]:
    goods = {f"p{number}": 10 for number in range(products)}
    await asyncio.gather(*(paid.shop.stock(paid.staff, sku, count, price=100) for sku, count in goods.items()))
    return goods


async def test_one_request_cannot_empty_a_small_shop(paid: PaidShop, store: kvstore.Client) -> None:
    goods = await small_shop(paid, 12)
    await problem(await order(paid, None, goods, TRANSFER), 409, "unpaid_budget")
    assert Alarm.UNPAID_ORDERS in await recent_alerts(store)
    for payment in (None, PAGE, CASH):
        await problem(await order(paid, paid.buyer, goods, payment), 409, "unpaid_budget")
    for card in (DECLINED, {"token": "tok_requires_action"}):
        await paid.becomes(await (await order(paid, paid.buyer, goods, card)).json(), state="expired")
    half = dict(list(goods.items())[:6])
    waiting = await (await order(paid, paid.buyer, half, PAGE)).json()
    await problem(await order(paid, None, dict(list(goods.items())[6:]), PAGE), 409, "unpaid_budget")
    await paid.did(paid.buyer, f"/v1/orders/{waiting['id']}/cancel", {"reason": "x"})
    await paid.becomes(waiting, state="cancelled")
    await paid.becomes(await (await order(paid, paid.buyer, goods, CARD)).json(), state="confirmed")


async def test_many_proved_accounts_get_the_share_and_paying_customers_the_rest(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 1000, price=100)
    people = [await paid.shop.customer() for _ in range(21)]
    responses = await asyncio.gather(*(order(paid, one, {"mug": 50}, TRANSFER) for one in people))
    assert sorted(response.status for response in responses) == [201] * 5 + [409] * 16
    await problem(await order(paid, paid.buyer, {"mug": 1}, CASH), 409, "unpaid_budget")
    later = await paid.placed({"mug": 1})
    await problem(await paid.say(paid.buyer, f"/v1/orders/{later['id']}/payments", TRANSFER), 409, "unpaid_budget")
    await set_budget(paid, stock_percent=26)
    await paid.did(paid.buyer, f"/v1/orders/{later['id']}/payments", TRANSFER)
    await set_budget(paid, orders=6)
    await problem(await order(paid, paid.buyer, {"mug": 1}, None), 409, "unpaid_budget")
    assert (await order(paid, paid.buyer, {"mug": 49}, PAGE)).status == 201
    await paid.becomes(await (await order(paid, paid.buyer, {"mug": 700}, CARD)).json(), state="confirmed")


async def test_the_share_holds_for_the_shop_and_for_each_product(paid: PaidShop) -> None:
    await small_shop(paid, 8)
    for sku, status in (("p0", 201), ("p1", 201), ("p2", 409)):
        assert (await order(paid, paid.buyer, {sku: 10}, TRANSFER)).status == status
    await paid.shop.stock(paid.staff, "sticker", 100_000, price=1)
    await paid.shop.stock(paid.staff, "lamp", 100, price=100)
    await problem(await order(paid, paid.buyer, {"lamp": 26, "sticker": 1}, TRANSFER), 409, "unpaid_budget")
    assert (await order(paid, paid.buyer, {"lamp": 25, "sticker": 1}, TRANSFER)).status == 201


async def test_an_order_that_is_paid_or_ends_gives_its_share_back(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "mug", 40, price=100)
    for end, body in (("cancel", {"reason": "x"}), ("payments/1/mark-paid", {"amount": 1000, "reference": "1"})):
        first = await (await order(paid, paid.buyer, {"mug": 10}, TRANSFER)).json()
        await paid.payment_becomes(first, "requires_action")
        await problem(await order(paid, paid.buyer, {"mug": 1}, CASH), 409, "unpaid_budget")
        await paid.did(paid.staff, f"/v1/orders/{first['id']}/{end}", body)
        await paid.becomes(first, state="cancelled" if end == "cancel" else "confirmed")
    assert (await order(paid, paid.buyer, {"mug": 10}, CASH)).status == 201


async def test_an_honest_customer_buys_the_last_unit_by_transfer_but_not_a_fortune(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "ring", 1, price=500_001)
    await problem(await order(paid, paid.buyer, {"ring": 1}, TRANSFER), 422, "payment_method_unavailable")
    await paid.shop.stock(paid.staff, "mug", 1)
    assert (await order(paid, paid.buyer, {"mug": 1}, TRANSFER)).status == 201
    await problem(await order(paid, None, {"mug": 1}, TRANSFER), 409, "insufficient_stock")


async def test_a_payment_page_that_is_left_open_must_fit_after_some_minutes(
    paid: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "PAYING_MS", 0)
    await paid.shop.stock(paid.staff, "mug", 40, price=100)
    first = await (await order(paid, paid.buyer, {"mug": 20}, PAGE)).json()
    await paid.payment_becomes(first, "requires_action")

    async def is_counted() -> bool:
        return await store.get(ORDERS_KEY) is not None

    await until(is_counted, PATIENCE_S, "the count of the first order", poll_s=0.02)
    await paid.becomes(await (await order(paid, paid.buyer, {"mug": 20}, PAGE)).json(), state="expired")
    assert (await paid.get(f"/v1/orders/{first['id']}"))["expires_at"] == first["expires_at"]
    assert await paid.stock_of("mug") == (20, 20, 0)
    assert Alarm.UNPAID_ORDERS in await recent_alerts(store)


async def test_customers_who_are_paying_do_not_use_up_the_share_of_a_product(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "sticker", 1000, price=1)
    await paid.shop.stock(paid.staff, "lamp", 60, price=100)
    assert (await order(paid, paid.buyer, {"lamp": 40}, PAGE)).status == 201
    assert (await order(paid, paid.buyer, {"lamp": 15}, TRANSFER)).status == 201
    await problem(await order(paid, paid.buyer, {"lamp": 1}, TRANSFER), 409, "unpaid_budget")
    assert (await order(paid, paid.buyer, {"lamp": 5}, None)).status == 201


async def test_cards_without_a_result_hold_a_bounded_stock(paid: PaidShop, store: kvstore.Client) -> None:
    await paid.stop_workers()
    await set_budget(paid, orders=2)
    await paid.shop.stock(paid.staff, "mug", 1000, price=100)
    waiting = []
    for counts, refused in (((300, 300), 21), ((20, 20), 1)):  # the large orders do not keep the small ones out
        waiting += [await (await order(paid, paid.buyer, {"mug": count}, DECLINED)).json() for count in counts]
        await problem(await order(paid, None, {"mug": refused}, CARD), 409, "unpaid_budget")
    assert Alarm.UNPAID_ORDERS in await recent_alerts(store)
    assert (await order(paid, paid.buyer, {"mug": 10}, TRANSFER)).status == 201
    assert await paid.stock_of("mug") == (350, 650, 0)
    assert not (await audit(store)).violations
    await set_budget(paid, orders=1)  # the transfer has used it up, so the declined orders expire
    paid.start_workers(1)
    for one in waiting:
        await paid.becomes(one, state="expired")
    for count in (20, 900):
        await paid.becomes(await (await order(paid, paid.buyer, {"mug": count}, CARD)).json(), state="confirmed")


async def test_payment_pages_that_are_left_open_keep_no_card_out(paid: PaidShop) -> None:
    await set_budget(paid, orders=2)
    await paid.shop.stock(paid.staff, "sticker", 1000, price=100)
    for _ in range(2):
        left_open = await (await order(paid, paid.buyer, {"sticker": 20}, PAGE)).json()
        await paid.payment_becomes(left_open, "requires_action")
    await paid.shop.stock(paid.staff, "mug", 1)
    assert (await order(paid, None, {"mug": 1}, CARD)).status == 201
    assert await paid.stock_of("sticker") == (960, 40, 0)


async def test_large_orders_by_card_may_hold_more_than_half_of_their_own_products(paid: PaidShop) -> None:
    await paid.stop_workers()
    await paid.shop.stock(paid.staff, "sticker", 1000, price=1)
    await paid.shop.stock(paid.staff, "lamp", 90, price=100)
    for _ in range(3):
        assert (await order(paid, paid.buyer, {"lamp": 30}, CARD)).status == 201


async def test_only_an_admin_sets_the_budget(paid: PaidShop) -> None:
    response = await paid.shop.orders.put("/v1/shop/unpaid-budget", json=asdict(Budget()), headers=paid.staff.headers)
    await problem(response, 403, "forbidden")
