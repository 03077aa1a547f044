"""Makes purchases and refunds, and changes charges directly at the provider."""

from __future__ import annotations

from typing import Any

from services.orders.order.order_store import OrderStore
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.event_delivery import eventually
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY

QUEUE = jobs.queue_of(Service.ORDERS)


async def act_at_provider(
    paid_shop: PaidShop, action: str, body: dict[str, Any] | None = None, api: str = "v1"
) -> None:
    """Perform `action` on the latest charge directly at the provider, bypassing the shop."""
    charge = (await paid_shop.charges())[-1]
    headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": f"desk-{action}-{charge.id}"}
    url = paid_shop.psp.make_url(f"/{api}/charges/{charge.id}/{action}")
    async with paid_shop.session.post(url, json=body or {}, headers=headers) as response:
        assert response.status in (200, 201), await response.text()


async def buy(paid_shop: PaidShop, cups: int, provider: str = "") -> dict[str, Any]:
    order = await paid_shop.place_order({"cup": cups})
    await (paid_shop.pay(order, "", provider=provider) if provider else paid_shop.pay(order))
    await paid_shop.wait_for_payment(order, "captured")
    return order


async def refund(paid_shop: PaidShop, order: dict[str, Any], amount: int, *, to_credit: bool = False) -> None:
    """Request a refund and wait until it succeeds or fails."""
    body = {"reason": "x", "amount": amount, "to_credit": to_credit}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/refunds", body)

    async def is_settled() -> bool:
        full_order = await OrderStore(paid_shop.shop.store).read(order["id"])
        return full_order is not None and not full_order.order.refunds_pending

    await eventually(is_settled)


async def simulate_bank_action(paid_shop: PaidShop, action: str, **body: object) -> None:
    (charge,) = await paid_shop.charges()
    url = paid_shop.psp.make_url(f"/control/charges/{charge.id}/{action}")
    async with paid_shop.session.post(url, json=body, headers={"Authorization": f"Bearer {API_KEY}"}) as response:
        assert response.status == 200
