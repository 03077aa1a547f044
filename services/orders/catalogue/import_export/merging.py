"""Merges an entry of an import file into a product. This module does no I/O.

An update is partial: a missing column, an empty cell, or a missing row of a variant or image leaves the old value.
Example: a file with only SKU and price changes the prices, and nothing else. Defaults apply only to new products and
variants.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from services.contracts.catalogue.products import IMAGES_MAX, SKU_BYTES_MAX, VARIANTS_MAX
from services.contracts.prices import STANDARD_CLASS, UNTAXED_CLASS
from services.orders.catalogue.import_export.entries import Entry, Refused, VariantEntry, line
from services.orders.catalogue.import_export.image_sources import hash_in
from services.orders.catalogue.import_export.product_file import made_up_sku
from services.orders.catalogue.inputs import ProductInput, VariantInput, input_of
from services.orders.records.products import Product

# If one of these fields is not valid, the row is imported without it.
_DISPENSABLE: Final = frozenset(
    {"barcode", "weight_g", "former_price", "net_quantity", "brand", "tags", "description", "category_ids"}
)
_PRICES: Final = frozenset({"price", "former_price", "currency"})
_SOURCE_CHARS_MAX: Final = 500  # so 250 images leave room in the product's record


class Merged(Struct):
    """The product to write, and the entry of each of its SKUs that the file has."""

    given: ProductInput
    variants: dict[str, VariantEntry]


def merged(entry: Entry, before: Product | None, taken: Container[str], category_ids: list[int] | None) -> Merged:
    """Return the product after the import. `taken` are SKUs of other products. Remarks on single rows are added to
    `entry`. Raises `Refused` if no row can be imported."""
    if before is None and entry.missing_parent is not None:
        raise Refused("no_parent", entry.missing_parent)
    old = input_of(before) if before is not None else None
    names, old_names = _option_names(entry, old.options if old else ())
    variants = {one.sku: asdict(one) for one in old.variants} if old else {}
    held = set(variants)
    for fields in variants.values():
        fields["options"] = dict(zip(old_names, fields["options"], strict=True))
    currency, said = _priced(entry, old, _without_guesses(entry, held))
    in_file = {one.sku for one in said if not one.is_repeated}
    by_options = {_key(fields["options"]): sku for sku, fields in variants.items() if sku not in in_file}
    imported: dict[str, VariantEntry] = {}
    combinations: set[object] = set()
    for one in said:
        try:
            values = dict(zip(names, one.options or [one.sku] * len(names), strict=True))
            has_own = bool(one.sku) and not one.is_repeated and one.sku not in taken and one.sku not in imported
            if has_own and one.sku in held:
                values = variants[one.sku]["options"] | (dict(_key(values)) if one.options else {})
            elif held and one.lacks_handle and one.sku in taken and made_up_sku(entry, one) not in held:
                entry.pictures = {source: row for source, row in entry.pictures.items() if row != one.row}
                one.picture = None  # the row is of another product
                raise Refused("unknown_variant", one.sku)
            if _key(values) in combinations:
                if not (has_own and names):
                    raise Refused("repeated_variant", ", ".join(one.options))
                values[names[-1]] = f"{values.get(names[-1], '')} ({one.sku})".strip()
                entry.warn(one.row, "same_options", ", ".join(one.options))
            alike = by_options.get(_key(values), "")
            sku = one.sku if has_own else alike or made_up_sku(entry, one)
            if not has_own:
                entry.warn(one.row, "repeated_sku" if one.sku else "missing_sku", sku)
            elif alike and sku in variants:
                raise Refused("repeated_variant", ", ".join(one.options))
            elif alike:  # the stock and the orders of that variant have its SKU
                entry.warn(one.row, "sku_kept", sku := alike)
            is_whole = "price" in one.fields and {*old_names} <= {*names} and (has_own or all(values.values()))
            if held and sku not in held and not is_whole:
                raise Refused("unknown_variant", one.sku or ", ".join(one.options))
            if one.fields.get("currency", currency) != currency:
                raise Refused("other_currency", currency)
            if sku not in variants and len(variants) >= VARIANTS_MAX:
                raise Refused("too_large")
            variants[sku] = _variant(entry, one, sku, variants.get(sku)) | {"options": values}
            imported[sku] = one
            combinations.add(_key(values))
        except Refused as refused:
            entry.refuse(one.row, refused)
    if said and not imported:
        raise Refused("invalid_value")  # each row has its own reason already
    if old and currency != old.currency and held - {sku for sku, one in imported.items() if "price" in one.fields}:
        raise Refused("other_currency", old.currency)
    if old:  # an option that only refused rows have is not added
        names = tuple(
            name for name in names if name in old_names or any(one["options"].get(name) for one in variants.values())
        )
    names = names if {*old_names} <= {*names} else tuple(dict.fromkeys((*old_names, *names)))
    # A file that was sorted by stock does not sort the sizes. Only new variants take their place from the file.
    order = imported if len(imported) == len(variants) > len(held) else variants
    listed = [variants[sku] | {"options": [variants[sku]["options"].get(name, "") for name in names]} for sku in order]
    fields = {"currency": currency, "options": names, "variants": listed}
    if category_ids is not None:
        fields["category_ids"] = category_ids
    if not (old and old.is_active) and not any(one["price"] or one["is_active"] for one in listed):
        fields["is_active"] = False
    return Merged(_product(entry, old, fields), imported)


def _product(entry: Entry, old: ProductInput | None, own: dict[str, Any]) -> ProductInput:
    """Return the product with the fields of the entry, and these `own` ones. Raises `Refused`."""
    before = msgspec.to_builtins(old) if old else {}
    fields = before | {name: value for name, value in entry.fields.items() if name != "name" or value} | own
    if not fields.get("name"):
        raise Refused("no_name")
    text = entry.fields.get("description")
    if old and old.description and text and entry.lone_text:  # the shop's description has both texts in one
        if text in old.description or entry.lone_text == "summary":
            fields["description"] = old.description
        if text not in fields["description"]:
            entry.warn(entry.rows[0], "summary_kept", text)
    return msgspec.convert(_valid(entry, entry.rows[0], fields, before, ProductInput), ProductInput)


def _option_names(entry: Entry, old: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the names of the entry's options, and those of the product's. An option without a name is the one that the
    product has at its place, and a new name renames that one. Several variants without options differ by SKU."""
    if not entry.options and len(entry.variants) > 1 and entry.fields.get("name") and old in ((), ("SKU",)):
        return ("SKU",), old
    places = entry.places or range(len(entry.options) if len(entry.options) >= len(old) else 0)
    names, renamed = list[str](), list(old)
    for at, name in enumerate(entry.options):
        place = places[at] if places else len(old)
        is_same = 0 <= place < len(old) and name not in old and old[place] not in entry.options
        own = name or (old[place] if is_same else f"Option {place + 1}")
        names.append(f"{own} {at + 1}" if own in names else own)
        if is_same and names[-1] not in renamed:
            renamed[place] = names[-1]
    return tuple(names), tuple(renamed)


