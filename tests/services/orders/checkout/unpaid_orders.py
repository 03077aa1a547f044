"""Sets the budget for unpaid orders, and places orders that count against it."""

from __future__ import annotations

import uuid

from aiohttp import ClientResponse
from msgspec.structs import asdict

from services.contracts.shop import Budget
from tests.services.orders.ordering import CASH, PAGE, TRANSFER, Body
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person


async def set_budget(paid_shop: PaidShop, **fields: int) -> None:
    body = asdict(Budget(**fields))
    admin = await paid_shop.shop.admin()
    await paid_shop.put_ok(admin, "/v1/shop/unpaid-budget", body)


async def submit_order(
    paid_shop: PaidShop,
    buyer: Person | None,
    lines: dict[str, int],
    payment: dict[str, str] | None,
    email: str = "",
    **fields: str,
) -> ClientResponse:
    """Submit an order as `buyer`, or as a new guest if `buyer` is None."""
    body: Body = {"lines": [{"sku": sku, "quantity": count} for sku, count in lines.items()], **fields}
    email = email or (buyer.email if buyer else f"{uuid.uuid4().hex}@example.com")
    body |= {"ship_to": ADDRESS, "contact": {"email": email}} | ({"payment": payment} if payment else {})
    if buyer is not None:
        return await paid_shop.post(buyer, "/v1/orders", body)
    return await paid_shop.shop.orders.post(
        "/v1/guest-orders", json=body, headers={"Idempotency-Key": uuid.uuid4().hex}
    )


async def place_order(
    paid_shop: PaidShop, lines: dict[str, int], payment: dict[str, str] | None, **fields: str
) -> Body:
    """Place an order as the default buyer, and wait until a transfer, hosted page or cash payment has been set up."""
    response = await submit_order(paid_shop, paid_shop.buyer, lines, payment, **fields)
    assert response.status == 201, await response.text()
    body: Body = await response.json()
    if payment in (TRANSFER, PAGE):
        await paid_shop.wait_for_payment(body, "requires_action")
    elif payment == CASH:
        await paid_shop.wait_for_order(body, state="confirmed")
    return body


async def mark_paid(paid_shop: PaidShop, order: Body, **fields: str) -> Body:
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/payments/1/mark-paid", {"amount": order["total"], "reference": "1", **fields}
    )
    updated: Body = await paid_shop.get(path)
    return updated
