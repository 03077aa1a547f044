"""Decides what an entry of a file makes of a product. Nothing here reads or writes the store.

An import deletes nothing. Variants and pictures that the file lacks stay, and so do fields for which it has no column.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from services.contracts.catalogue import PICTURES_MAX, SKU_BYTES_MAX, VARIANTS_MAX
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.inputs import PictureInput, ProductInput, VariantInput, input_of
from services.orders.catalogue.records import Product
from services.orders.catalogue.transfer.entries import Entry, Refused, VariantEntry, line
from services.orders.catalogue.transfer.picture_sources import hash_in
from services.orders.catalogue.transfer.product_file import made_up_sku
from services.orders.catalogue.transfer.shopify import UNTAXED_CLASS

# If one of these fields is not valid, the row is imported without it.
_DISPENSABLE: Final = frozenset({"barcode", "weight_g", "former_price", "brand", "tags", "description", "category_ids"})
_SOURCE_CHARS_MAX: Final = 500  # so 250 pictures leave room in the product's record


class Merged(Struct):
    """The product to write, and the entry of each of its SKUs that the file has. `held` are its SKUs before."""

    given: ProductInput
    variants: dict[str, VariantEntry]
    held: set[str]


def merged(entry: Entry, before: Product | None, taken: Container[str], category_ids: list[int] | None) -> Merged:
    """Return the product after the import. `taken` are SKUs of other products. Remarks on single rows are added to
    `entry`. Raises `Refused` if no row can be imported."""
    old = input_of(before) if before is not None else None
    variants = {one.sku: asdict(one) for one in old.variants} if old else {}
    old_names, held = old.options if old else (), set(variants)
    for fields in variants.values():
        fields["options"] = dict(zip(old_names, fields["options"], strict=True))
    in_file = {one.sku for one in entry.variants if not one.is_repeated}
    by_options = {_key(fields["options"]): sku for sku, fields in variants.items() if sku not in in_file}
    names = _option_names(entry)
    currency = next((one.fields["currency"] for one in entry.variants if "currency" in one.fields), entry.currency)
    imported: dict[str, VariantEntry] = {}
    combinations: set[object] = set()
    for one in entry.variants:
        try:
            values = dict(zip(names, one.options or [one.sku] * len(names), strict=True))
            has_own = bool(one.sku) and not one.is_repeated and one.sku not in taken and one.sku not in imported
            if not names and has_own and one.sku in variants:
                values = variants[one.sku]["options"]
            if _key(values) in combinations:
                if not (has_own and names):
                    raise Refused("repeated_variant", ", ".join(one.options))
                values[names[-1]] = f"{values[names[-1]]} ({one.sku})".strip()
                entry.warn(one.row, "same_options", ", ".join(one.options))
            alike = by_options.get(_key(values), "")
            sku = one.sku if has_own else alike or made_up_sku(entry, one)
            if not has_own:
                entry.warn(one.row, "repeated_sku" if one.sku else "missing_sku", sku)
            elif alike and sku in variants:
                raise Refused("repeated_variant", ", ".join(one.options))
            elif alike:  # the stock and the orders of that variant have its SKU
                entry.warn(one.row, "sku_kept", sku := alike)
            if one.fields.get("currency", currency) != currency:
                raise Refused("other_currency", currency)
            if sku not in variants and len(variants) >= VARIANTS_MAX:
                raise Refused("too_large")
            variants[sku] = _variant(entry, one, variants.get(sku, {"sku": sku})) | {"options": values}
            imported[sku] = one
            combinations.add(_key(values))
        except Refused as refused:
            entry.refuse(one.row, refused)
    if not imported:
        raise Refused("invalid_value")  # each row has its own reason already
    priced = {sku for sku, one in imported.items() if "price" in one.fields}
    if old and currency != old.currency and priced != set(variants):
        if priced:
            raise Refused("other_currency", old.currency)
        currency = old.currency
    others = (name for name in old_names if any(name in fields["options"] for fields in variants.values()))
    names = tuple(dict.fromkeys((*names, *others)))
    order = [*imported, *variants] if len(imported) == len(variants) else list(variants)
    listed = [variants[sku] for sku in dict.fromkeys(order)]
    fields = msgspec.to_builtins(old) if old else {}
    fields |= {name: value for name, value in entry.fields.items() if name != "name" or value}
    fields |= {"currency": currency, "options": names}
    fields["variants"] = [one | {"options": [one["options"].get(name, "") for name in names]} for one in listed]
    if not fields.get("name"):
        raise Refused("no_name")
    if category_ids is not None:
        fields["category_ids"] = category_ids
    if not any(one["price"] or one.get("is_active", True) for one in listed):
        fields["is_active"] = False
    given = msgspec.convert(_valid(entry, entry.rows[0], fields, ProductInput), ProductInput)
    return Merged(given, imported, held)


def _option_names(entry: Entry) -> tuple[str, ...]:
    """Return names that differ. If a new product has several variants and no options, customers choose by SKU."""
    if not entry.options and len(entry.variants) > 1 and entry.fields.get("name"):
        return ("SKU",)
    return tuple(f"{name} {at + 1}" if name in entry.options[:at] else name for at, name in enumerate(entry.options))


def _key(values: Mapping[str, str]) -> object:
    return frozenset(pair for pair in values.items() if pair[1])


def _variant(entry: Entry, one: VariantEntry, old: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a variant. Until it has a price, it is not for sale. Raises `Refused`."""
    fields = {"is_counted": False} | old | one.fields | {"options": one.options}
    fields.pop("currency", None)
    if fields.pop("is_taxed", False) and fields.get("tax_class") == UNTAXED_CLASS:  # any other class is taxable already
        fields["tax_class"] = STANDARD_CLASS
    if not old.get("price") and not ("price" in old and old["is_active"]):
        fields["is_active"] = "price" in one.fields and one.fields.get("is_active", True)
        if "price" not in one.fields:
            fields["price"] = 0
            entry.warn(one.row, "no_price")
    if len(fields["sku"].encode()) > SKU_BYTES_MAX:
        raise Refused("invalid_value", fields["sku"])
    return _valid(entry, one.row, fields, VariantInput)