def _key(values: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    return frozenset(pair for pair in values.items() if pair[1])


def _without_guesses(entry: Entry, held: set[str]) -> list[VariantEntry]:
    """Return the variants of an entry, without what is right only for a new product, or for a file with all its rows.
    `held` are the SKUs of the product."""
    by_row: defaultdict[int, list[VariantEntry]] = defaultdict(list)
    for one in entry.variants:
        if not (held and one.says_nothing and one.sku not in held):
            by_row[one.row].append(one)
    said: list[VariantEntry] = []
    for first, *others in by_row.values():
        if first.unfilled is not None and first.sku in held and held.isdisjoint(one.sku for one in others):
            said.append(replace(first.unfilled, is_repeated=first.is_repeated))  # its blank option is not "any value"
        else:
            said += [first, *others]
    if len(said) < len(held) and (sharing := [one for one in said if one.is_stock_shared]):
        entry.warn(sharing[0].row, "shared_stock_kept")  # these would also get the units of the others
        return [replace(one, stock=None) if one.is_stock_shared else one for one in said]
    return said


def _priced(entry: Entry, old: ProductInput | None, said: list[VariantEntry]) -> tuple[str, list[VariantEntry]]:
    """Return the currency of the product, and the variants without prices in another one. Only a file that names its
    currency changes that of a product."""
    currency = next((one.fields["currency"] for one in said if "currency" in one.fields), entry.currency)
    if old is None or currency == old.currency or (entry.says_currency and any("price" in one.fields for one in said)):
        return currency, said
    if any(_PRICES.intersection(one.fields) for one in said):
        entry.warn(entry.rows[0], "currency_kept", old.currency)
    return old.currency, [
        replace(one, fields={name: value for name, value in one.fields.items() if name not in _PRICES}, lone_price="")
        for one in said
    ]


def _variant(entry: Entry, one: VariantEntry, sku: str, old: dict[str, Any] | None) -> dict[str, Any]:
    """Return the fields of a variant. Until it has a price, it is not for sale. Raises `Refused`."""
    new: dict[str, Any] = {"sku": sku, "price": 0, "is_counted": False, "is_active": "price" in one.fields}
    before = old or new | one.defaults
    fields = before | one.fields | {"options": one.options}
    fields.pop("currency", None)
    if fields.pop("is_taxed", False) and fields.get("tax_class") == UNTAXED_CLASS:  # any other class is taxable already
        fields["tax_class"] = STANDARD_CLASS
    if before["price"] and one.lone_price:
        fields |= _with_lone_price(entry, one, before["price"], before["former_price"])
    elif not before["price"] and not before["is_active"]:
        fields["is_active"] = "price" in one.fields and (one.defaults | one.fields).get(
            "is_active", bool(fields["price"])
        )
        if "price" not in one.fields:
            entry.warn(one.row, "no_price")
    if fields["is_active"] and not fields["price"] and (before["price"] or old is None):
        entry.warn(one.row, "free")
    if len(sku.encode()) > SKU_BYTES_MAX:
        raise Refused("invalid_value", sku)
    return _valid(entry, one.row, fields, before, VariantInput)


def _with_lone_price(entry: Entry, one: VariantEntry, price: int, former_price: int) -> dict[str, int]:
    """Return the prices of a variant whose row says only the regular price, or only the sale price."""
    regular, sale = (former_price, price) if former_price > price else (price, 0)
    if one.lone_price == "sale":
        sale = one.fields.get("price", 0)
    else:
        regular = one.fields["price"]
        if 0 < sale < regular:
            entry.warn(one.row, "sale_kept")
    return {"price": sale, "former_price": regular} if 0 < sale < regular else {"price": regular, "former_price": 0}


def _valid(entry: Entry, row: int, fields: dict[str, Any], old: dict[str, Any], kind: type[Struct]) -> dict[str, Any]:
    """Return the fields. A dispensable field that is not valid is as in `old`. Raises `Refused` for any other."""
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
            if old.get(name, value) != value:
                fields[name] = old[name]
            entry.warn(row, "value_left_out", shown)
        else:
            return fields


def sources_of(entry: Entry) -> dict[str, int]:
    """Return the images that an entry names, in their order, each with its row."""
    own = {one.picture: one.row for one in entry.variants if one.picture and one.picture not in entry.pictures}
    return dict(list((entry.pictures | own).items())[:IMAGES_MAX])


def stored_source(source: str) -> str:
    """Return what a product remembers of the address or file name of an image."""
    return line(source)[-_SOURCE_CHARS_MAX:]


def known_images(entry: Entry, given: ProductInput) -> dict[str, str]:
    """Return the hashes of those images of an entry that the product has already."""
    hashes = {name: one.hash for one in given.pictures or () for name in (one.source, one.hash) if name}
    found = {one: hashes.get(hash_in(one)) or hashes.get(stored_source(one)) for one in sources_of(entry)}
    return {source: known for source, known in found.items() if known}


def with_images(entry: Entry, product: Merged, hashes: Mapping[str, str]) -> ProductInput:
    """Return the product with the images of the file in the file's order, at the places that these have already.
    `hashes` has those that the product has, by their source."""
    images = {one.hash: one for one in product.given.pictures or ()}
    listed = dict.fromkeys(hashes[source] for source in entry.pictures if source in hashes)
    for source, alt in reversed(entry.alt_texts.items()):
        if source in hashes:
            images[hashes[source]] = replace(images[hashes[source]], alt=alt)
    in_order = iter(listed)
    named = {sku: one.picture and hashes.get(one.picture) for sku, one in product.variants.items()}
    variants = (
        one if (image := named.get(one.sku)) is None else replace(one, picture=image) for one in product.given.variants
    )
    ordered = (images[next(in_order) if one in listed else one] for one in images)
    return replace(product.given, pictures=tuple(ordered), variants=tuple(variants))
