"""As many products as an order may have, with the longest texts."""

from __future__ import annotations

import asyncio

import kvstore
from services.contracts.catalogue.products import ITEM_NAME_CHARS_MAX, SKU_BYTES_MAX
from services.contracts.orders import LINES_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput, VariantInput

SKUS = [f"Sku{number:05}" + "😀" * (SKU_BYTES_MAX // 4 - 2) for number in range(LINES_MAX)]
COOKIE_SKUS = [f"Sku{number:03}".ljust(64, "x") for number in range(LINES_MAX)]  # they fill the cookies of a guest
LONGEST_NAME = "😀" * 200  # of a carrier, and the like
LONGEST_ITEM_NAME = "😀" * ITEM_NAME_CHARS_MAX


async def stock_all(
    store: kvstore.Client, name: str = LONGEST_ITEM_NAME, description: str = "", skus: list[str] = SKUS
) -> None:
    """Write the products `skus`, each with ten million units at 10,000 euros."""
    catalogue = Catalogue(store)

    async def write(sku: str) -> None:
        variants = (VariantInput(sku=sku, price=1_000_000),)
        given = ProductInput(name=name, currency="EUR", variants=variants, handle=sku.lower(), description=description)
        await catalogue.save(given, None, None, stock={sku: 10_000_000}, reason="received")

    await asyncio.gather(*map(write, skus))


def each(quantity: int, **more: str) -> list[dict[str, object]]:
    """Return lines with this quantity of each of the products."""
    return [{"sku": sku, "quantity": quantity, **more} for sku in SKUS]
