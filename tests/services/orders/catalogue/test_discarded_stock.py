from __future__ import annotations

from pathlib import Path

import kvstore
from tests.support.shop.paid_shop import PaidShop


async def test_reused_sku_keeps_its_stock_unless_it_is_discarded(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as shop:
        await shop.shop.stock(shop.staff, "cup", 20)
        await shop.shop.stock(shop.staff, "pot", 5)
        path = f"/v1/catalogue/products/{(await shop.get('/v1/products/cup'))['product_id']}"

        def product(sku: str, *discarded: str) -> dict[str, object]:
            variants = [{"sku": sku, "price": 100}]
            return {"name": "Cup", "currency": "EUR", "variants": variants, "discard_stock": discarded}

        for sku in ("mug", "cup"):
            await shop.put_ok(shop.staff, path, product(sku))
        assert await shop.stock_levels("cup") == (20, 0, 0)
        assert (await shop.post(shop.staff, "/v1/catalogue/products", product("jug", "pot"))).status == 422
        await shop.put_ok(shop.staff, path, product("mug", "cup"))
        assert [await shop.stock_levels(sku) for sku in ("cup", "pot")] == [(0, 0, 0), (5, 0, 0)]
        await shop.assert_audit_clean()
