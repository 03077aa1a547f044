"""Convert the product editor's form into a request body for the order service.

The form may contain only some of the variants; the rest are left unchanged. Field names end with the variant's *key* or
the image's hash instead of an index, so they remain valid if someone else removes a variant or image.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from services.contracts.catalogue.products import SKU_CHARS_MAX, VARIANTS_MAX, ProductBody, VariantBody, sku_start
from services.contracts.currencies import MINOR_DIGITS
from services.pages.visitor.backend import Refusal, wrong_field
from services.pages.visitor.localization import Reader
from services.pages.visitor.visit import Visit, as_typed

NEW: Final = "-new"  # the key of the blank row for adding a variant
EMPTY_OPTIONS: Final = 2  # enough to add size and colour in one save
_TEXTS: Final = ("name", "handle", "description", "brand", "currency", "safety_information")
_OF_VARIANT: Final = ("sku", "barcode", "tax_class", "weight_g", "customer_limit")


def key_of(product: ProductBody, variant: VariantBody) -> str:
    """Return the suffix for a variant's field names. The SKU is hashed because browsers escape quotes in names."""
    return "-" + hashlib.sha256(variant.sku.encode()).hexdigest()[:12] if product.options else ""


def _stored_fields(product: ProductBody, variants: Iterable[VariantBody], reader: Reader) -> dict[str, str]:
    """Return the fields that an unedited form would submit for the product and these variants."""
    is_active = product.is_active and (bool(product.options) or product.variants[0].is_active)
    fields = {name: getattr(product, name) for name in _TEXTS}
    fields |= {"tags": ", ".join(product.tags), "is_active": "on" if is_active else ""}
    fields |= {f"in-{one.id}": "on" for one in product.categories}
    fields |= {f"alt-{one.hash}": one.alt for one in product.pictures}
    fields |= {f"option-{at}": name for at, name in enumerate(product.options)}
    for one in variants:
        own = {name: str(getattr(one, name) or "") for name in _OF_VARIANT}
        own["price"] = reader.amount(one.price, product.currency)
        own["former_price"] = reader.amount(one.former_price, product.currency) if one.former_price else ""
        own["net_quantity"] = reader.net_quantity(one.net_quantity)
        own["is_counted"] = "on" if one.is_counted else ""
        own["no_shipping"] = "" if one.needs_shipping else "on"
        if product.options:
            own |= {"picture": one.picture, "is_active": "on" if one.is_active else ""}
            own |= {f"value-{at}": value for at, value in enumerate(one.options)}
        fields |= {name + key_of(product, one): value for name, value in own.items()}
    return fields


def _checksum(text: str) -> str:
    return f"{zlib.crc32(as_typed(text).encode(errors='replace')):x}"


def checksums(product: ProductBody, variants: Iterable[VariantBody], reader: Reader) -> str:
    """Return the hidden `checksums` field: checksums of the name and stored value of each non-empty field."""
    fields = _stored_fields(product, variants, reader)
    return ".".join(f"{_checksum(name)}-{_checksum(value)}" for name, value in fields.items() if value)


def refresh_untouched(visit: Visit, product: ProductBody) -> None:
    """Update the unedited fields of a redisplayed form, so that resubmitting it does not revert concurrent changes."""
    shown = dict(pair.partition("-")[::2] for pair in visit.text("checksums").split("."))
    variants = (one for one in product.variants if f"sku{key_of(product, one)}" in visit.form)
    gone = {name: "" for name in visit.form if name.startswith(("in-", "option-"))}
    for name, value in (gone | _stored_fields(product, variants, visit.reader)).items():
        if _checksum(visit.text(name)) == shown.get(_checksum(name), _checksum("")):
            if value:
                visit.form[name] = value
            else:  # this also clears a checkbox
                visit.form.pop(name, None)


@dataclass
class Row:
    """A variant to save, and its stock adjustment.

    If the variant was generated from a new option value, `source_field` names the field that contains the value. Such a
    variant has no fields yet, and `key` belongs to the variant it was copied from.
    """

    variant: VariantBody
    key: str
    delta: int = 0
    made_by: str = ""
    on_shelf: int | None = None


