"""Sample requests and shop settings, and API calls that place, pay for and ship orders."""

from __future__ import annotations

import uuid
from typing import Any

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person

Body = dict[str, Any]
TOTAL = 2000
TRANSFER, CASH, PAGE = ({"provider": name} for name in ("bank_transfer", "cash_on_delivery", "sandbox_page"))
CARD = {"token": "tok_ok"}
SALE: dict[str, Any] = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "payment": {"token": "tok_ok"}}
EU_TABLES = {"home": "DE", "tax_rates": [{"countries": ["DE"], "rate": 19000}]}
CUP = [{"sku": "cup", "quantity": 1}]


def order_path(order: Body, suffix: str = "") -> str:
    return f"/v1/orders/{order['id']}{suffix}"


async def start_payment(paid_shop: PaidShop, provider: str, state: str = "requires_action") -> tuple[Body, Body]:
    order = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/payments"), {"provider": provider})
    return order, await paid_shop.wait_for_payment(order, state)


async def wait_for_attention(paid_shop: PaidShop, order: Body, *codes: str) -> None:
    async def codes_match() -> bool:
        return tuple(await paid_shop.attention_codes(order)) == codes

    await until(codes_match, PATIENCE_S, f"attention codes {codes}", poll_s=0.02)


def line_items(quantity: int, sku: str = "cup") -> list[dict[str, Any]]:
    return [{"sku": sku, "quantity": quantity}]


def parcel(quantity: int = 2, sku: str = "cup") -> dict[str, Any]:
    return {"lines": line_items(quantity, sku), "carrier": "Post", "tracking": "P"}


PARCEL = parcel()


async def place_paid_order(paid_shop: PaidShop, buyer: Person) -> dict[str, Any]:
    return await paid_shop.post_ok(buyer, "/v1/orders?wait=10", SALE)


async def guest_order(paid_shop: PaidShop, email: str) -> dict[str, Any]:
    body = SALE | {"contact": {"email": email}}
    headers = {"Idempotency-Key": uuid.uuid4().hex}
    response = await paid_shop.shop.orders.post("/v1/guest-orders?wait=10", json=body, headers=headers)
    assert response.status == 201, await response.text()
    return dict(await response.json())


async def configure_eu_shop(paid_shop: PaidShop) -> None:
    admin = await paid_shop.shop.admin()
    for path, body in (("/v1/price-tables", EU_TABLES), ("/v1/shop", {"name": "Cups"})):  # renaming clears the cache
        response = await paid_shop.shop.orders.put(path, json=body, headers=admin.headers)
        assert response.status == 200, await response.text()


async def place_guest_order(paid_shop: PaidShop, **payment: str) -> str:
    """Place a guest order, make the guest the shop's current buyer, and return the order's URL path."""
    body: dict[str, Any] = {"lines": CUP, "ship_to": ADDRESS, "contact": {"email": "ada@example.com"}}
    body |= {"payment": payment} if payment else {}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    placed = await (await paid_shop.shop.orders.post("/v1/guest-orders?wait=15", json=body, headers=key)).json()
    paid_shop.buyer = Person(placed["order"]["user_id"], "", placed["token"])
    return order_path(placed["order"])


async def ship_and_deliver(paid_shop: PaidShop, path: str) -> None:
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/shipments", {"lines": CUP, "carrier": "Post", "tracking": "TRACK-1"}
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
