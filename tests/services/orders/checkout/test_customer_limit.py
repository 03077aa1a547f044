from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

import kvstore
from services.orders.app import Settings
from services.orders.catalogue.limits import Limits
from services.orders.records.orders import decode_order, order_key, user_order_key
from services.shared.metering import _current_meter
from services.shared.store.records import encode
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop, problem

DAY_S = 24 * 3600


async def stock_limited_mug(shop: Shop, units: int, limit: int) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "mug", units)
    product = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": limit}
    assert (await shop.orders.put("/v1/products/mug", json=product, headers=staff.headers)).ok


async def test_concurrent_unpaid_orders_cannot_exceed_the_limit(shop: Shop) -> None:
    await stock_limited_mug(shop, 400, 10)
    ada = await shop.customer()
    responses = await asyncio.gather(*(shop.order(ada, {"mug": 2}) for _ in range(12)))
    codes = [(await response.json()).get("code", "placed") for response in responses]
    assert (set(codes), codes.count("placed")) == ({"placed", "unpaid_limit"}, 5)
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (390, 10)


async def test_limit_raised_through_another_process_applies_immediately(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stock_limited_mug(shop, 40, 2)
    ada = await shop.customer()
    assert (await shop.order(ada, {"mug": 2})).status == 201
    monkeypatch.setattr("services.orders.catalogue.catalogue.Catalogue.forget", lambda *_: None)
    product = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": 4}
    assert (await shop.orders.put("/v1/products/mug", json=product, headers=(await shop.staff()).headers)).ok
    assert (await shop.order(ada, {"mug": 2})).status == 201


async def test_order_and_customer_limits_are_enforced(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False, orders_settings=Settings(limits=Limits(order_units=50))) as shop:
        staff = await shop.staff()
        ada = await shop.customer()
        await shop.stock(staff, "mug", 1000)
        error = await problem(await shop.order(ada, {"mug": 51}), 422, "too_many_pieces")
        assert (error["errors"][0]["pointer"], error["detail"]) == (
            "/lines/0/quantity",
            "An order can contain at most 50 units of mug",
        )
        assert (await shop.order(ada, {"mug": 50})).status == 201
        product = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": 2}
        response = await shop.orders.put("/v1/products/mug", json=product, headers=staff.headers)
        assert (await response.json())["customer_limit"] == 2
        bob = await shop.customer()
        await problem(await shop.order(bob, {"mug": 3}), 422, "too_many_pieces")
        # A cart reports the problem before checkout.
        cart = await (await shop.orders.post("/v1/carts", headers=bob.command_headers())).json()
        for quantity, code in ((3, "too_many_pieces"), (2, None)):
            path = f"/v1/carts/{cart['id']}/lines/mug"
            updated = await (await shop.orders.put(path, json={"quantity": quantity}, headers=bob.headers)).json()
            assert (updated["lines"][0]["problem"], updated["can_be_ordered"]) == (code, code is None)
        assert (await shop.order(bob, {"mug": 1})).status == 201
        assert (await shop.order(bob, {"mug": 1})).status == 201
        await problem(await shop.order(bob, {"mug": 1}), 409, "unpaid_limit")


async def test_free_products_are_limited_only_by_their_customer_limit(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "leaflet", 50, price=0)
    assert (await shop.order(ada, {"leaflet": 30})).status == 201
    sample = {"name": "A sample", "price": 0, "currency": "EUR", "customer_limit": 1}
    await shop.orders.put("/v1/products/sample", json=sample, headers=staff.headers)
    body = {"delta": 50, "reason": "received"}
    assert (
        await shop.orders.post("/v1/products/sample/stock", json=body, headers=staff.command_headers())
    ).status == 201
    assert (await shop.order(ada, {"sample": 1})).status == 201
    await problem(await shop.order(ada, {"sample": 1}), 409, "unpaid_limit")


async def test_first_order_of_a_limited_product_takes_one_round_trip(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stock_limited_mug(shop, 40, 1)
    sale = {"lines": [{"sku": "mug", "quantity": 1}], "payment": {"token": "tok_ok"}}
    buyers = [await shop.customer() for _ in range(40)]
    txn_count = 0
    txn = kvstore.Client.txn

    async def counting_txn(self: kvstore.Client, *args: Any, **kwargs: Any) -> kvstore.TxnResult:
        nonlocal txn_count
        txn_count += _current_meter.get() is not None  # background tasks have no meter
        return await txn(self, *args, **kwargs)

    assert (await shop.orders.post("/v1/orders", json=sale, headers=buyers[0].command_headers())).ok  # warms the caches
    monkeypatch.setattr(kvstore.Client, "txn", counting_txn)
    for buyer in buyers[1:]:
        assert (await shop.orders.post("/v1/orders", json=sale, headers=buyer.command_headers())).ok
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (0, 40)
    assert len(buyers[1:]) <= txn_count <= len(buyers) + 5  # a request may reload an expired cache


async def test_unpaid_orders_count_until_they_expire(store: kvstore.Client) -> None:
    """With three days to pay, a two-day-old order still reserves its stock."""
    settings = Settings(pay_within_s=3 * DAY_S)
    async with Shop(store, with_users=False, orders_settings=settings) as shop:
        ada = await shop.customer()
        await stock_limited_mug(shop, 200, 10)
        first = await (await shop.order(ada, {"mug": 10})).json()
        record = await store.get(order_key(first["id"]))
        assert record is not None
        order = decode_order(record.value)
        backdated = msgspec.structs.replace(order, created_ms=order.created_ms - 2 * DAY_S * 1000)
        await store.txn(
            success=[
                kvstore.Put(order_key(backdated.id), encode(backdated)),
                kvstore.Delete(user_order_key(ada.id, backdated.id, order.created_ms)),
                kvstore.Put(user_order_key(ada.id, backdated.id, backdated.created_ms), b""),
            ]
        )
        await problem(await shop.order(ada, {"mug": 1}), 409, "unpaid_limit")


async def test_cancelled_orders_do_not_count(shop: Shop) -> None:
    await stock_limited_mug(shop, 40, 1)
    ada = await shop.customer()
    for _ in range(3):
        order = await (await shop.order(ada, {"mug": 1})).json()
        assert (await shop.orders.post(f"/v1/orders/{order['id']}/cancel", json={}, headers=ada.command_headers())).ok
    responses = await asyncio.gather(*(shop.order(ada, {"mug": 1}) for _ in range(2)))
    assert sorted(response.status for response in responses) == [201, 409]


@pytest.mark.parametrize("filler", ["open", "cancelled", "free"])
async def test_other_orders_cannot_hide_a_reservation(shop: Shop, monkeypatch: pytest.MonkeyPatch, filler: str) -> None:
    monkeypatch.setattr("services.orders.checkout.customer_limit._SCANNED_ORDERS_MAX", 2)
    await stock_limited_mug(shop, 40, 1)
    await shop.stock(await shop.staff(), "pen", 40, price=0 if filler == "free" else 100)
    ada = await shop.customer()
    assert (await shop.order(ada, {"mug": 1})).status == 201
    for _ in range(3):
        order = await (await shop.order(ada, {"pen": 1})).json()
        if filler == "cancelled":
            path = f"/v1/orders/{order['id']}/cancel"
            assert (await shop.orders.post(path, json={}, headers=ada.command_headers())).ok
    await problem(await shop.order(ada, {"mug": 1}), 409, "unpaid_limit")
    assert (await shop.order(ada, {"pen": 1})).status == 201


async def test_customer_who_pays_can_order_beyond_the_scan(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.orders.checkout.customer_limit._SCANNED_ORDERS_MAX", 2)
    await stock_limited_mug(paid_shop.shop, 40, 1)
    for _ in range(3):
        await paid_shop.place_paid_order({"mug": 1})
    responses = await asyncio.gather(*(paid_shop.shop.order(paid_shop.buyer, {"mug": 1}) for _ in range(2)))
    assert sorted(response.status for response in responses) == [201, 409]
