"""Catalogue checks: items, handles and images must match the products, and the categories must form a tree.

The expected content of each item is derived independently of the order service. Memory use is one entry per variant.
"""

from __future__ import annotations

from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.view import RECORD_KEY, View
from services.orders.records.products import (
    CATEGORIES,
    CATEGORY_HISTORIES,
    FORMER_HANDLES,
    HANDLES,
    ITEMS,
    PICTURES,
    PRODUCTS,
    Category,
    Item,
    Product,
    Variant,
    category_history_key,
    category_key,
    decode_category,
    decode_category_history,
    decode_item,
    decode_product,
    handle_key,
    image_file_key,
    image_user_key,
    item_key,
    product_key,
)

PRODUCT_ITEM: Final = declare(
    "product_item", "Each SKU belongs to one product, and its price and terms of sale match that product."
)
PRODUCT_HANDLE: Final = declare("product_handle", "Every product's handle is indexed, and resolves to that product.")
PRODUCT_IMAGE: Final = declare("product_picture", "No product image file is missing or orphaned.")
CATEGORY_TREE: Final = declare(
    "category_tree", "Every category has a path to the root, and siblings have distinct names."
)


async def check_catalogue(view: View) -> tuple[int, set[str]]:
    """Check all products and categories. Return the number of products and the SKUs of all items."""
    terms: dict[str, tuple[object, ...]] = {}
    handles: dict[bytes, bytes] = {}
    images: set[bytes] = set()
    count = 0
    async for record in view.scan(PRODUCTS):
        if (product := view.decode(decode_product, record)) is None:
            continue
        count += 1
        if record.key != product_key(product.id):
            view.findings.add(RECORD_KEY, record.key, f"product {product.id}", "a different key")
        if handles.setdefault(handle_key(product.handle), b"%d" % product.id) != b"%d" % product.id:
            view.findings.add(PRODUCT_HANDLE, record.key, "a unique handle", product.handle)
        for image in product.pictures:
            images |= {image_file_key(image.hash, size) for size in ("small", "large")}
            images.add(image_user_key(image.hash, product.id))
        for variant in product.variants:
            if variant.sku in terms:
                view.findings.add(PRODUCT_ITEM, record.key, "unique SKUs", variant.sku)
            terms[variant.sku] = _advertised_terms(product, variant)
    skus = await _check_items(view, terms)
    ids = set(handles.values())
    async for record in view.scan(FORMER_HANDLES):
        if record.value not in ids:
            view.findings.add(PRODUCT_HANDLE, record.key, "a product id", record.value)
    async for record in view.scan(HANDLES):
        if (expected := handles.pop(record.key, None)) != record.value:
            view.findings.add(PRODUCT_HANDLE, record.key, expected or "no such handle", record.value)
    for key, product_id in handles.items():
        view.findings.add(PRODUCT_HANDLE, key, product_id, "none")
    stored_images = {record.key async for record in view.scan(PICTURES, keys_only=True)}
    for key in sorted(stored_images ^ images):
        view.findings.add(PRODUCT_IMAGE, key, *(("none", "a record") if key in stored_images else ("a record", "none")))
    await _check_categories(view)
    return count, skus


def _advertised_terms(product: Product, variant: Variant) -> tuple[object, ...]:
    terms = (variant.price, variant.is_counted, variant.customer_limit, variant.tax_class, variant.weight_g)
    is_active = product.is_active and variant.is_active
    product_terms = (product.id, product.currency, product.is_limited_release, product.starts_at)
    return *product_terms, is_active, variant.needs_shipping, variant.net_quantity, *terms


def _sale_terms(item: Item) -> tuple[object, ...]:
    terms = (item.price, item.is_counted, item.customer_limit, item.tax_class, item.weight_g)
    product_terms = (item.product_id, item.currency, item.is_limited_release, item.starts_at)
    return *product_terms, item.is_active, item.needs_shipping, item.net_quantity, *terms


async def _check_items(view: View, terms: dict[str, tuple[object, ...]]) -> set[str]:
    skus = set()
    async for record in view.scan(ITEMS):
        if (item := view.decode(decode_item, record)) is None:
            continue
        skus.add(item.sku)
        if record.key != item_key(item.sku):
            view.findings.add(RECORD_KEY, record.key, item.sku, "a different key")
        if item.sku not in terms:
            if item.is_active or not item.is_removed:
                view.findings.add(PRODUCT_ITEM, record.key, "a removed item", "an item without a product")
        elif item.is_removed or _sale_terms(item) != terms[item.sku]:
            view.findings.add(
                PRODUCT_ITEM, record.key, terms[item.sku], "a removed item" if item.is_removed else _sale_terms(item)
            )
    for sku in sorted(terms.keys() - skus):
        view.findings.add(PRODUCT_ITEM, item_key(sku), "an item", "none")
    return skus


async def _check_categories(view: View) -> None:
    async for record in view.scan(CATEGORY_HISTORIES):
        history = view.decode(decode_category_history, record)
        if history is not None and record.key != category_history_key(history.id):
            view.findings.add(RECORD_KEY, record.key, f"category {history.id}", "a different key")
    tree: dict[int, Category] = {}
    sibling_names: set[tuple[int, str]] = set()
    async for record in view.scan(CATEGORIES):
        if (category := view.decode(decode_category, record)) is not None:
            if (category.parent_id, category.name) in sibling_names:
                view.findings.add(CATEGORY_TREE, record.key, "a unique name", category.name)
            sibling_names.add((category.parent_id, category.name))
            tree[category.id] = category
    for category in tree.values():
        seen = {category.id}
        ancestor_id = category.parent_id
        while ancestor_id in tree and ancestor_id not in seen:
            seen.add(ancestor_id)
            ancestor_id = tree[ancestor_id].parent_id
        if ancestor_id:
            view.findings.add(
                CATEGORY_TREE, category_key(category.id), "a path to the root", f"a path ending at {ancestor_id}"
            )
