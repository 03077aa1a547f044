"""The actions listed in an order's overview, and quotes without a cart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import kvstore
from services.contracts.orders import SHORT_ORDER_LINES_MAX
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person, Shop, problem


async def test_overview_lists_the_actions_available_to_the_caller(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 9)
        await paid_shop.shop.stock(paid_shop.staff, "leaflet", 9, price=0)
        order = await paid_shop.place_order({"cup": 2, "leaflet": 1})
        path = f"/v1/orders/{order['id']}"

        async def actions(caller: Person) -> dict[str, dict[str, Any]]:
            return {
                action.pop("name"): action for action in (await paid_shop.get(f"{path}/overview", caller))["actions"]
            }

        assert await actions(paid_shop.buyer) == {"pay": {}, "cancel": {}, "change_address": {}}
        other_customer = await paid_shop.shop.customer()
        await problem(
            await paid_shop.shop.orders.get(f"{path}/overview", headers=other_customer.headers), 404, "not_found"
        )
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, payment_status="paid")
        assert set(await actions(paid_shop.buyer)) == {"cancel", "change_address"}
        cups = {"sku": "cup", "quantity": 2}
        leaflet = {"sku": "leaflet", "quantity": 1}
        staff_actions = await actions(paid_shop.staff)
        assert staff_actions["ship"] == {"lines": [cups, leaflet]}
        assert staff_actions["refund"] == {"lines": [{"sku": "cup", "quantity": 0}], "amount": 2500}

        await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"reason": "all of it"})
        staff_actions = await actions(paid_shop.staff)
        assert (staff_actions["ship"], "refund" in staff_actions) == ({"lines": [leaflet]}, False)
        assert (await paid_shop.get(f"{path}/overview"))["shipping_hold"] == "refunded"


async def test_anonymous_quote_does_not_reveal_archived_products(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 3)
    await shop.stock(staff, "vase", 3, currency="JPY")
    archived = {"name": "Not announced yet", "price": 1, "currency": "USD", "is_active": False}
    await shop.orders.put("/v1/products/new", json=archived, headers=staff.headers)

    async def post_quote(lines: str) -> Any:
        pairs = (line.split(":") for line in lines.split(",") if line)
        body = {"lines": [{"sku": sku, "quantity": int(count)} for sku, count in pairs]}
        return await shop.orders.post("/v1/quote", json=body)

    async def quote(lines: str) -> Any:
        return await (await post_quote(lines)).json()

    valid_quote = await quote("cup:1,cup:2")
    assert (
        valid_quote["total"],
        valid_quote["currency"],
        valid_quote["can_be_ordered"],
        len(valid_quote["lines"]),
    ) == (3750, "EUR", True, 1)
    invalid_quote = await quote("new:1,cup:4,vase:1,unknown:1")
    problems = ["product_unavailable", "insufficient_stock", "mixed_currencies", "product_unavailable"]
    assert ([line["problem"] for line in invalid_quote["lines"]], invalid_quote["can_be_ordered"]) == (problems, False)
    assert invalid_quote["lines"][0] == invalid_quote["lines"][3] | {"sku": "new", "name": "new"}
    longest_lines = [f"{number:064}:1000000" for number in range(SHORT_ORDER_LINES_MAX + 1)]
    assert len((await quote(",".join(longest_lines[:-1])))["lines"]) == SHORT_ORDER_LINES_MAX
    for lines in ("", "cup:0", "cup:-1", "cup:1000001", "..:1", ",".join(longest_lines)):
        await problem(await post_quote(lines), 422, "invalid_body")
