from __future__ import annotations

from services.orders.prices.pricing import GUESSES_PER_CUSTOMER
from tests.support.shop.shop import Shop, problem


async def test_throttled_customer_cannot_use_a_coupon_but_can_retry_a_placed_order(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "mug", 10)
    assert (await shop.orders.put("/v1/coupons/TEN", json={"percent": 10}, headers=staff.headers)).ok
    body = {"lines": [{"sku": "mug", "quantity": 1}], "coupon": "TEN"}
    headers = ada.command_headers()
    order = await (await shop.orders.post("/v1/orders", json=body, headers=headers)).json()

    for guess in range(GUESSES_PER_CUSTOMER):
        await shop.orders.post("/v1/orders", json=body | {"coupon": f"WRONG{guess}"}, headers=ada.command_headers())
    await problem(
        await shop.orders.post("/v1/orders", json=body, headers=ada.command_headers()), 429, "coupon_throttled"
    )

    retry = await shop.orders.post("/v1/orders", json=body, headers=headers)
    assert (retry.status, await retry.json()) == (201, order)
    assert await shop.on_hand("mug") == 9
