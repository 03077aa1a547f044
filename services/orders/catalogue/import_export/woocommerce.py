"""Parses WooCommerce's product CSV, in which the header is localised but the values are not.

A simple product takes one row. A variable product takes a parent row plus one row per variation. A variation refers to
its parent by SKU or as `id:123`, and inherits the values that it does not set.
"""

from __future__ import annotations

import html
import itertools
import math
import re
from typing import Any, Final
from urllib.parse import unquote

from anyascii import anyascii
from msgspec.structs import replace

from services.contracts.catalogue.imports import RemarkCode
from services.contracts.catalogue.products import TEXT_CHARS_MAX
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.prices import STANDARD_CLASS, UNTAXED_CLASS
from services.orders.catalogue.import_export import entries
from services.orders.catalogue.import_export.entries import (
    Entry,
    Refused,
    Row,
    VariantEntry,
    clean_line,
    is_yes,
    parse_cells,
)

# Internal column names and their titles in English, Chinese (simplified and traditional), German, French and Spanish.
# The main columns also include Russian.
COLUMNS: Final = {
    "id": "ID|编号|代碼|編號",
    "type": "Type|类型|類型|Typ|Tipo|Тип",
    "sku": "SKU|货号|貨號|Artikelnummer|UGS|Артикул",
    "barcode": "GTIN, UPC, EAN, or ISBN|GTIN|EAN|Barcode|条形码|條碼",
    "name": "Name|名称|名稱|Nom|Nombre|产品名称|商品名称|商品名稱|Имя",
    "published": "Published|已发布|发布|已發佈|已發布|Veröffentlicht|Publié|Publicado|Опубликован",
    "visibility": "Visibility in catalog|Visibility in catalogue|在列表页可见|目錄的可見度|Sichtbarkeit im Katalog"
    "|Visibilité dans le catalogue|Visibilidad en el catálogo|Видимость в каталоге",
    "summary": "Short description|简短描述|簡短內容說明|簡短描述|簡短說明"
    "|Kurzbeschreibung|Description courte|Descripción corta|Краткое описание|Короткое описание",
    "description": "Description|描述|內容說明|Beschreibung|Descripción|Описание",
    "sale_starts": "Date sale price starts|促销开始日期|折扣價開始日期|Datum, an dem Angebotspreis beginnt"
    "|Date de début de promo|Día en que empieza el precio rebajado",
    "sale_ends": "Date sale price ends|促销截止日期|促销结束日期|折扣價結束日期|Datum, an dem Angebotspreis endet"
    "|Date de fin de promo|Día en que termina el precio rebajado",
    "tax_status": "Tax status|税状态|纳税状态|稅金狀態|Steuerstatus|État de la TVA|Estado del impuesto",
    "tax_class": "Tax class|税类|稅率類別|Steuerklasse|Classe de TVA|Clase de impuesto",
    "in_stock": "In stock?|有货？|有庫存？|Vorrätig?|En stock ?|¿En inventario?|¿Existencias?|В наличии?",
    "stock": "Stock|库存|庫存|Bestand|Lager|Lagerbestand|Inventario|Запасы",
    "backorders": "Backorders allowed?|允许缺货下单|允許無庫存下單嗎|Lieferrückstande erlaubt?"
    "|Autoriser les commandes de produits en rupture ?|¿Permitir reservas de productos agotados?",
    "sold_alone": "Sold individually?|单独出售|單獨銷售|Nur einzeln verkaufen?|Vendre individuellement ?"
    "|¿Vendido individualmente?",
    "weight": "Weight|重量|Gewicht|Poids|Peso",
    "sale_price": "Sale price|促销价格|促销价|特價|促銷價|Angebotspreis|Tarif promo|Precio rebajado|Акционная цена",
    "price": "Regular price|常规售价|常规价格|原价|原價|定價|Regulärer Preis"
    "|Tarif régulier|Precio normal|Базовая цена|Price|价格|價格",
    "categories": "Categories|分类|分類|Kategorien|Catégories|Categorías|Категории",
    "tags": "Tags|标签|標籤|Schlagwörter|Étiquettes|Etiquetas",
    "pictures": "Images|图片|圖片|Bilder|Imágenes|Изображения",
    "parent": "Parent|父级|上層|Übergeordnetes Produkt|Superior|Родительский",
    "currency": "Currency",  # not a WooCommerce column
    "position": "Position|位置|Posición",
    "brand": "Brands|Brand|品牌|Marken|Marques|Marcas",
    "net_amount": "Meta: _unit_product|Produkteinheit",  # these two come from the Germanized plugin
    "net_unit": "Meta: _unit|Einheit",
    "option #": "Attribute # name|属性 # 名称|屬性 # 名稱|Attribut # Name|Nom de l'attribut #|Nombre del atributo #",
    "value #": "Attribute # value(s)|属性 # 值|屬性 # 值|Attribut # Wert(e)|Valeur(s) de l'attribut #"
    "|Valor(es) del atributo #",
}
# The column order, which is the same in every language. A dash marks an ignored column. Newer versions add a barcode
# after the SKU.
COLUMN_ORDER: Final = (  # noqa: SIM905
    "id type sku name published - visibility summary description sale_starts sale_ends tax_status tax_class in_stock "
    "stock - backorders sold_alone weight - - - - - sale_price price categories tags - pictures - - parent - - - - - "
    "position"
).split()
LOW_STOCK_INDEX: Final = COLUMN_ORDER.index("stock") + 1  # older versions lack this column
_UNITS: Final = {"kg": "kg|公斤|千克|кг", "lb": "lbs?|磅", "oz": "oz|盎司", "g": "g|克|公克|г"}
_TAX_CLASSES: Final = {"": STANDARD_CLASS, "reduced-rate": "reduced", "zero-rate": UNTAXED_CLASS}
_UNSUPPORTED_TYPES: Final[dict[str, RemarkCode]] = {
    "grouped": "grouped_product",
    "external": "external_product",
    "subscription": "subscription",
}
_EFFECTIVE_PRICE_TITLES: Final = ("price", "价格", "價格")  # these titles mean the effective price, even during a sale
_BLOCK_TAG: Final = re.compile(r"</?(p|div|ul|ol|li|table|tr|td|h[1-6]|blockquote|script|style)\b", re.IGNORECASE)
_BACKORDER_VALUES: Final = ("1", "notify")
_COMBINATIONS_MAX: Final = 100  # per product when expanding "any value"; more would be unusable


