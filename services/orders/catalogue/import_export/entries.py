"""A product as a file describes it, whatever the format, and the reading of single cells."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from decimal import ROUND_HALF_UP, Decimal
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct, field

from services.contracts.catalogue.imports import Remark, RemarkCode
from services.contracts.catalogue.unit_prices import net_quantity_of
from services.contracts.currencies import MINOR_DIGITS

GRAMS: Final = {"g": Decimal(1), "kg": Decimal(1000), "lb": Decimal("453.59237"), "oz": Decimal("28.349523125")}
# Spreadsheets translate TRUE and FALSE, and some programs write each number with decimals.
_NO: Final = re.compile(r"(0|-1)([.,]0+)?|false|no?|falsch|faux|falso|onwaar|ложь|否|draft|private", re.IGNORECASE)
_YES: Final = re.compile(r"1([.,]0+)?|2|true|y(es)?|wahr|vrai|verdade(ro|iro)|vero|waar|истина|是", re.IGNORECASE)
# A sign of a currency may stand before or after the number. Marks between thousands need groups of three digits.
_NUMBER: Final = re.compile(
    r"[^\d.,-]{0,4}(-?)(\d{0,15}|[1-9]\d{0,2}([.,' ])\d{3}(?:\3\d{3}){0,3})(?:(?!\3)[.,](\d{0,20}))?[^\d.,-]{0,4}"
)
_SCALES: Final = re.compile(r"\d\s*(?:[万萬千百亿億%¢]|[kK]\Z)")  # these signs change the value of a number
_ABBREVIATED: Final = re.compile(r"(?<=[^\W\d]|/)\.")  # the full stop in `Rs.500`
_DECIMAL_MARK: Final = re.compile(r"\d([.,])(?:\d{1,2}|\d{4,})\D*\Z")
_THOUSANDS: Final = re.compile(r"(?<!\d)(?<![.,])([1-9]\d{0,2})[.,](\d{3})(?![\d.,])")


class Row(Struct):
    """A row of a file. `number` is that in a spreadsheet, where the header is 1. `cells` has what the row says, by our
    names of the columns: a blank cell is missing, and one that clears its field is empty. `decimal_mark` is that of the
    file's prices, or empty if they do not tell it. `columns` has the title of each column that we read."""

    number: int
    cells: dict[str, str]
    decimal_mark: str = ""
    columns: dict[str, str] = {}

    def __getitem__(self, name: str) -> str:
        return self.cells.get(name, "")


class Refused(Exception):
    """A row cannot be imported. `value` is the part of it that is wrong."""

    def __init__(self, code: RemarkCode, value: str = "") -> None:
        super().__init__(code)
        self.code: RemarkCode = code
        self.value = value


class VariantEntry(Struct):
    """A variant. `sku` and each of `options` are empty if the row has none. `picture` is an address or a file name.

    - `fields`: those of the catalogue's variant that the row says. "Taxable" without a tax class is `is_taxed`.
    - `defaults`: fields that the row only suggests. They apply to a new variant.
    - `stock_revision`: from our own exports, the revision at which the stock on hand had last changed.
    - `on_shelf`, `expected_on_shelf`: a stock count, which includes unshipped orders, and replaces `stock`.
    - `lone_price`: WooCommerce has a regular price and a sale price, and the row says only this one.
    - `unfilled`: the variant as its row has it, if empty options were taken for "any value".
    """

    row: int
    sku: str
    options: tuple[str, ...]
    fields: dict[str, Any]
    picture: str | None = None
    stock: int | None = None
    stock_revision: int = 0
    on_shelf: int | None = None
    expected_on_shelf: int | None = None
    defaults: dict[str, Any] = {}
    lone_price: Literal["", "regular", "sale"] = ""
    unfilled: VariantEntry | None = None
    is_repeated: bool = False  # an earlier row has the same SKU
    is_stock_shared: bool = False  # `stock` is a part of the product's
    lacks_handle: bool = False  # only its title, or its place in the file, tells the product

    @property
    def says_nothing(self) -> bool:
        """Whether the row is only about its product."""
        return not (self.fields or any(self.options)) and (self.stock, self.on_shelf, self.picture) == (None,) * 3