class ProductForm:
    """The submitted form, applied to the stored product. Raises `Refusal` if a field is invalid."""

    def __init__(self, visit: Visit, product: ProductBody) -> None:
        self._visit, self._product = visit, product
        self._currency = visit.text("currency")
        self._button, _, self._subject = visit.text("then").partition(":")
        self._images = self._read_images()
        self.rows = self._read_rows()
        self._options = self._read_options()
        if len(self.rows) > 1 and any(row.delta and not row.key for row in self.rows):
            raise wrong_field("delta", "stock_of_variants")

    def body(self) -> dict[str, Any]:
        """Return the request body for the order service."""
        visit, tags = self._visit, self._product.tags
        if visit.text("tags") != ", ".join(tags):  # reparse only if edited, because an imported tag may contain a comma
            tags = _distinct(re.split("[,，]", visit.text("tags")))
        variants = [msgspec.structs.asdict(row.variant) for row in self.rows]
        for variant in variants:
            del variant["available"], variant["prior_price"]
            if variant["picture"] not in self._images:
                variant["picture"] = ""
        return {
            **{name: visit.text(name) for name in _TEXTS},
            "tags": tags,
            "category_ids": [int(found[1]) for name in visit.form if (found := re.fullmatch("in-([0-9]{1,16})", name))],
            "options": list(self._options.values()),
            "pictures": [{"hash": one, "alt": alt} for one, alt in self._images.items()],
            "variants": variants,
            "is_active": "is_active" in visit.form,
        }

    def marked(self, refusal: Refusal) -> Refusal:
        """Rewrite the error pointers in `refusal` to refer to form fields, and return it."""
        refusal.errors = tuple(
            msgspec.structs.replace(error, pointer=f"/{self._field_of(error.pointer)}") for error in refusal.errors
        )
        return refusal

    def _field_of(self, pointer: str) -> str:
        match pointer.split("/")[1:]:
            case ["variants", place, *rest]:
                row = self.rows[int(place)]
                if row.made_by:
                    return row.made_by
                if rest[:1] == ["options"] and self._options:
                    option = list(self._options)[int(rest[1]) if rest[1:] else 0]
                    return f"value-{option}{row.key}" if option < len(self._product.options) else f"values-{option}"
                return (rest[0] if rest else "sku") + row.key
            case ["options"]:
                return "option-0"
            case ["options", place]:
                return f"option-{list(self._options)[int(place)]}"
            case ["pictures", place, *_]:
                return f"alt-{list(self._images)[int(place)]}"
            case parts:
                return parts[0] if parts else ""

    def _read_images(self) -> dict[str, str]:
        """Return alt texts by image hash, after applying any move or removal."""
        images = list(self._product.pictures)
        place = next((place for place, one in enumerate(images) if one.hash == self._subject), None)
        if place is not None and self._button in ("earlier", "later", "remove-image"):
            moved = images.pop(place)
            if self._button != "remove-image":
                images.insert(max(place - 1, 0) if self._button == "earlier" else place + 1, moved)
        form, text = self._visit.form, self._visit.text
        return {one.hash: text(f"alt-{one.hash}") if f"alt-{one.hash}" in form else one.alt for one in images}

    def _read_rows(self) -> list[Row]:
        visit, product = self._visit, self._product
        rows = []
        for variant in product.variants:
            key = key_of(product, variant)
            if f"remove{key}" in visit.form:
                continue
            if f"sku{key}" in visit.form:
                rows.append(self._read_row(key))
            elif MINOR_DIGITS.get(self._currency) == MINOR_DIGITS.get(product.currency):
                rows.append(Row(variant, key))
            elif visit.text("all_prices"):
                rows.append(Row(msgspec.structs.replace(variant, former_price=0), key))
            else:  # prices outside the form would change scale, for example from 12.50 to 1250
                raise wrong_field("currency", "other_digits")
        asked = ("sku", "price", "delta", *(f"value-{option}" for option in range(len(product.options))))
        if any(visit.text(name + NEW) for name in asked):
            rows.append(self._read_row(NEW))
        if not rows:
            raise Refusal("no_variants")
        if visit.text("all_prices"):
            price = visit.amount("all_prices", self._currency)
            for row in rows:
                row.variant = msgspec.structs.replace(row.variant, price=price)
        return rows

    def _read_row(self, key: str) -> Row:
        visit, former = self._visit, f"former_price{key}"
        typed = visit.text(f"net_quantity{key}")
        if (net_quantity := typed and visit.reader.parse_net_quantity(typed)) is None:
            raise wrong_field(f"net_quantity{key}", "invalid_net_quantity")
        variant = VariantBody(
            sku=visit.text(f"sku{key}"),
            price=visit.amount("all_prices" if visit.text("all_prices") else f"price{key}", self._currency),
            options=tuple(visit.text(f"value-{option}{key}") for option in range(len(self._product.options))),
            former_price=visit.amount(former, self._currency) if visit.text(former) else 0,
            barcode=visit.text(f"barcode{key}"),
            weight_g=visit.number(f"weight_g{key}", 0),
            tax_class=visit.text(f"tax_class{key}").lower(),
            customer_limit=visit.number(f"customer_limit{key}", 0),
            is_counted=f"is_counted{key}" in visit.form,
            is_active=not key or f"is_active{key}" in visit.form,
            picture=visit.text(f"picture{key}"),
            available=None,
            needs_shipping=f"no_shipping{key}" not in visit.form,
            net_quantity=net_quantity,
        )
        on_shelf = visit.number(f"on_shelf{key}") if visit.text(f"on_shelf{key}") else None
        if (delta := visit.number(f"delta{key}", 0)) and on_shelf is not None:
            raise wrong_field(f"delta{key}", "count_and_delta")
        return Row(variant, key, delta, on_shelf=on_shelf)

    def _read_options(self) -> dict[int, str]:
        """Return the option names by form index, and generate variants for new values."""
        visit, stored = self._visit, len(self._product.options)
        names = {option: visit.text(f"option-{option}") for option in range(stored + EMPTY_OPTIONS)}
        for row in self.rows:
            row.variant = msgspec.structs.replace(row.variant, options=row.variant.options + ("",) * EMPTY_OPTIONS)
        for option, name in names.items():
            values = _distinct(visit.text(f"values-{option}").split("\n"))
            if values and not name:
                raise wrong_field(f"option-{option}", "missing")
            if option >= stored and name:
                if not values:
                    raise wrong_field(f"values-{option}", "missing")
                for row in self.rows:
                    row.variant = _with_value(row.variant, option, values[0])
            self._add_variants(option, values)
        kept = {option: name for option, name in names.items() if name}
        for row in self.rows:
            row.variant = msgspec.structs.replace(row.variant, options=tuple(row.variant.options[one] for one in kept))
        self._name_variants()
        return kept

    def _add_variants(self, option: int, values: tuple[str, ...]) -> None:
        """Add the missing variants that pair each of `values` with each existing combination of the other options.

        A new variant is copied from the first one with that combination, without its barcode, net quantity or stock.
        """
        known = {row.variant.options for row in self.rows}
        for row in list(self.rows):
            for value in values:
                copy = _with_value(row.variant, option, value)
                variant = msgspec.structs.replace(copy, sku="", barcode="", net_quantity="")
                if variant.options not in known:
                    known.add(variant.options)
                    self.rows.append(Row(variant, row.key, made_by=f"values-{option}"))
                if len(self.rows) > VARIANTS_MAX:
                    raise wrong_field(f"values-{option}", "too_many_variants")
        if values:  # group the variants by their first option
            ranks: dict[str, int] = {}
            self.rows.sort(key=lambda row: ranks.setdefault(row.variant.options[0], len(ranks)))

    def _name_variants(self) -> None:
        """Generate a SKU such as `blue-shirt-M` for each variant that has none."""
        product, first = self._product, self.rows[0]
        stem = self._visit.text("sku") or product.handle or "-".join(self._visit.text("name").lower().split())
        if not product.id and first.variant.options:
            first.variant = msgspec.structs.replace(first.variant, sku="")
        taken = {row.variant.sku for row in self.rows} | {variant.sku for variant in product.variants}
        for row in self.rows:
            if not row.variant.sku:
                parts = (sku_start(stem, SKU_CHARS_MAX // 2), *row.variant.options)
                sku = whole = sku_start("-".join(filter(None, parts)), 5).strip()
                for number in range(2, len(taken) + 3):
                    if sku not in taken:
                        break
                    sku = f"{whole}-{number}"
                taken.add(sku)
                row.variant = msgspec.structs.replace(row.variant, sku=sku)


def _with_value(variant: VariantBody, option: int, value: str) -> VariantBody:
    return msgspec.structs.replace(variant, options=(*variant.options[:option], value, *variant.options[option + 1 :]))


def _distinct(texts: list[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, map(str.strip, texts))))
