"""Unpaid orders of one account cannot block the stock for everybody else."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

import kvstore
from services.orders.app import Settings
from services.orders.catalogue.limits import Limits
from services.orders.checkout.unpaid_limits import UnpaidLimits
from services.orders.order.records import decode_order, order_key, user_order_key
from services.shared.store.records import encode
from tests.services.helpers.shop import Person, Shop, problem

DAY_S = 24 * 3600


async def cancel(shop: Shop, buyer: Person, order: dict[str, Any]) -> None:
    body, path = {"reason": "not now"}, f"/v1/orders/{order['id']}/cancel"
    assert (await shop.orders.post(path, json=body, headers=buyer.once())).status == 200


async def test_unpaid_orders_of_one_customer_hold_at_most_half_of_the_stock(shop: Shop) -> None:
    staff, ada, bob = await shop.staff(), await shop.customer(), await shop.customer()
    await shop.stock(staff, "mug", 100)
    refused = await problem(await shop.order(ada, {"mug": 100}), 409, "unpaid_limit")
    assert "order at most 50" in refused["detail"]
    assert (await shop.order(ada, {"mug": 50})).status == 201
    refused = await problem(await shop.order(ada, {"mug": 1}), 409, "unpaid_limit")
    assert "pay for those first" in refused["detail"]
    # Now stock is scarce. Other customers must be able to get some.
    assert (await shop.order(bob, {"mug": 10})).status == 201
    await problem(await shop.order(bob, {"mug": 1}), 409, "unpaid_limit")
    await problem(await shop.order(bob, {"mug": 41}), 409, "insufficient_stock")


async def test_simultaneous_unpaid_orders_do_not_get_around_the_limit(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "mug", 40)
    answers = await asyncio.gather(*(shop.order(ada, {"mug": 2}) for _ in range(30)))
    codes = [(await answer.json()).get("code", "placed") for answer in answers]
    assert set(codes) == {"placed", "unpaid_limit"}
    assert codes.count("placed") == 10
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (20, 20)


async def test_any_customer_can_buy_the_last_pieces(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "mug", 6)
    assert (await shop.order(ada, {"mug": 6})).status == 201
    await problem(await shop.order(await shop.customer(), {"mug": 1}), 409, "insufficient_stock")


async def test_a_customer_cannot_keep_holding_the_last_pieces(store: kvstore.Client) -> None:
    settings = Settings(limits=Limits(unpaid_orders=3))
    async with Shop(store, with_users=False, orders_settings=settings) as shop:
        staff, ada, bob = await shop.staff(), await shop.customer(), await shop.customer()
        await shop.stock(staff, "mug", 4)
        await shop.stock(staff, "cup", 1000)
        for _ in range(3):
            answer = await shop.order(ada, {"mug": 4})
            assert answer.status == 201
            await cancel(shop, ada, await answer.json())
        refused = await problem(await shop.order(ada, {"mug": 4}), 409, "unpaid_limit")
        assert "try again tomorrow" in refused["detail"]
        assert (await shop.order(ada, {"cup": 20})).status == 201  # of this product there is enough
        assert (await shop.order(bob, {"mug": 4})).status == 201


async def test_limits_of_a_product_and_of_an_order(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False, orders_settings=Settings(limits=Limits(order_pieces=50))) as shop:
        staff, ada = await shop.staff(), await shop.customer()
        await shop.stock(staff, "mug", 1000)
        refused = await problem(await shop.order(ada, {"mug": 51}), 422, "too_many_pieces")
        assert (refused["errors"][0]["pointer"], refused["detail"]) == (
            "/lines/0/quantity",
            "An order may have at most 50 pieces of mug",
        )
        assert (await shop.order(ada, {"mug": 50})).status == 201
        rare = {"name": "A mug", "price": 100, "currency": "EUR", "customer_limit": 2}
        answer = await shop.orders.put("/v1/products/mug", json=rare, headers=staff.headers)
        assert (await answer.json())["customer_limit"] == 2
        bob = await shop.customer()
        await problem(await shop.order(bob, {"mug": 3}), 422, "too_many_pieces")
        # A cart reports this earlier.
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


async def test_with_enough_stock_unpaid_orders_are_not_looked_up(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    allow = UnpaidLimits.allow

    async def counted(self: UnpaidLimits, order: Any, products: Any) -> Any:
        looks.append(order.id)
        return await allow(self, order, products)

    monkeypatch.setattr(UnpaidLimits, "allow", counted)
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "mug", 1_000_000)
    for _ in range(30):
        assert (await shop.order(ada, {"mug": 1})).status == 201
    assert looks == []


async def test_in_a_sale_a_first_order_takes_one_round_trip(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """This is also true if unpaid orders hold most of the stock."""
    staff = await shop.staff()
    await shop.stock(staff, "mug", 40)
    buyers = [await shop.customer() for _ in range(40)]
    trips = 0
    txn = kvstore.Client.txn

    async def counted(self: kvstore.Client, *args: Any, **kwargs: Any) -> kvstore.TxnResult:
        nonlocal trips
        trips += 1
        return await txn(self, *args, **kwargs)

    assert (await shop.order(buyers[0], {"mug": 1})).status == 201  # reads the product and takes leases
    monkeypatch.setattr(kvstore.Client, "txn", counted)
    for buyer in buyers[1:]:
        assert (await shop.order(buyer, {"mug": 1})).status == 201
    assert (await shop.on_hand("mug"), await shop.reserved("mug")) == (0, 40)
    # Sometimes an order finds out that stock has become scarce, and is placed again.
    assert trips <= len(buyers) + 5


async def test_free_orders_do_not_count_as_unpaid(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "leaflet", 100, price=0)
    await shop.stock(staff, "mug", 1)
    for _ in range(Limits().unpaid_orders):
        assert (await shop.order(ada, {"leaflet": 1})).status == 201
    assert (await shop.order(ada, {"mug": 1})).status == 201


async def test_unpaid_orders_count_until_they_expire(store: kvstore.Client) -> None:
    """For example, a shop waits three days for a bank transfer. Then yesterday's orders still hold goods."""
    settings = Settings(pay_within_s=3 * DAY_S)
    async with Shop(store, with_users=False, orders_settings=settings) as shop:
        staff, ada = await shop.staff(), await shop.customer()
        await shop.stock(staff, "mug", 20)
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
