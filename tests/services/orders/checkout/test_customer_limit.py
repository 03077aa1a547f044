"""Per-order and per-customer limits on the quantity of a product."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

import kvstore
from services.orders.app import Settings
from services.orders.catalogue.limits import Limits
from services.orders.records.orders import decode_order, order_key, user_order_key
from services.shared.store.records import encode
from tests.support.shop.shop import Shop, problem

DAY_S = 24 * 3600


async def limited(shop: Shop, units: int, limit: int) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "mug", units)
    rare = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": limit}
    assert (await shop.orders.put("/v1/products/mug", json=rare, headers=staff.headers)).ok


async def test_simultaneous_unpaid_orders_do_not_get_around_the_limit(shop: Shop) -> None:
    await limited(shop, 400, 10)
    ada = await shop.customer()
    responses = await asyncio.gather(*(shop.order(ada, {"mug": 2}) for _ in range(12)))
    codes = [(await response.json()).get("code", "placed") for response in responses]
    assert (set(codes), codes.count("placed")) == ({"placed", "unpaid_limit"}, 5)
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (390, 10)


async def test_limits_of_a_product_and_of_an_order(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False, orders_settings=Settings(limits=Limits(order_units=50))) as shop:
        staff, ada = await shop.staff(), await shop.customer()
        await shop.stock(staff, "mug", 1000)
        refused = await problem(await shop.order(ada, {"mug": 51}), 422, "too_many_pieces")
        assert (refused["errors"][0]["pointer"], refused["detail"]) == (
            "/lines/0/quantity",
            "An order can contain at most 50 units of mug",
        )
        assert (await shop.order(ada, {"mug": 50})).status == 201
        rare = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": 2}
        response = await shop.orders.put("/v1/products/mug", json=rare, headers=staff.headers)
        assert (await response.json())["customer_limit"] == 2
        bob = await shop.customer()
        await problem(await shop.order(bob, {"mug": 3}), 422, "too_many_pieces")
        # A cart reports the problem before checkout.
        cart = await (await shop.orders.post("/v1/carts", headers=bob.once())).json()
        for quantity, wrong in ((3, "too_many_pieces"), (2, None)):
            path = f"/v1/carts/{cart['id']}/lines/mug"
            shown = await (await shop.orders.put(path, json={"quantity": quantity}, headers=bob.headers)).json()
            assert (shown["lines"][0]["problem"], shown["can_be_ordered"]) == (wrong, wrong is None)
        assert (await shop.order(bob, {"mug": 1})).status == 201
        assert (await shop.order(bob, {"mug": 1})).status == 201
        await problem(await shop.order(bob, {"mug": 1}), 409, "unpaid_limit")


async def test_free_goods_are_limited_if_their_product_is(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "leaflet", 50, price=0)
    assert (await shop.order(ada, {"leaflet": 30})).status == 201
    sample = {"name": "A sample", "price": 0, "currency": "EUR", "customer_limit": 1}
    await shop.orders.put("/v1/products/sample", json=sample, headers=staff.headers)
    body = {"delta": 50, "reason": "received"}
    assert (await shop.orders.post("/v1/products/sample/stock", json=body, headers=staff.once())).status == 201
    assert (await shop.order(ada, {"sample": 1})).status == 201
    await problem(await shop.order(ada, {"sample": 1}), 409, "unpaid_limit")


async def test_in_a_sale_a_first_order_takes_one_round_trip(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await limited(shop, 40, 1)
    sale = {"lines": [{"sku": "mug", "quantity": 1}], "payment": {"token": "tok_ok"}}
    buyers = [await shop.customer() for _ in range(40)]
    trips = 0
    txn = kvstore.Client.txn

    async def counted(self: kvstore.Client, *args: Any, **kwargs: Any) -> kvstore.TxnResult:
        nonlocal trips
        trips += 1
        return await txn(self, *args, **kwargs)

    assert (await shop.orders.post("/v1/orders", json=sale, headers=buyers[0].once())).ok  # warms the caches
    monkeypatch.setattr(kvstore.Client, "txn", counted)
    for buyer in buyers[1:]:
        assert (await shop.orders.post("/v1/orders", json=sale, headers=buyer.once())).ok
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (0, 40)
    assert trips <= len(buyers) + 5  # allow for the service's background tasks


async def test_unpaid_orders_count_until_they_expire(store: kvstore.Client) -> None:
    """With three days to pay, a two-day-old order still reserves its stock."""
    settings = Settings(pay_within_s=3 * DAY_S)
    async with Shop(store, with_users=False, orders_settings=settings) as shop:
        ada = await shop.customer()
        await limited(shop, 200, 10)
        first = await (await shop.order(ada, {"mug": 10})).json()
        record = await store.get(order_key(first["id"]))
        assert record is not None
        order = decode_order(record.value)
        old = msgspec.structs.replace(order, created_ms=order.created_ms - 2 * DAY_S * 1000)
        await store.txn(
            success=[
                kvstore.Put(order_key(old.id), encode(old)),
                kvstore.Delete(user_order_key(ada.id, old.id, order.created_ms)),
                kvstore.Put(user_order_key(ada.id, old.id, old.created_ms), b""),
            ]
        )
        await problem(await shop.order(ada, {"mug": 1}), 409, "unpaid_limit")
