"""Detects the format of a product CSV file and groups its rows by product.

A product's rows may be far apart, so the whole file is loaded into a temporary SQLite database before anything is
imported. This takes a few MB of memory regardless of file size.
"""

from __future__ import annotations

import hashlib
import io
import re
import sqlite3
import unicodedata
from collections.abc import Iterator, Mapping
from itertools import chain, groupby, islice, pairwise
from typing import BinaryIO, Final

import msgspec

from services.contracts.catalogue.products import SKU_CHARS_MAX, sku_start
from services.orders.catalogue.import_export import sheet, shopify, woocommerce
from services.orders.catalogue.import_export.entries import (
    Entry,
    Refused,
    Row,
    VariantEntry,
    decimal_marks,
    is_valid,
    is_yes_or_no,
    line,
)
from services.orders.catalogue.inputs import Handle, handle_from
from services.shared.problems import Problem

_FILE_ROWS_MAX: Final = 1_000_000  # about the row limit of a spreadsheet
# Cells other than lists and descriptions are truncated here. A truncated value is still too long to pass validation.
_CELL_CHARS_MAX: Final = 4096
_LONG: Final = frozenset({"description", "summary", "pictures", "tags", "categories"})
_HEADER_BYTES_MAX: Final = 2**20  # 200 bytes per column at the maximum column count
_ROWS_MAX: Final = 2500  # per product; Shopify allows 2,048 variants and 250 images
_CODES: Final = ("sku", "barcode", "parent")  # may be prefixed with an apostrophe to preserve leading zeros
_PRICES: Final = ("price", "sale_price", "former_price")
_CLEARABLE: Final = _LONG - {"pictures"} | {
    "brand", "type", "taxonomy", "barcode", "former_price", "sale_price", "weight", "customer_limit", "tax_class",
    "tracker", "stock", "alt", "variant_picture", "net_amount", "safety_information",
}  # fmt: skip
_YES_OR_NO: Final = frozenset({"published", "is_active", "taxable", "needs_shipping", "gift_card"})
_NOTHING: Final = frozenset({"", "0", "false", "FALSE"})
_UNIT: Final = re.compile(r"[(（]")
_NO_ROW: Final[list[str]] = []
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode
# `rows.product` is the number of the product's main row. A malformed row is stored with the single cell `broken`.
# `seen` records the rows in which each handle, SKU or parent reference occurs.
_TABLES: Final = """
    CREATE TABLE rows (number INTEGER PRIMARY KEY, product INTEGER, parent TEXT, cells BLOB);
    CREATE TABLE seen (kind TEXT, text TEXT, number INTEGER, PRIMARY KEY (kind, text, number)) WITHOUT ROWID;
    CREATE TABLE counts (text TEXT PRIMARY KEY, count INTEGER) WITHOUT ROWID;
"""
# If several parents have the same SKU, a variation belongs to the nearest one above it.
_FIND_PARENTS: Final = """
    UPDATE rows SET product = coalesce(
        (SELECT max(number) FROM seen WHERE kind = 'parent' AND text = rows.parent AND number < rows.number),
        (SELECT min(number) FROM seen WHERE kind = 'parent' AND text = rows.parent),
        number
    ) WHERE parent IS NOT NULL;
    CREATE INDEX by_product ON rows (product, number);
"""


def _plain(name: str) -> str:
    return re.sub(r"[^\w#]|_", "", unicodedata.normalize("NFKC", name).casefold())


class Header:
    """A parsed header row. `columns` maps positions to internal column names. Raises `Problem` `invalid_file`."""

    def __init__(self, cells: list[str] | None) -> None:
        self.cells = cells = cells or []
        ours, theirs = _known(cells, shopify.COLUMNS), _known(cells, woocommerce.COLUMNS)
        is_named = "name" in theirs.values()
        self.is_shopify = "handle" in ours.values() or (
            not is_named and ("name" in ours.values() or ("sku" in ours.values() and len(ours) > len(theirs)))
        )
        self.columns = ours if self.is_shopify else _by_position(cells, theirs)
        found = set(self.columns.values())
        is_update = "handle" in found or ("sku" in found and len(found) > 1)
        if not is_update and not ("name" in found and found & {"price", "sale_price", "stock"}):
            detail = "The first row must contain column names, as in a Shopify or WooCommerce product export"
            raise Problem("invalid_file", f"{detail}. Export all columns and save the file as CSV")
        self.titles = {name: cells[at] for at, name in self.columns.items()}
        self.weight_unit = woocommerce.weight_unit(self.titles.get("weight", ""))


