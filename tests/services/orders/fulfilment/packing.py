"""Checks which orders can be packed and which are on hold."""

from __future__ import annotations

from typing import Any

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem


async def ids_to_pack(paid_shop: PaidShop) -> list[int]:
    page = await paid_shop.get("/v1/staff-orders?waits_for=shipment&oldest_first=true", paid_shop.staff)
    assert page["counts"]["shipment"] == len(page["data"])
    return [row["order"]["id"] for row in page["data"]]


async def assert_held(paid_shop: PaidShop, order: dict[str, Any], reason: str) -> None:
    """Wait for the hold, then assert that the order cannot be packed or shipped."""

    async def has_reason() -> bool:
        return await paid_shop.attention_codes(order) == [reason]

    await until(has_reason, PATIENCE_S, f"a hold for {reason}", poll_s=0.02)
    assert order["id"] not in await ids_to_pack(paid_shop)
    assert (await paid_shop.get(f"/v1/packing-slips?orders={order['id']}", paid_shop.staff))[0]["lines"] == []
    await problem(await paid_shop.post(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", {}), 409, "order_held")