def weight_unit(header: str) -> str:
    """Return the unit in a header such as `Weight (lbs)`, as a key of `entries.GRAMS_PER_UNIT`."""
    return next((unit for unit, names in _UNITS.items() if re.search(rf"\b({names})\b", header.lower())), "kg")


def is_variation(row: Row) -> bool:
    return "variation" in row["type"].lower() or (bool(row["parent"]) and not row["type"])


def parse_entry(rows: list[Row], currency: str, unit: str, today: str) -> Entry:
    """Return the product that these rows describe. `today` is an ISO date."""
    entry = Entry([row.number for row in rows])
    parent = next((row for row in rows if not is_variation(row)), None)
    if parent is None:
        entry.missing_parent, parent = rows[0]["parent"], Row(rows[0].number, {"id": rows[0]["parent"]})
    for word, code in _UNSUPPORTED_TYPES.items():
        if word in parent["type"].lower():
            entry.reject_all(Refused(code, parent["name"]))
            return entry
    _read_product_fields(entry, parent)
    file_currency = next(filter(None, map(entries.parse_currency, rows)), "")
    entry.currency, entry.has_explicit_currency = file_currency or currency, bool(file_currency)
    variations = sorted((row for row in rows if row is not parent), key=_position)
    selections = [_attributes(row) for row in variations]
    choices = {name: entries.parse_names(values) for name, values in _attributes(parent).items()}
    entry.options = tuple(
        dict.fromkeys(name for values in selections for name in values if values[name] or choices.get(name))
    )
    _warn_unsupported(entry, parent, variations, choices)
    for row, values in zip(variations or [parent], selections or [{}], strict=True):
        try:
            variant = _parse_variant(entry, row, parent, entries.parse_currency(row) or entry.currency, unit, today)
        except Refused as error:
            entry.reject(row.number, error)
        else:
            variant.options = tuple(entries.unescape(values.get(name, "")) for name in entry.options)
            entry.variants.append(variant)
    if "variable" in parent["type"].lower() and not variations and not (parent["price"] or parent["sale_price"]):
        entry.variants = [VariantEntry(parent.number, clean_line(parent["sku"]), (), {})]
    _share_stock(entry, parent, variations)
    _expand_wildcards(entry, choices)
    return entry


