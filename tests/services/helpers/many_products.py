"""As many products as an order may have, with the longest texts."""

from __future__ import annotations

import kvstore
from services.contracts.orders import LINES_MAX
from services.orders.catalogue.catalogue import adjustment_operations
from services.orders.catalogue.indexes import product_operations
from services.orders.catalogue.records import Adjustment, Product

SKUS = [f"Sku{number:061}" for number in range(LINES_MAX)]
LONGEST_NAME = "😀" * 200


async def stock_all(store: kvstore.Client, name: str = LONGEST_NAME, description: str = "") -> None:
    """Write the products `SKUS`, each with ten million pieces at 10,000 euros."""
    for start in range(0, LINES_MAX, 50):
        writes: list[kvstore.Operation] = []
        for sku in SKUS[start : start + 50]:
            writes += product_operations(Product(sku, name, 1_000_000, "EUR", 1, description, created_ms=1), None)
            writes += adjustment_operations(Adjustment(1, sku, 10_000_000, "received", 0, 1))
        await store.txn(success=writes)


def each(quantity: int, **more: str) -> list[dict[str, object]]:
    """Return lines with this quantity of each of the products."""
    return [{"sku": sku, "quantity": quantity, **more} for sku in SKUS]
