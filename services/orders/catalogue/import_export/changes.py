"""Lists the fields that an import changes in an existing product."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import asdict

from services.contracts.catalogue.imports import FieldChange
from services.contracts.currencies import amount_text
from services.orders.catalogue.import_export.entries import Entry
from services.orders.catalogue.import_export.merging import Merged, known_images, sources_of
from services.orders.records.products import Product

_OF_PRODUCT: Final = ("name", "description", "brand", "tags", "currency", "options", "is_active", "safety_information")
_Fields = dict[str, dict[str, object]]  # by SKU; product-level fields are under ""


def changes(
    entry: Entry,
    merged: Merged,
    products: tuple[Product, Product],
    categories: Sequence[tuple[str, ...]],
    stock: Mapping[str, tuple[int, int]],
) -> list[FieldChange]:
    """Return the differences between `products`, an (old, new) pair.

    `stock` maps each SKU to its old and new quantity. Images that are still to be fetched count as added.
    """
    old, new = map(_fields, products)
    known = known_images(entry, merged.given)
    coming = [source for source in sources_of(entry) if source not in known]
    new[""]["pictures"] = (*_image_names(products[1]).values(), *coming)
    if products[0].category_ids != products[1].category_ids:
        for fields, paths in ((old, categories), (new, entry.categories or ())):
            fields[""]["categories"] = tuple(map(" > ".join, paths))
    for sku, one in merged.variants.items():
        if sku in old:
            old[sku]["stock"], new[sku]["stock"] = stock[sku]
            new[sku] |= {"picture": one.picture} if one.picture in coming else {}
    rows = {sku: one.row for sku, one in merged.variants.items()}
    return [
        FieldChange.of(rows.get(sku, entry.rows[0]), products[0].name, sku, name, _text(was), _text(new[sku][name]))
        for sku, fields in old.items()
        for name, was in fields.items()
        if was != new[sku][name]
    ]


def _image_names(product: Product) -> dict[str, str]:
    return {one.hash: one.source or one.hash for one in product.pictures}


def _fields(product: Product) -> _Fields:
    images = _image_names(product)
    own = {name: getattr(product, name) for name in _OF_PRODUCT} | {
        "variants": tuple(one.sku for one in product.variants),
        "pictures": tuple(images.values()),
        "picture_texts": tuple(one.alt for one in product.pictures if one.alt),
    }
    return {"": own} | {
        one.sku: asdict(one)
        | {
            "price": amount_text(one.price, product.currency),
            "former_price": amount_text(one.former_price, product.currency) if one.former_price else "",
            "history": None,  # derived from the prices
            "picture": images.get(one.picture, ""),
        }
        for one in product.variants
    }


def _text(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ", ".join(value) if isinstance(value, tuple) else str(value)