def _known(cells: list[str], columns: Mapping[str, str]) -> dict[int, str]:
    """Map header positions to internal column names. If several cells match a column, the first listed alias wins."""
    names = {_plain(one): (name, rank) for name, some in columns.items() for rank, one in enumerate(some.split("|"))}
    found: dict[str, tuple[int, int]] = {}
    for at, cell in enumerate(cells):
        text = "GTIN" if cell.startswith("GTIN") else cell[:200]
        text = _plain(text) if _plain(re.sub(r"\d{1,2}", "#", text)) in names else _plain(re.split(r"[(（]", text)[0])
        name, rank = names.get(re.sub(r"\d{1,2}", "#", text), ("", 0))
        if name and ".metafields." not in cell and ("#" not in name or re.search(r"\d", text)):
            name = name.replace("#", str(int(re.sub(r"\D", "", text) or 0)))
            found[name] = min(found.get(name, (rank, at)), (rank, at))
    return {at: name for name, (_, at) in found.items()}


def _by_position(cells: list[str], known: dict[int, str]) -> dict[int, str]:
    """Identify the remaining columns by position, for a full WooCommerce export with unrecognised titles."""
    order = list(woocommerce.ORDER)
    if known.get(3) == "barcode":
        order.insert(3, "barcode")
    # The titles of the weight and the three dimensions include a unit. Older versions put them one column earlier.
    if [bool(_UNIT.search(cell)) for cell in cells[order.index("weight") - 1 :][:5:4]] == [True, False]:
        del order[woocommerce.LOW_STOCK_AT + ("barcode" in order)]
    if len(cells) < len(order) or not _UNIT.search(cells[order.index("weight")]):
        return known
    if any(order[at] != name for at, name in known.items() if at < len(order)):
        return known
    columns = {at: name for at, name in enumerate(order) if name != "-" and name not in known.values()} | known
    # Each attribute has four numbered columns: its name, its values, and two that are ignored.
    numbered = ((re.findall(r"\d{1,2}", cell), at) for at, cell in enumerate(cells) if at >= len(order))
    for digits, run in groupby((one for one in numbered if ":" not in cells[one[1]]), key=lambda one: one[0]):
        places = [at for _, at in run]
        if len(digits) == 1 and len(places) >= 4 and f"option {digits[0]}" not in columns.values():
            columns |= {places[0]: f"option {digits[0]}", places[1]: f"value {digits[0]}"}
    return columns


def check_header(file: BinaryIO) -> None:
    """Raise `Problem` `invalid_file` unless the file starts with a recognised header."""
    with sheet.unpacked(file) as content:
        start = io.BytesIO(content.read(_HEADER_BYTES_MAX))
    rows = sheet.read_rows(start, sheet.encoding_of(start))
    try:
        Header(next(rows, None))
    finally:
        rows.close()