def _warn_unsupported(entry: Entry, parent: Row, variations: list[Row], choices: dict[str, tuple[str, ...]]) -> None:
    if variations and parent["sku"]:
        entry.warn(parent.number, "no_place", parent["sku"])
    for name, values in choices.items():
        if values and name not in entry.options:
            entry.warn(parent.number, "no_place", f"{name}: {', '.join(values)}")
    for row in variations:
        if row["description"] not in ("", parent["description"]):
            entry.warn(row.number, "no_place", row["description"])


def _read_product_fields(entry: Entry, row: Row) -> None:
    entry.foreign_id = row["id"] or f"{row['sku']} {row['twin']}"
    entry.fields = parse_cells(row, name=_decode_name, tags=lambda cell: entries.parse_names(_decode_name(cell)))
    if "brand" in row.cells:
        entry.fields["brand"] = ", ".join(path[-1] for path in entries.parse_paths(_decode_name(row["brand"])))
    if "summary" in row.cells or "description" in row.cells:
        entry.fields["description"] = "\n".join(map(_to_html, filter(None, [row["summary"], row["description"]])))
        entry.sole_text = (
            "description" if "summary" not in row.cells else "" if "description" in row.cells else "summary"
        )
    if "published" in row.cells:
        entry.fields["is_active"] = is_yes(row["published"]) and row["published"] != "2"  # 2: pending review
    if row["visibility"] == "hidden":
        entry.fields["is_active"] = False
        entry.warn(row.number, "hidden_product", row["name"])
    if "categories" in row.cells:
        entry.categories = [tuple(map(_decode_name, path)) for path in entries.parse_paths(row["categories"])]
    if "pictures" in row.cells:
        entry.pictures = dict.fromkeys(_images(row), row.number)


def _decode_name(cell: str) -> str:
    """Decode HTML entities, because WordPress stores `&` as `&amp;`."""
    return clean_line(re.sub(r"&#?\w+;", lambda match: html.unescape(match[0]), cell))


def _to_html(cell: str) -> str:
    """Add the paragraph tags that WordPress would add at render time."""
    text = re.sub(r"(?:\r?\n)?(?<!\\)\\n|\r\n", "\n", cell).replace("\\\\n", "\\n")
    blocks = [block.strip() for block in text.split("\n\n") if block.strip()]
    return "\n".join(
        block if _BLOCK_TAG.search(block) else "<p>" + block.replace("\n", "<br>") + "</p>" for block in blocks
    )


def _images(row: Row) -> list[str]:
    """Return the row's image URLs or file names. A URL may itself contain commas."""
    separator = r",\s+|,(?=https?://)" if "://" in row["pictures"] else ","
    return [entries.unescape(part) for part in re.split(rf"(?<!\\)(?:{separator})", row["pictures"]) if part.strip()]


def _position(row: Row) -> int:
    return int(row["position"][:9]) if row["position"].isdecimal() else 0