def _valid(entry: Entry, row: int, fields: dict[str, Any], kind: type[Struct]) -> dict[str, Any]:
    """Return the fields without those that are not valid, and dispensable. Raises `Refused` for any other."""
    while True:
        try:
            msgspec.convert(fields, kind)
        except msgspec.ValidationError as error:
            found = re.search(r"at `\$\.(\w+)", str(error))
            name = found[1] if found is not None else ""
            value = fields.pop(name, "")
            shown = ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
            if name not in _DISPENSABLE:
                raise Refused("invalid_value", shown) from None
            entry.warn(row, "value_left_out", shown)
        else:
            return fields


def sources_of(entry: Entry) -> dict[str, int]:
    """Return the pictures that an entry names, in their order, each with its row."""
    own = {one.picture: one.row for one in entry.variants if one.picture and one.picture not in entry.pictures}
    return dict(list((entry.pictures | own).items())[:PICTURES_MAX])


def stored_source(source: str) -> str:
    """Return what a product remembers of the address or file name of a picture."""
    return line(source)[-_SOURCE_CHARS_MAX:]


def known_pictures(entry: Entry, given: ProductInput) -> dict[str, str]:
    """Return the hashes of those pictures of an entry that the product has already."""
    hashes = {name: one.hash for one in given.pictures or () for name in (one.source, one.hash) if name}
    found = {one: hashes.get(hash_in(one)) or hashes.get(stored_source(one)) for one in sources_of(entry)}
    return {source: known for source, known in found.items() if known}


def with_pictures(entry: Entry, product: Merged, hashes: Mapping[str, str]) -> ProductInput:
    """Return the product with the pictures of the file first. `hashes` has those that exist, by their source."""
    old = {one.hash: one for one in product.given.pictures or ()}
    first: dict[str, PictureInput] = {}
    for source in filter(hashes.__contains__, sources_of(entry)):
        picture = old.get(hashes[source]) or PictureInput(hashes[source], source=stored_source(source))
        first.setdefault(picture.hash, replace(picture, alt=entry.alt_texts.get(source, picture.alt)))
    named = {sku: hashes.get(one.picture or "") for sku, one in product.variants.items()}
    variants = tuple(replace(one, picture=named.get(one.sku) or one.picture) for one in product.given.variants)
    pictures = (*first.values(), *(one for one in old.values() if one.hash not in first))
    return replace(product.given, pictures=pictures, variants=variants)
