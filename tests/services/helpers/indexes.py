"""Checks the catalogue's indexes."""

from __future__ import annotations

import kvstore
from services.orders.catalogue.indexes import CATEGORIES, SKUS, WORDS, index_keys
from services.orders.catalogue.records import PRODUCTS, decode_product


async def check_indexes(store: kvstore.Client) -> int:
    """Check that the indexes have exactly the entries that follow from the products. Return the number of entries."""
    products = [decode_product(record.value) async for record in store.scan(prefix=PRODUCTS)]
    wanted = {key for product in products for key in index_keys(product)}
    held: set[bytes] = set()
    for prefix in (CATEGORIES, SKUS, WORDS):
        held |= {record.key async for record in store.scan(prefix=prefix, keys_only=True)}
    assert held == wanted
    return len(held)
