"""Partially received returns, in which only the units received are refunded."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem


def cups(quantity: int, sku: str = "cup") -> list[dict[str, Any]]:
    return [{"sku": sku, "quantity": quantity}]


async def delivered(paid: PaidShop, lines: dict[str, int]) -> tuple[dict[str, Any], str]:
    """Create a delivered order, and return it with its URL path."""
    order = await paid.placed(lines)
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    path = f"/v1/orders/{order['id']}"
    goods = [one for sku, quantity in lines.items() for one in cups(quantity, sku)]
    await paid.did(paid.staff, f"{path}/shipments", {"lines": goods, "carrier": "Post", "tracking": "P"})
    await paid.did(paid.staff, f"{path}/shipments/1/deliver")
    return order, path


async def approved(paid: PaidShop, path: str, lines: list[dict[str, Any]], number: int = 1) -> str:
    """Request and approve a return, and return its URL path."""
    await paid.did(paid.buyer, f"{path}/returns", {"lines": lines, "reason": "too blue"})
    await paid.did(paid.staff, f"{path}/returns/{number}/approve", {"note": "send it"})
    return f"{path}/returns/{number}"


async def test_only_the_units_that_arrived_are_refunded_and_the_rest_can_come_later(paid: PaidShop) -> None:
    order, path = await delivered(paid, {"cup": 3})
    back = await approved(paid, path, cups(3))
    short = {"note": "one is broken", "received": cups(2), "restocked": cups(1)}
    found = await paid.did(paid.staff, f"{back}/receive", short)
    assert (found["state"], found["received"], found["restocked"]) == ("partially_received", cups(2), cups(1))
    line = (await paid.becomes(order, refunded=2 * 1250, return_status="partially_received"))["lines"][0]
    assert line["returned"] == 2
    assert await paid.stock_of("cup") == (8, 0, 0)
    # The third cup still belongs to this return, so another return cannot include it.
    again = {"lines": cups(1), "reason": "too blue"}
    await problem(await paid.say(paid.buyer, f"{path}/returns", again), 422, "not_in_order")
    found = await paid.did(paid.staff, f"{back}/receive", {"note": "the last one", "restocked": cups(1)})
    assert (found["state"], found["received"], found["restocked"]) == ("received", cups(3), cups(2))
    for tail in ("returns", f"returns/{found['number']}", "overview"):
        seen = [str(await paid.get(f"/v1/orders/{found['order_id']}/{tail}", one)) for one in (paid.staff, paid.buyer)]
        assert ["'restocked': [{" in one for one in seen] == [True, False]
    await paid.becomes(order, refunded=3 * 1250, return_status="received")
    assert await paid.stock_of("cup") == (9, 0, 0)
    assert [type_ for type_ in await paid.types_of(order) if type_.startswith("return.")] == [
        "return.requested", "return.approved", "return.partially_received", "return.received",
    ]  # fmt: skip


@pytest.mark.parametrize("received", [0, 1])
async def test_the_goods_of_a_closed_return_can_be_returned_again(paid: PaidShop, came: int) -> None:
    order, path = await delivered(paid, {"cup": 2})
    back = await approved(paid, path, cups(2))
    if came:
        await paid.did(paid.staff, f"{back}/receive", {"note": "one", "received": cups(1)})
    closed = await paid.did(paid.staff, f"{back}/close", {"note": "nothing came for a month"})
    assert (closed["state"], closed["received"]) == ("closed", cups(1) if came else [])
    for late in ("receive", "close", "approve", "reject"):
        await problem(await paid.say(paid.staff, f"{back}/{late}", {"note": "late"}), 409, "order_state")
    too_many = {"lines": cups(3 - came), "reason": "again"}
    await problem(await paid.say(paid.buyer, f"{path}/returns", too_many), 422, "not_in_order")
    again = await approved(paid, path, cups(2 - came), number=2)
    await paid.did(paid.staff, f"{again}/receive", {"note": "there it is"})
    await paid.becomes(order, refunded=2 * 1250, payment_status="refunded", return_status="received")


async def test_only_an_approved_return_can_be_closed(paid: PaidShop) -> None:
    _, path = await delivered(paid, {"cup": 1})
    await paid.did(paid.buyer, f"{path}/returns", {"lines": cups(1), "reason": "too blue"})
    await problem(await paid.say(paid.staff, f"{path}/returns/1/close", {"note": "checked"}), 409, "order_state")


@pytest.mark.parametrize(
    ("receipt", "pointer"),
    [
        ({"received": cups(3)}, "/received/0/quantity"),
        ({"received": cups(1, "pot")}, "/received/0/quantity"),
        ({"received": cups(1, "tin")}, "/received/0/sku"),
        ({"received": cups(1) + cups(1)}, "/received/1/sku"),
        ({"received": cups(1), "restocked": cups(2)}, "/restocked/0/quantity"),
        ({"restocked": cups(1, "pot")}, "/restocked/0/quantity"),
        ({"received": []}, "/received"),
    ],
)
async def test_units_that_cannot_have_arrived_are_refused(
    paid: PaidShop, receipt: dict[str, Any], pointer: str
) -> None:
    order, path = await delivered(paid, {"cup": 2, "pot": 1})
    back = await approved(paid, path, cups(2))
    response = await paid.say(paid.staff, f"{back}/receive", {"note": "checked", **receipt})
    assert response.status == 422, await response.text()
    assert [error["pointer"] for error in (await response.json())["errors"]] == [pointer]
    assert (await paid.get(back))["state"] == "approved"
    assert (await paid.get(path))["refunded"] == 0
    assert order["refunded"] == 0


async def test_each_parcel_of_a_return_has_an_event(paid: PaidShop) -> None:
    order, path = await delivered(paid, {"cup": 3})
    back = await approved(paid, path, cups(3))
    for number in (1, 2):
        found = await paid.did(paid.staff, f"{back}/receive", {"note": "checked", "received": cups(1)})
        assert found["grant"] == number
    found = await paid.did(paid.staff, f"{back}/receive", {"note": "it was worn", "refund_amount": 0})
    assert found["grant"] == 2  # the newest grant
    told = [type_ for type_ in await paid.types_of(order) if "received" in type_]
    assert told == ["return.partially_received", "return.partially_received", "return.received"]
    await paid.becomes(order, refunded=2 * 1250)
