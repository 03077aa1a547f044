"""Stores a product in a currency that the API no longer accepts for new ones."""

from __future__ import annotations

import kvstore
from services.orders.catalogue.writes import product_write
from services.orders.records.products import Product, Variant


async def store_rose_in_leva(store: kvstore.Client) -> None:
    """Store product 1, whose SKU `rose` costs 595.00 BGN and never sells out."""
    product = Product(1, "rose", "A rose", "BGN", (Variant("rose", 59500, is_counted=False),), 1, 1)
    await store.txn(success=product_write(product, None).operations)
