"""Work lists of orders awaiting staff action, and the index of open returns that backs two of them."""

from __future__ import annotations

from typing import Any

import pytest

from services.orders.records.orders import OPEN_RETURNS
from services.orders.staff.search import CANDIDATES_MAX, WaitsFor
from services.shared.store.ids import now_ms
from tests.services.orders.ordering import line_items, order_path, parcel
from tests.services.orders.staff.searching import Search, assert_query_rejected, store_orders
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop, problem

pytestmark = pytest.mark.integration


async def lists_containing(paid_shop: PaidShop, order: dict[str, Any], **filters: Any) -> set[str]:
    search = Search(paid_shop.shop, paid_shop.staff)
    return {name for name in WaitsFor if order["id"] in await search(waits_for=name, **filters)}


async def order_with_return(paid_shop: PaidShop) -> dict[str, Any]:
    order = await paid_shop.place_paid_order({"cup": 3})
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments", parcel(3))
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments/1/deliver")
    await paid_shop.post_ok(
        paid_shop.buyer, f"{order_path(order)}/returns", {"lines": line_items(2), "reason": "too blue"}
    )
    return order


async def test_order_moves_between_work_lists_until_delivered(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order({"cup": 2})
    path = order_path(order)
    assert await lists_containing(paid_shop, order) == set()
    await paid_shop.pay(order, capture="manual")
    await paid_shop.wait_for_order(order, state="confirmed")
    assert await lists_containing(paid_shop, order) == {"capture"}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/payments/1/capture", {})
    await paid_shop.wait_for_order(order, captured=2500)
    assert await lists_containing(paid_shop, order) == {"shipment"}
    assert await lists_containing(paid_shop, order, state="completed") == set()
    for action, body, lists in (
        ("shipments", parcel(1), {"shipment", "delivery"}),
        ("shipments", parcel(1), {"delivery"}),
        ("shipments/1/deliver", None, {"delivery"}),
        ("shipments/2/lose", {"reason": "gone"}, {"shipment"}),
        ("shipments/2/deliver", None, set()),
    ):
        await paid_shop.post_ok(paid_shop.staff, f"{path}/{action}", body)
        assert await lists_containing(paid_shop, order) == lists, action


async def test_open_returns_are_listed_whichever_index_is_searched(paid_shop: PaidShop) -> None:
    order = await order_with_return(paid_shop)
    for action, body, lists in (
        ("", {"lines": line_items(1), "reason": "also"}, {"return_decision"}),
        ("/2/approve", {"note": "yes"}, {"return_decision", "return_goods"}),
        ("/2/close", {"note": "never came"}, {"return_decision"}),  # the first return is still open
        ("/1/approve", {"note": "yes"}, {"return_goods"}),
        ("/1/receive", {"note": "one", "received": line_items(1)}, {"return_goods"}),
        ("/1/receive", {"note": "the other"}, set()),
    ):
        await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/returns{action}", body)
        for filters in (
            {},
            {"user_id": paid_shop.buyer.id},
            {"number": order["number"]},
            {"state": "completed", "sku": "cup"},
        ):
            assert await lists_containing(paid_shop, order, **filters) == lists, (action, filters)
        assert await lists_containing(paid_shop, order, sku="pot") == set()
    assert not (await paid_shop.shop.store.range(prefix=OPEN_RETURNS)).records


async def test_a_return_on_an_old_order_is_on_the_first_page(paid_shop: PaidShop) -> None:
    older = await order_with_return(paid_shop)
    newer = await order_with_return(paid_shop)
    await store_orders(paid_shop.shop.store, 7, [now_ms() + 1000 + number for number in range(CANDIDATES_MAX + 10)])
    search = Search(paid_shop.shop, paid_shop.staff)
    for limit, pages in ((5, [2]), (1, [1, 1])):
        assert await search(waits_for="return_decision", limit=limit) == [newer["id"], older["id"]]
        assert search.pages == pages


async def test_work_lists_require_staff_and_a_known_name(shop: Shop) -> None:
    response = await shop.orders.get("/v1/orders?waits_for=shipment", headers=(await shop.customer()).headers)
    await problem(response, 403, "forbidden")
    await assert_query_rejected(shop, await shop.staff(), "waits_for=godot", "/waits_for", "invalid_value")
