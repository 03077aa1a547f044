from __future__ import annotations

from typing import Any

from services.orders.api.stock import SKUS_MAX
from tests.services.orders.without_users import shop
from tests.support.shop.shop import Person, Shop, problem

__all__ = ["shop"]


async def get_json(shop: Shop, path: str, person: Person | None = None) -> Any:
    response = await shop.orders.get(path, headers=person.headers if person is not None else {})
    assert response.status == 200, await response.text()
    return await response.json()


async def test_stock_of_several_skus_is_read_in_one_request(shop: Shop) -> None:
    staff = await shop.staff()
    customer = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "pot", 0)
    archived = {"name": "Old", "price": 1, "currency": "EUR", "is_active": False}
    assert (await shop.orders.put("/v1/products/old", json=archived, headers=staff.headers)).status == 201
    assert (await shop.order(customer, {"cup": 2})).status == 201
    path = "/v1/stock?skus=pot,nothing,old,cup,pot"
    for person in (None, customer):
        assert await get_json(shop, path, person) == [{"sku": "pot", "available": 0}, {"sku": "cup", "available": 3}]
    staff_view = await get_json(shop, path, staff)
    assert [level["sku"] for level in staff_view] == ["pot", "old", "cup"]
    assert staff_view[2] == {"sku": "cup", "on_hand": 3, "reserved": 2, "allocated": 0}
    longest_skus = [f"{number:064}" for number in range(SKUS_MAX)]
    for skus in ("", "%2C".join(longest_skus)):
        assert await get_json(shop, f"/v1/stock?skus={skus}") == []
    for query in ("", "?skus=a,,b", "?skus=" + ",".join("a" * (SKUS_MAX + 1))):
        await problem(await shop.orders.get(f"/v1/stock{query}"), 400, "invalid_parameter")