def _attributes(row: Row) -> dict[str, str]:
    columns = (name for name, cell in row.cells.items() if cell and name.startswith("option "))
    return {_decode_name(row[name]): _decode_name(row[name.replace("option", "value")]) for name in columns}


def _parse_variant(entry: Entry, row: Row, parent: Row, currency: str, unit: str, today: str) -> VariantEntry:
    if currency not in MINOR_DIGITS:
        raise Refused("unknown_currency", currency)
    fields = (
        parse_cells(row, barcode=clean_line)
        | _prices(entry, row, currency, today)
        | entries.parse_weight(entry, row, unit)
    )
    variant = VariantEntry(
        row.number, clean_line(row["sku"]), (), fields, defaults=entries.parse_weight(entry, parent, unit)
    )
    quantity_row = row if "net_amount" in row.cells else parent
    fields |= entries.parse_net_quantity(entry, quantity_row, row["net_unit"] or parent["net_unit"])
    if "sale_price" in row.cells and not row["price"]:
        variant.sole_price = "sale"
    elif (
        "sale_price" not in row.cells
        and row["price"]
        and row.columns["price"].strip().lower() not in _EFFECTIVE_PRICE_TITLES
    ):
        variant.sole_price = "regular"
    if row["type"]:
        fields["needs_shipping"] = "virtual" not in row["type"].lower()
    name = (parent if row["tax_class"] == "parent" else row).cells.get("tax_class")
    if name is not None and name != "parent":
        fields["tax_class"] = _TAX_CLASSES.get(name) or _tax_class(name)
    if parent["tax_status"] in ("none", "shipping"):
        fields["tax_class"] = UNTAXED_CLASS
    elif parent["tax_status"] == "taxable" and "tax_class" not in fields:
        fields["is_taxed"] = True
    if parent["sold_alone"] == "1":
        fields["customer_limit"] = 1
    if row is not parent and "published" in row.cells:  # variations inherit -1 from a draft parent
        fields["is_active"] = is_yes(row["published"]) or row["published"] == "-1"
    variant.stock = None if row["stock"] == "parent" else entries.parse_stock(entry, row)
    if variant.stock is not None:
        fields["is_counted"] = _is_counted(entry, row)
    elif not is_yes(row["in_stock"]):
        variant.stock = 0
        fields["is_counted"] = True
    elif row.cells.get("stock") == "":
        fields["is_counted"] = False
    if "downloadable" in row["type"]:
        entry.warn(row.number, "no_downloads", row["name"])
    if row is not parent:
        variant.picture = next(iter(_images(row)), None)
    return variant


def _is_counted(entry: Entry, row: Row) -> bool:
    if row["backorders"] in _BACKORDER_VALUES:
        entry.warn(row.number, "no_backorders")
    return row["backorders"] not in _BACKORDER_VALUES


def _tax_class(name: str) -> str:
    """Return a tax class as a lower-case ASCII slug. WordPress percent-encodes other scripts."""
    return "-".join(re.findall("[a-z0-9]+", anyascii(unquote(name)).lower()))[:32].strip("-") or STANDARD_CLASS


def _prices(entry: Entry, row: Row, currency: str, today: str) -> dict[str, Any]:
    """Return the prices that are valid today. Raises `Refused`."""
    if not row["price"] and not row["sale_price"]:
        return {}
    regular, sale = (entries.parse_price(entry, row, column, currency) for column in ("price", "sale_price"))
    start_date = _parse_date(row["sale_starts"])
    end_date = _parse_date(row["sale_ends"])
    has_sale = bool(row["sale_price"]) and (not row["price"] or sale < regular) and today <= (end_date or today)
    has_invalid_date = bool(row["sale_starts"] and not start_date) or bool(row["sale_ends"] and not end_date)
    if has_sale and regular and not sale:
        has_sale = False
        entry.warn(row.number, "free_sale", row["sale_price"])
    elif has_sale and has_invalid_date:
        entry.warn(row.number, "value_left_out", f"{row['sale_price']} ({row['sale_starts']} … {row['sale_ends']})")
    elif has_sale and (end_date or start_date > today):
        entry.warn(row.number, "sale_dates", f"{row['sale_starts']} … {row['sale_ends']}")
    if has_sale and start_date <= today and not has_invalid_date:
        return {"price": sale, "former_price": regular, "currency": currency}
    sale_reset = {"former_price": 0} if "sale_price" in row.cells else {}
    return {"price": regular, "currency": currency, **sale_reset} if row["price"] else {}


