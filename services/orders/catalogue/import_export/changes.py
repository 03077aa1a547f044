"""Lists the fields that an import changes in an existing product."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import asdict

from services.contracts.catalogue.imports import FieldChange
from services.contracts.currencies import format_amount
from services.orders.catalogue.import_export.entries import Entry
from services.orders.catalogue.import_export.merging import MergedProduct, image_rows, known_images
from services.orders.records.products import Product

_COMPARED_FIELDS: Final = (
    "name",
    "description",
    "brand",
    "tags",
    "currency",
    "options",
    "is_active",
    "safety_information",
    "is_limited_release",
)
_Fields = dict[str, dict[str, object]]  # by SKU; product-level fields are under ""


def field_changes(
    entry: Entry,
    merged: MergedProduct,
    products: tuple[Product, Product],
    old_categories: Sequence[tuple[str, ...]],
    stock: Mapping[str, tuple[int, int]],
) -> list[FieldChange]:
    """Return the differences between `products`, an (old, new) pair.

    `stock` maps each SKU to its old and new quantity. Images that are still to be fetched count as added.
    """
    old, new = map(_fields, products)
    known = known_images(entry, merged.data)
    pending = [source for source in image_rows(entry) if source not in known]
    new[""]["pictures"] = (*_image_names(products[1]).values(), *pending)
    if products[0].category_ids != products[1].category_ids:
        for fields, paths in ((old, old_categories), (new, entry.categories or ())):
            fields[""]["categories"] = tuple(map(" > ".join, paths))
    for sku, variant in merged.variants.items():
        if sku in old:
            old[sku]["stock"], new[sku]["stock"] = stock[sku]
            new[sku] |= {"picture": variant.picture} if variant.picture in pending else {}
    rows = {sku: variant.row for sku, variant in merged.variants.items()}
    return [
        FieldChange.of(
            rows.get(sku, entry.rows[0]),
            products[0].name,
            sku,
            name,
            _format_value(value),
            _format_value(new[sku][name]),
        )
        for sku, fields in old.items()
        for name, value in fields.items()
        if value != new[sku][name]
    ]


def _image_names(product: Product) -> dict[str, str]:
    return {image.hash: image.source or image.hash for image in product.pictures}


def _fields(product: Product) -> _Fields:
    images = _image_names(product)
    product_fields = {name: getattr(product, name) for name in _COMPARED_FIELDS} | {
        "variants": tuple(variant.sku for variant in product.variants),
        "pictures": tuple(images.values()),
        "picture_texts": tuple(image.alt for image in product.pictures if image.alt),
    }
    return {"": product_fields} | {
        variant.sku: asdict(variant)
        | {
            "price": format_amount(variant.price, product.currency),
            "former_price": format_amount(variant.former_price, product.currency) if variant.former_price else "",
            "history": None,  # derived from the prices
            "picture": images.get(variant.picture, ""),
        }
        for variant in product.variants
    }


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ", ".join(value) if isinstance(value, tuple) else str(value)
