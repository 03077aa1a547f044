"""Sets up a limited release, and makes its places lapse without waiting."""

from __future__ import annotations

from typing import Any

import kvstore
from services.orders.records.limited_releases import PLACES, Place, decode_place, place_writes
from tests.support.shop.paid_shop import PaidShop


def shoe(limit: int = 1, **fields: Any) -> dict[str, Any]:
    variants = [{"sku": size, "price": 1000, "options": [size], "customer_limit": limit} for size in "SM"]
    return {"name": "Shoe", "currency": "EUR", "options": ["Size"], "variants": variants, **fields}


async def release_shoe(paid_shop: PaidShop, units: int, limit: int = 1, *, is_limited: bool = True) -> None:
    """Create a product with the SKUs `S` and `M`, and `units` of each."""
    await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", shoe(limit, is_limited_release=is_limited))
    for sku in "SM":
        await paid_shop.post_ok(paid_shop.staff, f"/v1/products/{sku}/stock", {"delta": units, "reason": "received"})


async def read_places(store: kvstore.Client) -> list[Place]:
    places = [decode_place(record.value) async for record in store.scan(prefix=PLACES)]
    return sorted(places, key=lambda place: place.number)


async def lapse_oldest_place(store: kvstore.Client) -> None:
    await store.txn(success=place_writes((await read_places(store))[0], None))
