"""Exports the catalogue in Shopify's format, with extra columns for the fields that Shopify lacks.

Products are read page by page, so the export is not a snapshot, although each product is complete.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import zip_longest
from typing import Final

import kvstore
from services.contracts.catalogue.imports import REASONS, FieldChange, Remark
from services.contracts.catalogue.products import OPTIONS_MAX
from services.contracts.catalogue.unit_prices import UNITS
from services.contracts.currencies import format_decimal
from services.orders.catalogue.categories import Categories, Tree
from services.orders.catalogue.import_export.entries import NUMBER_COLUMNS, escape
from services.orders.catalogue.import_export.export_record import ExportRecord
from services.orders.catalogue.import_export.sheet import to_csv_cell, to_workbook_cell
from services.orders.catalogue.import_export.shopify import COLUMNS
from services.orders.catalogue.import_export.words import WORDS
from services.orders.records.damage import decode_intact
from services.orders.records.products import (
    PRODUCTS,
    Product,
    ProductImage,
    Variant,
    available_units,
    decode_product,
    on_hand_key,
    total_key,
)
from services.shared.spreadsheets.cells import Number
from services.shared.spreadsheets.writing import BYTE_ORDER_MARK, encode_csv, encode_workbook
from services.shared.store.ids import now_ms
from services.shared.store.records import revision_of

_PAGE_SIZE: Final = 100  # bounds how long the export blocks other requests
_READ_BATCH_SIZE: Final = 1000  # within the 1,024 operations that every cluster version accepts
# `Published` is omitted because it overlaps with `Status`: editing only one of the two might have no effect.
_OMITTED_COLUMNS: Final = ("type", "taxonomy", "published", "backorders", "taxable", "gift_card", "record")
_HEADER: Final = {
    **{name: text.split("|")[0] for name, text in COLUMNS.items() if name not in _OMITTED_COLUMNS and "#" not in name},
    **{
        name.replace("#", str(number)): COLUMNS[name].replace("#", str(number))
        for number in range(1, OPTIONS_MAX + 1)
        for name in ("option #", "value #")
    },
    "record": COLUMNS["record"],
}
# A workbook's cell holds 32,767 characters, or half as many emoji, so a long description continues in these columns.
# Each part starts with a letter, which no spreadsheet trims or evaluates.
_DESCRIPTION_PARTS: Final = {f"part {number}": COLUMNS["part #"].replace("#", str(number)) for number in (2, 3, 4)}
_DESCRIPTION_PART: Final = re.compile(r".{1,28000}(?=[^\W\d_]|\Z)|.{1,28000}", re.DOTALL)
_NUMBERS: Final = NUMBER_COLUMNS | {"position", "base_amount", "stock_revision"}
_AMBIGUOUS_NUMBER: Final = re.compile(r"\d+\.\d{3}")  # German spreadsheets read 1.299 as 1299
REMARKS_HEADER: Final = BYTE_ORDER_MARK + b"Row,Result,Code,Value,Reason,Old,New,Product,Column\r\n"
Cells = dict[str, str]
ImageLocation = Callable[[str], str]  # maps an image hash to a URL or file name


async def export(store: kvstore.Client, image_location: ImageLocation) -> AsyncIterator[bytes]:
    """Yield the CSV file in chunks."""
    yield BYTE_ORDER_MARK + encode_csv([_HEADER.values()], quote_all=False)
    async for page in _read_pages(store, image_location):
        yield encode_csv((_format_row(row, _HEADER, to_csv_cell) for row in page), quote_all=False)


async def export_workbook(store: kvstore.Client, image_location: ImageLocation) -> bytes:
    """Return the `.xlsx` file. Raises `Problem` `workbook_too_large`."""
    header = _HEADER | _DESCRIPTION_PARTS
    pages = ([_workbook_row(row) for row in page] async for page in _read_pages(store, image_location))
    text_columns = {title for name, title in header.items() if name not in _NUMBERS}
    return await encode_workbook(list(header.values()), pages, text_columns=text_columns)


def remark_lines(notes: Iterable[Remark | FieldChange]) -> bytes:
    return encode_csv(([str(note.row), *map(to_csv_cell, _describe(note))] for note in notes), quote_all=False)


def _describe(note: Remark | FieldChange) -> tuple[str, ...]:
    if isinstance(note, FieldChange):
        return "change", note.field, note.sku or note.product, "", note.old, note.new, note.product, ""
    result = "refused" if note.is_refusal else "warning"
    return result, note.code, note.value, REASONS[note.code], note.current, "", note.product, note.column


def _workbook_row(row: Cells) -> list[str]:
    cells = _format_row(row, _HEADER, to_workbook_cell)
    index = list(_HEADER).index("description")
    cells[index], *parts = _DESCRIPTION_PART.findall(cells[index]) or [""]
    last = len(_DESCRIPTION_PARTS) - 1
    return [*cells, *parts[:last], "".join(parts[last:])]


def _format_row(row: Cells, columns: Iterable[str], format_text: Callable[[str, str], str]) -> list[str]:
    cells = []
    for name in columns:
        cell = row.get(name, "")
        if not cell or name in WORDS:
            cells.append(cell)
        elif name in _NUMBERS:
            cells.append(Number(f"{cell}0" if _AMBIGUOUS_NUMBER.fullmatch(cell) else cell))
        else:
            cells.append(format_text(cell, name))
    return cells


async def _read_pages(store: kvstore.Client, image_location: ImageLocation) -> AsyncIterator[list[Cells]]:
    categories = Categories(store)
    start = PRODUCTS
    has_more = True
    while has_more:
        page = await store.range(start, kvstore.prefix_end(PRODUCTS), limit=_PAGE_SIZE)
        products = await decode_intact(store, page.records, decode_product)
        tree = await categories.tree()
        skus = [variant.sku for product in products for variant in product.variants]
        stock: dict[bytes, kvstore.Record | None] = {}
        for offset in range(0, len(skus), _READ_BATCH_SIZE):
            batch = skus[offset : offset + _READ_BATCH_SIZE]
            for keys in (list(map(on_hand_key, batch)), list(map(total_key, batch))):
                stock.update(zip(keys, await store.get_many(keys), strict=True))
        yield [row for product in products for row in _product_rows(product, tree, stock, image_location)]
        if has_more := page.more:
            start = page.records[-1].key + b"\0"


def _product_rows(
    product: Product, tree: Tree, stock: dict[bytes, kvstore.Record | None], image_location: ImageLocation
) -> Iterator[Cells]:
    shared_cells = product_cells(product, tree)
    for position, (variant, image) in enumerate(zip_longest(product.variants, product.pictures), 1):
        row = {"handle": product.handle}
        on_hand = total = None
        if variant is not None:
            on_hand = stock[on_hand_key(variant.sku)]
            total = stock[total_key(variant.sku)]
            row |= variant_cells(variant, product.currency, image_location)
            row["stock"] = str(available_units(on_hand))
            row["stock_revision"] = str(revision_of(on_hand))
            row["expected_on_shelf"] = str(available_units(total))
        if image is not None:
            row |= image_cells(image, position, image_location)
        record = ExportRecord(
            product_id=product.id,
            exported_ms=now_ms(),
            is_first_row=position == 1,
            on_hand_revision=revision_of(on_hand),
            total_revision=revision_of(total),
            fingerprints=ExportRecord.fingerprints_of(shared_cells | row),
        )
        row["record"] = record.to_cell()
        yield shared_cells | row if position == 1 else row


def product_cells(product: Product, tree: Tree) -> Cells:
    paths = (" > ".join(map(escape, body.path)) for body in tree.bodies(product.category_ids))
    return {
        "name": product.name,
        "description": product.description,
        "brand": product.brand,
        "safety_information": product.safety_information,
        "is_limited_release": "true" if product.is_limited_release else "",
        "tags": ", ".join(map(escape, product.tags)),
        "status": "active" if product.is_active else "draft",
        "categories": ", ".join(paths),
        **{f"option {number}": name for number, name in enumerate(product.options or ("Title",), 1)},
    }


def variant_cells(variant: Variant, currency: str, image_location: ImageLocation) -> Cells:
    """Return a variant's cells, except for its stock."""
    amount, _, unit = variant.net_quantity.partition(" ")
    measures = {"net_amount": amount, "net_unit": unit, "base_amount": "1", "base_unit": UNITS[unit][0]} if unit else {}
    return {
        **measures,
        "sku": variant.sku,
        "currency": currency,
        "needs_shipping": str(variant.needs_shipping).lower(),
        "barcode": variant.barcode,
        "weight": str(variant.weight_g),
        "tracker": "shopify" if variant.is_counted else "",
        "price": format_decimal(variant.price, currency),
        "former_price": format_decimal(variant.former_price, currency) if variant.former_price else "",
        "tax_class": variant.tax_class,
        "customer_limit": str(variant.customer_limit),
        "is_active": str(variant.is_active).lower(),
        "variant_picture": variant.picture and image_location(variant.picture),
        **{f"value {number}": value for number, value in enumerate(variant.options or ("Default Title",), 1)},
    }


def image_cells(image: ProductImage, position: int, image_location: ImageLocation) -> Cells:
    return {"picture": image_location(image.hash), "position": str(position), "alt": image.alt}
