"""Synchronising stock from an external system with conditional adjustments and shelf counts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

from aiohttp import ClientResponse

from services.admin.audit.run import audit
from services.orders.records.alerts import Alarm, recent_alerts
from services.shared.store.audit_log import AuditLog
from tests.services.orders.fulfilment.test_holds import SALE
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem


async def count(paid: PaidShop, *counts: dict[str, Any]) -> ClientResponse:
    return await paid.say(paid.staff, "/v1/stock/counts", {"counts": counts})


async def sell(paid: PaidShop, cups: int) -> str:
    order = await paid.did(paid.buyer, "/v1/orders?wait=10", SALE | {"lines": [{"sku": "cup", "quantity": cups}]})
    return f"/v1/orders/{order['id']}"


async def racing(request: Awaitable[ClientResponse], other: Callable[[], Awaitable[object]]) -> ClientResponse:
    """Await a staff request, running `rival` between its first read and its write."""
    puts_by, others = AuditLog.staff_puts, [other]

    async def late(*arguments: Any) -> Any:
        if others:
            await others.pop()()
        return await puts_by(*arguments)

    with patch.object(AuditLog, "staff_puts", late):
        return await request


async def test_of_two_adjustments_with_the_same_etag_one_is_refused(paid: PaidShop) -> None:
    path = "/v1/products/cup/stock"

    async def adjust(tag: str, key: str | None = None) -> ClientResponse:
        headers = paid.staff.once(key) | {"If-Match": tag}
        return await paid.shop.orders.post(path, json={"delta": 5, "reason": "sync"}, headers=headers)

    tag = (await paid.shop.orders.get(path, headers=paid.staff.headers)).headers["ETag"]
    await problem(await racing(adjust(tag), lambda: adjust(tag, "first")), 412, "precondition_failed")
    assert (await adjust(tag, "first")).status == 201  # a retry
    assert await paid.stock_of("cup") == (15, 0, 0)
    assert (await adjust((await paid.shop.orders.get(path)).headers["ETag"])).status == 201


async def test_a_count_includes_unshipped_units_and_is_applied_as_a_whole(paid: PaidShop) -> None:
    order = await sell(paid, 3)
    await paid.placed({"cup": 1})
    cups = {"sku": "CUP", "on_shelf": 9, "expected": 10}
    assert (await (await count(paid, cups, {"sku": "pot", "on_shelf": 5})).json())["counts"] == [
        {"sku": "cup", "delta": -1, "on_hand": 5},
        {"sku": "pot", "delta": 0, "on_hand": 5},
    ]
    await paid.did(paid.staff, f"{order}/shipments", {})
    pots = {"sku": "pot", "on_shelf": 1}
    await problem(await count(paid, pots, cups | {"expected": 9}), 409, "stock_changed")
    await problem(await count(paid, pots, {"sku": "pan", "on_shelf": 1}), 422, "unknown_product")
    await problem(await count(paid, pots, pots | {"sku": "Pot"}), 422, "invalid_body")
    assert (await paid.stock_of("cup"), await paid.stock_of("pot")) == ((5, 1, 0), (5, 0, 0))
    assert await recent_alerts(paid.shop.store) == {}
    assert (await audit(paid.shop.store, paid.books)).violations == []


async def test_a_count_neither_overwrites_nor_repeats_a_concurrent_change(paid: PaidShop) -> None:
    shipped, unpaid, cup = await sell(paid, 3), await paid.placed({"cup": 2}), [{"sku": "cup", "quantity": 1}]

    async def take_return() -> None:
        await paid.did(paid.buyer, f"{shipped}/returns", {"lines": cup, "reason": "too small"})
        await paid.did(paid.staff, f"{shipped}/returns/1/approve", {"note": "yes"})
        await paid.did(paid.staff, f"{shipped}/returns/1/receive", {"note": "as new", "restocked": cup})

    races: list[tuple[int, Callable[[], Awaitable[object]], tuple[int, int, int]]] = [
        (20, lambda: sell(paid, 1), (14, 2, 4)),
        (19, lambda: paid.did(paid.staff, f"{shipped}/shipments", {}), (13, 2, 1)),
        (15, lambda: paid.did(paid.buyer, f"/v1/orders/{unpaid['id']}/cancel", {}), (14, 0, 1)),
        (14, take_return, (14, 0, 1)),
        (30, lambda: count(paid, {"sku": "cup", "on_shelf": 30}), (29, 0, 1)),
        (2, lambda: sell(paid, 2), (-1, 0, 3)),
    ]
    for on_shelf, other, after in races:
        assert await recent_alerts(paid.shop.store) == {}
        assert (await racing(count(paid, {"sku": "cup", "on_shelf": on_shelf}), other)).status == 200
        assert await paid.stock_of("cup") == after
    assert list(await recent_alerts(paid.shop.store)) == [Alarm.STOCK_SHORT]
    assert (await audit(paid.shop.store, paid.books)).violations == []


async def test_a_count_that_expects_a_stock_is_refused_if_a_delivery_overtakes_it(paid: PaidShop) -> None:
    def deliver() -> Awaitable[object]:
        return paid.did(paid.staff, "/v1/products/cup/stock", {"delta": 5, "reason": "delivery"})

    await problem(
        await racing(count(paid, {"sku": "cup", "on_shelf": 15, "expected": 10}), deliver), 409, "stock_changed"
    )
    assert await paid.stock_of("cup") == (15, 0, 0)


async def test_missing_units_are_not_sold_again_after_a_cancellation(paid: PaidShop) -> None:
    unpaid, order = await paid.placed({"cup": 1}), await sell(paid, 4)
    assert (await count(paid, {"sku": "cup", "on_shelf": 1})).status == 200
    await paid.did(paid.buyer, f"/v1/orders/{unpaid['id']}/cancel", {})
    await paid.did(paid.staff, "/v1/products/cup/stock", {"delta": 1, "reason": "found"})
    assert await paid.stock_of("cup") == (-2, 0, 4)
    await problem(await paid.shop.order(paid.buyer, {"cup": 1}), 409, "insufficient_stock")
    assert (await paid.get("/v1/products/cup/stock"))["available"] == 0
    assert [one["available"] for one in (await paid.get("/v1/products?q=cup"))["data"]] == [0]
    await paid.did(paid.staff, f"{order}/shipments", {})  # a count that was too low must not block shipping
    assert (await audit(paid.shop.store, paid.books)).violations == []
    assert (await count(paid, {"sku": "cup", "on_shelf": 3})).status == 200
    assert await paid.stock_of("cup") == (3, 0, 0)


async def test_the_largest_count_fits_into_a_transaction(paid: PaidShop) -> None:
    skus = [f"{number:03}".ljust(64, "x") for number in range(100)]
    variants = [{"sku": sku, "options": [sku[:3]], "price": 100} for sku in skus]
    product = {"name": "Screws", "currency": "EUR", "options": ["Size"], "variants": variants}
    await paid.did(paid.staff, "/v1/catalogue/products", product)
    for on_shelf in (9, 8):
        assert (await count(paid, *({"sku": sku, "on_shelf": on_shelf} for sku in skus))).status == 200
    assert await paid.stock_of(skus[-1]) == (8, 0, 0)
