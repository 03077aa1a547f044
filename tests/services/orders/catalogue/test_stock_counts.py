"""Synchronising stock from an external system with conditional adjustments and shelf counts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

from aiohttp import ClientResponse

from services.admin.audit.run import audit
from services.orders.records.alerts import AlertKind, recent_alerts
from services.shared.store.audit_log import AuditLog
from tests.services.orders.ordering import SALE
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem


async def post_counts(paid_shop: PaidShop, *counts: dict[str, Any]) -> ClientResponse:
    return await paid_shop.post(paid_shop.staff, "/v1/stock/counts", {"counts": counts})


async def sell(paid_shop: PaidShop, cups: int) -> str:
    order = await paid_shop.post_ok(
        paid_shop.buyer, "/v1/orders?wait=10", SALE | {"lines": [{"sku": "cup", "quantity": cups}]}
    )
    return f"/v1/orders/{order['id']}"


async def race(request: Awaitable[ClientResponse], competing_action: Callable[[], Awaitable[object]]) -> ClientResponse:
    """Await a staff request, running `competing_action` between its first read and its write."""
    staff_puts = AuditLog.staff_puts
    pending_actions = [competing_action]

    async def patched_staff_puts(*arguments: Any) -> Any:
        if pending_actions:
            await pending_actions.pop()()
        return await staff_puts(*arguments)

    with patch.object(AuditLog, "staff_puts", patched_staff_puts):
        return await request


async def test_second_adjustment_with_the_same_etag_is_rejected(paid_shop: PaidShop) -> None:
    path = "/v1/products/cup/stock"

    async def adjust(tag: str, key: str | None = None) -> ClientResponse:
        headers = paid_shop.staff.command_headers(key) | {"If-Match": tag}
        return await paid_shop.shop.orders.post(path, json={"delta": 5, "reason": "sync"}, headers=headers)

    tag = (await paid_shop.shop.orders.get(path, headers=paid_shop.staff.headers)).headers["ETag"]
    await problem(await race(adjust(tag), lambda: adjust(tag, "first")), 412, "precondition_failed")
    assert (await adjust(tag, "first")).status == 201  # a retry
    assert await paid_shop.stock_levels("cup") == (15, 0, 0)
    assert (await adjust((await paid_shop.shop.orders.get(path)).headers["ETag"])).status == 201


async def test_count_includes_unshipped_units_and_is_atomic(paid_shop: PaidShop) -> None:
    order_path = await sell(paid_shop, 3)
    await paid_shop.place_order({"cup": 1})
    cups = {"sku": "CUP", "on_shelf": 9, "expected": 10}
    assert (await (await post_counts(paid_shop, cups, {"sku": "pot", "on_shelf": 5})).json())["counts"] == [
        {"sku": "cup", "delta": -1, "on_hand": 5},
        {"sku": "pot", "delta": 0, "on_hand": 5},
    ]
    await paid_shop.post_ok(paid_shop.staff, f"{order_path}/shipments", {})
    pots = {"sku": "pot", "on_shelf": 1}
    await problem(await post_counts(paid_shop, pots, cups | {"expected": 9}), 409, "stock_changed")
    await problem(await post_counts(paid_shop, pots, {"sku": "pan", "on_shelf": 1}), 422, "unknown_product")
    await problem(await post_counts(paid_shop, pots, pots | {"sku": "Pot"}), 422, "invalid_body")
    assert (await paid_shop.stock_levels("cup"), await paid_shop.stock_levels("pot")) == ((5, 1, 0), (5, 0, 0))
    assert await recent_alerts(paid_shop.shop.store) == {}
    assert (await audit(paid_shop.shop.store, paid_shop.books)).violations == []


async def test_count_neither_overwrites_nor_repeats_a_concurrent_change(paid_shop: PaidShop) -> None:
    order_path = await sell(paid_shop, 3)
    unpaid_order = await paid_shop.place_order({"cup": 2})
    cup = [{"sku": "cup", "quantity": 1}]

    async def process_return() -> None:
        await paid_shop.post_ok(paid_shop.buyer, f"{order_path}/returns", {"lines": cup, "reason": "too small"})
        await paid_shop.post_ok(paid_shop.staff, f"{order_path}/returns/1/approve", {"note": "yes"})
        await paid_shop.post_ok(
            paid_shop.staff, f"{order_path}/returns/1/receive", {"note": "as new", "restocked": cup}
        )

    races: list[tuple[int, Callable[[], Awaitable[object]], tuple[int, int, int]]] = [
        (20, lambda: sell(paid_shop, 1), (14, 2, 4)),
        (19, lambda: paid_shop.post_ok(paid_shop.staff, f"{order_path}/shipments", {}), (13, 2, 1)),
        (15, lambda: paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid_order['id']}/cancel", {}), (14, 0, 1)),
        (14, process_return, (14, 0, 1)),
        (30, lambda: post_counts(paid_shop, {"sku": "cup", "on_shelf": 30}), (29, 0, 1)),
        (2, lambda: sell(paid_shop, 2), (-1, 0, 3)),
    ]
    for on_shelf, competing_action, expected in races:
        assert await recent_alerts(paid_shop.shop.store) == {}
        assert (
            await race(post_counts(paid_shop, {"sku": "cup", "on_shelf": on_shelf}), competing_action)
        ).status == 200
        assert await paid_shop.stock_levels("cup") == expected
    assert list(await recent_alerts(paid_shop.shop.store)) == [AlertKind.STOCK_SHORT]
    assert (await audit(paid_shop.shop.store, paid_shop.books)).violations == []


async def test_conditional_count_is_rejected_after_a_concurrent_delivery(paid_shop: PaidShop) -> None:
    def deliver() -> Awaitable[object]:
        return paid_shop.post_ok(paid_shop.staff, "/v1/products/cup/stock", {"delta": 5, "reason": "delivery"})

    await problem(
        await race(post_counts(paid_shop, {"sku": "cup", "on_shelf": 15, "expected": 10}), deliver),
        409,
        "stock_changed",
    )
    assert await paid_shop.stock_levels("cup") == (15, 0, 0)


async def test_missing_units_are_not_sold_again_after_a_cancellation(paid_shop: PaidShop) -> None:
    unpaid_order = await paid_shop.place_order({"cup": 1})
    order_path = await sell(paid_shop, 4)
    assert (await post_counts(paid_shop, {"sku": "cup", "on_shelf": 1})).status == 200
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid_order['id']}/cancel", {})
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/cup/stock", {"delta": 1, "reason": "found"})
    assert await paid_shop.stock_levels("cup") == (-2, 0, 4)
    await problem(await paid_shop.shop.order(paid_shop.buyer, {"cup": 1}), 409, "insufficient_stock")
    assert (await paid_shop.get("/v1/products/cup/stock"))["available"] == 0
    assert [product["available"] for product in (await paid_shop.get("/v1/products?q=cup"))["data"]] == [0]
    # A count that was too low must not block shipping.
    await paid_shop.post_ok(paid_shop.staff, f"{order_path}/shipments", {})
    assert (await audit(paid_shop.shop.store, paid_shop.books)).violations == []
    assert (await post_counts(paid_shop, {"sku": "cup", "on_shelf": 3})).status == 200
    assert await paid_shop.stock_levels("cup") == (3, 0, 0)


async def test_largest_count_fits_in_one_transaction(paid_shop: PaidShop) -> None:
    skus = [f"{number:03}".ljust(64, "x") for number in range(100)]
    variants = [{"sku": sku, "options": [sku[:3]], "price": 100} for sku in skus]
    product = {"name": "Screws", "currency": "EUR", "options": ["Size"], "variants": variants}
    await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", product)
    for on_shelf in (9, 8):
        assert (await post_counts(paid_shop, *({"sku": sku, "on_shelf": on_shelf} for sku in skus))).status == 200
    assert await paid_shop.stock_levels(skus[-1]) == (8, 0, 0)
