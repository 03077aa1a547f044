"""Many products: by default, as many as an order can have with maximum-length names and SKUs."""

from __future__ import annotations

import asyncio

import kvstore
from services.contracts.catalogue.products import ITEM_NAME_CHARS_MAX, SKU_BYTES_MAX
from services.contracts.orders import SHORT_ORDER_LINES_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput, VariantInput

SKUS = [f"Sku{number:05}" + "😀" * (SKU_BYTES_MAX // 4 - 2) for number in range(SHORT_ORDER_LINES_MAX)]
# Enough to fill a guest's cookies.
COOKIE_SKUS = [f"Sku{number:03}".ljust(64, "x") for number in range(SHORT_ORDER_LINES_MAX)]
LONGEST_NAME = "😀" * 200  # for carriers and similar fields
LONGEST_ITEM_NAME = "😀" * ITEM_NAME_CHARS_MAX


async def stock_all(
    store: kvstore.Client, name: str = LONGEST_ITEM_NAME, description: str = "", skus: list[str] = SKUS
) -> None:
    """Create a product for each SKU, with ten million units at 10,000 euros each."""
    catalogue = Catalogue(store)

    async def write(sku: str) -> None:
        variants = (VariantInput(sku=sku, price=1_000_000),)
        product = ProductInput(
            name=name, currency="EUR", variants=variants, handle=sku.lower(), description=description
        )
        await catalogue.save(product, None, None, stock={sku: 10_000_000}, reason="received")

    await asyncio.gather(*map(write, skus))


def lines_for_all_skus(quantity: int, **fields: str) -> list[dict[str, object]]:
    return [{"sku": sku, "quantity": quantity, **fields} for sku in SKUS]