class Entry(Struct):
    """A product. A field that is None, or missing in `fields`, is not said by the file, and keeps its value.

    - `handle`: empty if the file has none. Then `foreign_id` may have the id in the former shop.
    - `currency`: that of the file if `says_currency`, or else that of the import.
    - `options`: their names, which may be empty. `places` has the position of each, if the format numbers them.
    - `categories`: paths of names. `pictures`: the row of each address or file name.
    - `lone_text`: WooCommerce has a summary and a description, and the file says only this one.
    - `missing_parent`: the name of the product, if the file has only one of its variations.
    """

    rows: list[int]
    handle: str = ""
    foreign_id: str = ""
    currency: str = ""
    fields: dict[str, Any] = field(default_factory=dict)
    says_currency: bool = False
    options: tuple[str, ...] = ()
    places: tuple[int, ...] = ()
    lone_text: Literal["", "summary", "description"] = ""
    missing_parent: str | None = None
    categories: list[tuple[str, ...]] | None = None
    pictures: dict[str, int] = field(default_factory=dict)
    alt_texts: dict[str, str] = field(default_factory=dict)
    variants: list[VariantEntry] = field(default_factory=list)
    remarks: list[Remark] = field(default_factory=list)

    @property
    def sku_prefix(self) -> str:
        """The beginning of the SKUs that are made for this product. It is empty if the file has no id for it."""
        return f"{self.foreign_id}-" if re.fullmatch(r"[0-9]{1,18}", self.foreign_id) else ""

    def warn(self, row: int, code: RemarkCode, value: str = "") -> None:
        self.remarks.append(Remark.of(row, code, value, is_refusal=False))

    def refuse(self, row: int, refused: Refused) -> None:
        self.remarks.append(Remark.of(row, refused.code, refused.value, is_refusal=True))

    def refuse_all(self, refused: Refused) -> None:
        """Refuse the whole product. Rows that were refused before keep their own reason."""
        self.variants = []
        self.remarks = [remark for remark in self.remarks if remark.is_refusal]
        for row in sorted(set(self.rows) - {remark.row for remark in self.remarks}):
            self.refuse(row, refused)


def given(row: Row, **readers: Callable[[str], Any]) -> dict[str, Any]:
    """Return the values of those of these cells that the row has."""
    return {name: read(row[name]) for name, read in readers.items() if name in row.cells}


def is_valid(value: str, kind: object) -> bool:
    """Return whether a text keeps the rules of a type of the catalogue."""
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return False
    return True


def is_yes(cell: str) -> bool:
    """Return whether a cell says yes. An empty one does, because that is the default of all such columns."""
    return not _NO.fullmatch(cell)


def is_yes_or_no(cell: str) -> bool:
    """Return whether a cell is a known word for yes or no. `#N/A` is neither, so it must not put a draft on sale."""
    return bool(_YES.fullmatch(cell) or _NO.fullmatch(cell))


def line(cell: str) -> str:
    """Return a cell as one line of text."""
    return re.sub(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufffe\uffff]+", " ", cell).strip()


def lines(cell: str) -> str:
    """Return a cell as plain text with line feeds."""
    return "\n".join(map(line, cell.splitlines()))


def parts(cell: str, separator: str = ",") -> list[str]:
    """Return the parts of a list. A backslash keeps a separator in its part: `a\\, b`. The backslashes stay."""
    found = re.findall(rf"(?:\\.|[^{separator}])+", cell, re.DOTALL)
    return [part.strip() for part in found if part.strip()]


def unescaped(part: str) -> str:
    return line(re.sub(r"\\([\\,>])", r"\1", part))