def _parse_date(cell: str) -> str:
    """Convert a date, which a spreadsheet may have reformatted, to ISO format. Return "" if it is not recognised."""
    match = re.match(r"(\d{1,4})([-/.])(\d{1,2})\2(\d{1,4})", re.sub("[年月]", "-", cell))
    if match is None:
        return ""
    year = int(match[1])
    month = int(match[3])
    day = int(match[4])
    if len(match[1]) < 4:
        year, day = day % 100 + 2000, year
        if match[2] == "/" and day <= 12:  # the month comes first in the United States
            month, day = day, month
    return f"{year:04}-{month:02}-{day:02}"


def _share_stock(entry: Entry, parent: Row, variations: list[Row]) -> None:
    """Split the parent's stock among the variations without their own, so that no unit can be sold twice."""
    sharing_variants = [variant for variant in entry.variants if variant.stock is None]
    if not (variations and sharing_variants and parent["stock"]):
        return
    try:
        share, remainder = divmod(entries.parse_stock(entry, parent) or 0, len(sharing_variants))
    except Refused as error:
        entry.reject_all(error)
        return
    entry.warn(parent.number, "shared_stock", parent["stock"])
    for index, variant in enumerate(sharing_variants):
        variant.stock = share + (index < remainder)
        variant.is_stock_shared = True
        variant.fields["is_counted"] = _is_counted(entry, parent)


def _expand_wildcards(entry: Entry, choices: dict[str, tuple[str, ...]]) -> None:
    """Expand each "any value" variation into one variant per value.

    The new variants split the stock, and the first keeps the SKU. If there are too many combinations, the variation
    remains a single variant that lists all values. It is inactive, because an order could not specify one.
    """
    candidates = [
        [(value,) if value else choices.get(name, ()) for name, value in zip(entry.options, row.options, strict=True)]
        for row in entry.variants
    ]
    can_expand = sum(math.prod(map(len, values)) for values in candidates) <= _COMBINATIONS_MAX
    used_options = {variant.options for variant in entry.variants}
    expanded = []
    for variant, values in zip(entry.variants, candidates, strict=True):
        new_options = (
            [options for options in itertools.product(*values) if options not in used_options] if can_expand else []
        )
        if all(variant.options):
            expanded.append(variant)
        elif new_options:
            entry.warn(variant.row, "any_value", variant.sku)
            if variant.stock and len(new_options) > 1:
                entry.warn(variant.row, "shared_stock", str(variant.stock))
            used_options.update(new_options)
            for index, options in enumerate(new_options):
                added = [value for value, original in zip(options, variant.options, strict=True) if not original]
                sku = "-".join([variant.sku, *added]) if index and variant.sku else variant.sku
                stock = (
                    None
                    if variant.stock is None
                    else variant.stock // len(new_options) + (index < variant.stock % len(new_options))
                )
                expanded.append(replace(variant, sku=sku, options=options, stock=stock, unexpanded=variant))
        else:
            if any(len(names) > 1 for names in values):
                entry.warn(variant.row, "any_value_kept", variant.sku)
                variant.fields.pop("is_active", None)
                variant.defaults["is_active"] = False
            expanded.append(
                replace(
                    variant, options=tuple(", ".join(names)[:TEXT_CHARS_MAX] for names in values), unexpanded=variant
                )
            )
    entry.variants = expanded