class ProductFile:
    """A parsed product file, which must be closed after use.

    The constructor reads the whole file and can take seconds, so call it in a thread. `currency` is the default
    currency, and `today` is an ISO date. Raises `Problem` `invalid_file`.
    """

    def __init__(self, file: BinaryIO, currency: str, today: str, encoding: str = "") -> None:
        self.encoding = encoding or sheet.encoding_of(file)
        self.rows = 0
        self._currency, self._today = currency, today
        self._unread: set[int] = set()
        self._decimal_marks: set[str] = set()
        self._database = sqlite3.connect("", check_same_thread=False)
        rows = sheet.read_rows(file, self.encoding)
        try:
            self.header = Header(next(rows, None))
            self._database.executescript(_TABLES)
            self._load(rows)
            self._database.executescript(_FIND_PARENTS)
        except BaseException:
            self.close()
            raise
        finally:
            rows.close()

    def close(self) -> None:
        self._database.close()

    @property
    def unread_columns(self) -> list[str]:
        """The titles of unrecognised columns that contain data."""
        return [self.header.cells[at][:_CELL_CHARS_MAX] for at in sorted(self._unread)]

    def has_handle(self, handle: str) -> bool:
        return bool(self._first("handle", handle.casefold()))

    def entries(self, after: int = 0) -> Iterator[tuple[int, Entry]]:
        """Yield `(position, entry)` for each product that follows position `after`."""
        found = self._database.execute(
            "SELECT product, number, cells FROM rows WHERE product > ? ORDER BY product, number", (after,)
        )
        mark = min(self._decimal_marks) if len(self._decimal_marks) == 1 else ""
        for place, group in groupby(found, key=lambda one: one[0]):
            rows = [
                Row(number, _decode(cells), mark, self.header.titles) for _, number, cells in islice(group, _ROWS_MAX)
            ]
            entry = self._entry(rows)
            for _, number, _ in group:  # rows beyond the limit
                entry.rows.append(number)
                entry.refuse(number, Refused("too_large"))
            yield place, entry

    def _load(self, rows: Iterator[list[str] | None]) -> None:
        width, product, is_regular = len(self.header.cells), 0, False
        for number, (cells, following) in enumerate(pairwise(chain(rows, [_NO_ROW])), 2):
            if number > _FILE_ROWS_MAX:
                raise Problem(
                    "invalid_file", f"The file has more than {_FILE_ROWS_MAX} rows. Split it into smaller files"
                )
            if cells is not None and not any(map(str.strip, cells)):
                continue
            self.rows += 1
            # Some programs omit trailing empty cells. If only the last row is short, the file was truncated.
            is_cut = is_regular and following is _NO_ROW and len(cells or ()) <= max(self.header.columns)
            if cells is None or any(cells[width:]) or is_cut:
                self._insert(Row(number, {"broken": ""}), number)
                continue
            is_regular = len(cells) >= width and (is_regular or self.rows == 1)
            row = self._row(number, cells[:width])
            self._decimal_marks.update(mark for name in _PRICES for mark in decimal_marks(row[name]))
            if self.header.is_shopify:
                if handle := shopify.handle_of(row):
                    product = self._first("handle", handle.casefold(), number)
                elif not shopify.continues(row):
                    product = 0
                self._insert(row, product or number)
                if product == number and not is_valid(handle, Handle):
                    self._first("made", handle_from(handle), number)
            elif woocommerce.is_variation(row):
                self._insert(row, number, row["parent"])
            else:
                if not row["id"]:  # rows with the same name and SKU can then be distinguished only by their order
                    row.cells["twin"] = str(self._count(f"{row['name']}\n{row['sku']}"))
                self._insert(row, number)
                for name in {row["sku"], row["id"], row["id"] and f"id:{row['id']}"} - {""}:
                    self._first("parent", name, number)
            if row["sku"] and (self.header.is_shopify or "variable" not in row["type"].lower()):
                self._first("sku", line(row["sku"]), number)

    def _row(self, number: int, cells: list[str]) -> Row:
        columns, row = self.header.columns, Row(number, {}, columns=self.header.titles)
        self._unread.update(at for at, cell in enumerate(cells) if cell not in _NOTHING and at not in columns)
        for at, name in columns.items():
            whole = cells[at] if at < len(cells) else ""
            cell = whole.strip() if name in _LONG else whole.strip()[:_CELL_CHARS_MAX]
            if not cell:
                continue
            if cell.lower() == sheet.CLEAR and name in _CLEARABLE:
                row.cells[name] = ""
            elif cell.lower() == sheet.CLEAR or (name in _YES_OR_NO and not is_yes_or_no(sheet.restored(cell))):
                row.cells["left_out"] = f"{row.columns[name]}: {cell}"
            elif name in _CODES:
                row.cells[name] = cell[1:] if cell[:1] == "'" else re.sub(r'\A="([^"]*)"\Z', r"\1", cell)
            else:
                row.cells[name] = sheet.restored(whole if name == "description" else cell)
        return row

    def _insert(self, row: Row, product: int, parent: str | None = None) -> None:
        cells = msgspec.msgpack.encode(row.cells)
        self._database.execute("INSERT INTO rows VALUES (?, ?, ?, ?)", (row.number, product, parent, cells))

    def _first(self, kind: str, text: str, number: int = 0) -> int:
        """Return the first row that contains `text`, or 0. If `number` is given, record that occurrence first."""
        if number:
            self._database.execute("INSERT INTO seen VALUES (?, ?, ?)", (kind, text, number))
        found = self._database.execute("SELECT min(number) FROM seen WHERE kind = ? AND text = ?", (kind, text))
        return int(found.fetchone()[0] or 0)

    def _count(self, text: str) -> int:
        """Count an occurrence of `text`, and return the number of earlier ones."""
        counting = "INSERT INTO counts VALUES (?, 0) ON CONFLICT DO UPDATE SET count = count + 1 RETURNING count"
        return int(self._database.execute(counting, (text,)).fetchone()[0])

    def _entry(self, rows: list[Row]) -> Entry:
        if "broken" in rows[0].cells:
            entry = Entry([rows[0].number])
            entry.refuse_all(Refused("broken_row"))
            return entry
        if self.header.is_shopify:
            entry = shopify.entry_of(rows, self._currency)
            if not is_valid(entry.handle, Handle):  # "C Book" and "C++ Book" must get distinct handles
                made = handle_from(entry.handle)
                is_taken = self.has_handle(made) or self._first("made", made) != rows[0].number
                entry.handle = f"{made}-{_ending(entry.handle)}" if is_taken else made
        else:
            entry = woocommerce.entry_of(rows, self._currency, self.header.weight_unit, self._today)
        for row in rows if entry.variants else ():
            if row["left_out"]:
                entry.warn(row.number, "value_left_out", row["left_out"])
            for cell in islice((cell for cell in row.cells.values() if "\ufffd" in cell), 1):
                entry.warn(row.number, "damaged_text", cell)
        for variant in entry.variants:
            variant.is_repeated = self._first("sku", variant.sku) not in (0, variant.row)
        return entry


def made_up_sku(entry: Entry, variant: VariantEntry) -> str:
    """Generate a deterministic SKU from the product and options. Without a SKU to extend, use `entry.sku_prefix`."""
    name = entry.handle or entry.fields.get("name", "")
    words = variant.sku or entry.sku_prefix + "-".join(re.findall(r"\w+", " ".join([name, *variant.options]).lower()))
    ending = _ending([name, entry.foreign_id, variant.options])
    return f"{sku_start(words, SKU_CHARS_MAX // 2)}-{ending}".lstrip("-")


def _ending(known_as: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(known_as), digest_size=3).hexdigest()