def escaped(text: str) -> str:
    return re.sub(r"[\\,>]", r"\\\g<0>", text)


def names(cell: str) -> tuple[str, ...]:
    """Return the different names in a list with commas."""
    return tuple(dict.fromkeys(map(unescaped, parts(cell))))


def paths(cell: str) -> list[tuple[str, ...]]:
    """Return the categories in a cell such as `Clothing > Shirts, Sale`."""
    return [path for one in parts(cell) if (path := tuple(map(unescaped, parts(one, ">"))))]


def number(cell: str) -> Decimal:
    """Return the number in a cell: `1234.5`, `1.234,50`, `€ 3,-`. A single mark is for decimals. Raises `Refused`."""
    text = _ABBREVIATED.sub("", unicodedata.normalize("NFKC", cell).replace(",-", ""))
    found = _NUMBER.fullmatch(text)
    if found is None or not (found[2] or found[4]) or _SCALES.search(text):
        raise Refused("invalid_number", cell)
    return Decimal(f"{found[1]}0{''.join(filter(str.isdecimal, found[2]))}.{found[4] or 0}")


def whole(value: Decimal) -> int:
    return int(value.to_integral_value(ROUND_HALF_UP))


def decimal_marks(cell: str) -> list[str]:
    """Return the mark before the decimals of a price, if it cannot be one between thousands."""
    return _DECIMAL_MARK.findall(cell[:100])


def currency_in(row: Row) -> str:
    """Return the code of the currency that a row names, or an empty text."""
    return row["currency"].upper().replace("RMB", "CNY") if len(row["currency"]) == 3 else ""


def amount(entry: Entry, row: Row, column: str, currency: str) -> int:
    """Return a price in minor units, or 0 if the cell is empty. The other prices of the file tell what `1,299` means.
    If they do not, it is a thousand and more. A currency with three decimals has decimals there. Raises `Refused`."""
    cell, digits = row[column], MINOR_DIGITS[currency]
    plain = _THOUSANDS.sub(r"\1\2", cell)
    if digits >= 3 or (row.decimal_mark and row.decimal_mark in cell):
        plain = cell
    elif digits and plain != cell and not row.decimal_mark:
        entry.warn(row.number, "price_unclear", cell)
        plain = plain if "," in cell else cell
    exact = number(plain or "0").scaleb(digits)
    if exact < 0:
        raise Refused("invalid_number", cell)
    if exact != whole(exact):
        entry.warn(row.number, "price_rounded", cell)
    return whole(exact)


def stock_of(entry: Entry, row: Row, column: str = "stock") -> int | None:
    """Return the stock of a row, or None if it has none. Raises `Refused`."""
    if not row[column]:
        return None
    count = number(_THOUSANDS.sub(r"\1\2", row[column]) if "," in row[column] else row[column])
    if count < 0:
        entry.warn(row.number, "negative_stock", row[column])
    return max(int(count), 0)


def net_quantity(entry: Entry, row: Row, unit: str) -> dict[str, str]:
    """Return the field `net_quantity`, if the row has one that can be read. `1,000` cannot: it may be 1 or 1000."""
    cell = row["net_amount"]
    if not cell:
        return {"net_quantity": ""} if "net_amount" in row.cells else {}
    with suppress(Refused):
        if "," not in cell or not _THOUSANDS.search(cell):
            return {"net_quantity": net_quantity_of(value, unit) if (value := number(cell)) else ""}
    entry.warn(row.number, "value_left_out", f"{cell} {unit}")
    return {}


def weight(entry: Entry, row: Row, unit: str) -> dict[str, int]:
    """Return the field `weight_g`, if the row has a weight that can be read."""
    try:
        grams = max(whole(number(row["weight"] or "0") * GRAMS[unit]), 0)
    except Refused:
        entry.warn(row.number, "value_left_out", row["weight"])
        return {}
    return {"weight_g": grams} if "weight" in row.cells else {}
