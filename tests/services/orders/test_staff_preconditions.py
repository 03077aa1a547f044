"""Staff commands are conditional on the order's version, and state whether cancelled goods are restocked."""

from __future__ import annotations

from typing import Any

from aiohttp import ClientResponse

from services.admin.audit.run import audit
from tests.services.orders.ordering import CUP
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem


async def _paid_order_path(paid_shop: PaidShop, cups: int) -> str:
    order = await paid_shop.place_paid_order({"cup": cups})
    return f"/v1/orders/{order['id']}"


async def test_staff_command_with_stale_version_is_rejected(paid_shop: PaidShop) -> None:
    path = await _paid_order_path(paid_shop, 2)

    async def current_if_match() -> dict[str, str]:
        return {"If-Match": (await paid_shop.get(f"{path}/overview", paid_shop.staff))["version"]}

    async def send(action: str, body: dict[str, Any], headers: dict[str, str]) -> ClientResponse:
        return await paid_shop.shop.orders.post(
            f"{path}/{action}", json=body, headers=paid_shop.staff.command_headers() | headers
        )

    if_match = await current_if_match()
    parcel = {"lines": CUP, "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", ADDRESS | {"line1": "2 Other Street"})
    await problem(await send("shipments", parcel, if_match), 412, "precondition_failed")

    if_match = await current_if_match()
    refund = {"amount": 500, "reason": "late"}
    first_tab = paid_shop.staff.command_headers() | if_match
    assert (await send("refunds", refund, first_tab)).status == 201
    await problem(await send("refunds", refund, if_match), 412, "precondition_failed")
    assert (await send("refunds", refund, first_tab)).status == 201  # a retry replays the stored response
    assert len(await paid_shop.get(f"{path}/refunds")) == 1
    assert (await send("shipments", parcel, await current_if_match())).status == 201


async def test_staff_commands_that_move_goods_or_money_require_if_match(paid_shop: PaidShop) -> None:
    path = await _paid_order_path(paid_shop, 2)
    reason = {"reason": "why"}
    unconditional_headers = paid_shop.staff.headers | {"Idempotency-Key": "blind"}
    for action, body in {
        "shipments": {"lines": CUP, "carrier": "Post", "tracking": "P"},
        "shipments/1/lose": reason,
        "shipments/1/take-back": reason,
        "returns/1/receive": {"note": "fine"},
        "payments/1/capture": {},
        "payments/1/mark-paid": {"amount": 1, "reference": "7"},
        "refunds": reason,
        "grants/1/pay": {"via": "outside", "note": "sent"},
        "cancel-lines": {"lines": CUP, **reason},
        "cancel": reason,
    }.items():
        response = await paid_shop.shop.orders.post(f"{path}/{action}", json=body, headers=unconditional_headers)
        await problem(response, 428, "precondition_required")
    buyer_headers = paid_shop.buyer.headers | {"Idempotency-Key": "own"}
    unquoted = await paid_shop.shop.orders.post(
        f"{path}/cancel", json=reason, headers=buyer_headers | {"If-Match": "7"}
    )
    await problem(unquoted, 400, "malformed_request")  # does not consume the idempotency key
    assert (await paid_shop.shop.orders.post(f"{path}/cancel", json=reason, headers=buyer_headers)).status == 200


async def test_broken_cancelled_units_are_not_restocked(paid_shop: PaidShop) -> None:
    path = await _paid_order_path(paid_shop, 5)
    on_hand, _, _ = await paid_shop.stock_levels("cup")
    two_cups = [{"sku": "cup", "quantity": 2}]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel-lines", {"lines": CUP, "reason": "broken"})
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/cancel-lines", {"lines": two_cups, "restocked": CUP, "reason": "one is broken"}
    )
    assert await paid_shop.stock_levels("cup") == (on_hand + 1, 0, 2)
    body = {"reason": "one more is broken", "written_off": CUP}
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/cancel", body), 403, "forbidden")
    await paid_shop.wait_for_order(await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel", body), state="cancelled")
    assert await paid_shop.stock_levels("cup") == (on_hand + 2, 0, 0)
    report = await audit(paid_shop.shop.store)
    assert report.is_clean, report.violations
