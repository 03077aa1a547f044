"""Staff commands are conditional on the order's version, and state whether cancelled goods are restocked."""

from __future__ import annotations

from typing import Any

from aiohttp import ClientResponse

from services.admin.audit.run import audit
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

CUP = [{"sku": "cup", "quantity": 1}]


async def _paid(paid: PaidShop, cups: int) -> str:
    order = await paid.placed({"cup": cups})
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    return f"/v1/orders/{order['id']}"


async def test_a_command_is_refused_if_the_order_has_changed_since_staff_saw_it(paid: PaidShop) -> None:
    path = await _paid(paid, 2)

    async def look() -> dict[str, str]:
        return {"If-Match": (await paid.get(f"{path}/overview", paid.staff))["version"]}

    async def send(what: str, body: dict[str, Any], headers: dict[str, str]) -> ClientResponse:
        return await paid.shop.orders.post(f"{path}/{what}", json=body, headers=paid.staff.once() | headers)

    seen, parcel = await look(), {"lines": CUP, "carrier": "Post", "tracking": "P"}
    await paid.did(paid.buyer, f"{path}/ship-to", ADDRESS | {"line1": "2 Other Street"})
    await problem(await send("shipments", parcel, seen), 412, "precondition_failed")

    seen, five = await look(), {"amount": 500, "reason": "late"}
    first_tab = paid.staff.once() | seen
    assert (await send("refunds", five, first_tab)).status == 201
    await problem(await send("refunds", five, seen), 412, "precondition_failed")
    assert (await send("refunds", five, first_tab)).status == 201  # a retry replays the stored response
    assert len(await paid.get(f"{path}/refunds")) == 1
    assert (await send("shipments", parcel, await look())).status == 201


async def test_staff_move_no_goods_and_no_money_without_saying_what_they_saw(paid: PaidShop) -> None:
    path, why = await _paid(paid, 2), {"reason": "why"}
    blind = paid.staff.headers | {"Idempotency-Key": "blind"}
    for what, body in {
        "shipments": {"lines": CUP, "carrier": "Post", "tracking": "P"},
        "shipments/1/lose": why,
        "shipments/1/take-back": why,
        "returns/1/receive": {"note": "fine"},
        "payments/1/capture": {},
        "payments/1/mark-paid": {"amount": 1, "reference": "7"},
        "refunds": why,
        "grants/1/pay": {"via": "outside", "note": "sent"},
        "cancel-lines": {"lines": CUP, **why},
        "cancel": why,
    }.items():
        response = await paid.shop.orders.post(f"{path}/{what}", json=body, headers=blind)
        await problem(response, 428, "precondition_required")
    own = paid.buyer.headers | {"Idempotency-Key": "own"}
    unquoted = await paid.shop.orders.post(f"{path}/cancel", json=why, headers=own | {"If-Match": "7"})
    await problem(unquoted, 400, "malformed_request")  # does not consume the idempotency key
    assert (await paid.shop.orders.post(f"{path}/cancel", json=why, headers=own)).status == 200


async def test_cancelled_units_that_are_broken_are_not_sold_again(paid: PaidShop) -> None:
    path = await _paid(paid, 5)
    on_hand, _, _ = await paid.stock_of("cup")
    two = [{"sku": "cup", "quantity": 2}]
    await paid.did(paid.staff, f"{path}/cancel-lines", {"lines": CUP, "reason": "broken"})
    await paid.did(paid.staff, f"{path}/cancel-lines", {"lines": two, "restocked": CUP, "reason": "one is broken"})
    assert await paid.stock_of("cup") == (on_hand + 1, 0, 2)
    body = {"reason": "one more is broken", "written_off": CUP}
    await problem(await paid.say(paid.buyer, f"{path}/cancel", body), 403, "forbidden")
    await paid.becomes(await paid.did(paid.staff, f"{path}/cancel", body), state="cancelled")
    assert await paid.stock_of("cup") == (on_hand + 2, 0, 0)
    report = await audit(paid.shop.store)
    assert report.is_clean, report.violations
