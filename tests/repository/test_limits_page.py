"""The shop's limits in docs/limits.md are those of the code."""

from __future__ import annotations

import re
from typing import get_args

from bench.rig.environment import ROOT
from services.contracts import orders
from services.contracts.catalogue import imports, products
from services.orders.api import prices_and_coupons
from services.orders.catalogue import resizing, writes
from services.orders.rules import fulfilment_rules, payment_rules, refund_rules
from services.orders.staff import notes
from services.pages.staff import tracking_file
from services.shared.http.bodies import LongText
from services.shared.spreadsheets import converter, reading

UNITS = {"": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "megapixels": 10**6}
# The limits of each row, in the order in which it gives them.
LIMITS = {
    "an order or a cart": [orders.LINES_MAX, products.QUANTITY_MAX],
    "a guest's order or cart": [orders.SHORT_ORDER_LINES_MAX],
    "an order's parcels and returns": [
        fulfilment_rules.SHIPMENTS_MAX,
        fulfilment_rules.RETURNS_MAX,
        fulfilment_rules.OPEN_RETURNS_MAX,
    ],
    "an order's money": [
        payment_rules.PAYMENTS_MAX,
        refund_rules.GRANTS_MAX,
        refund_rules._GRANTED_BYTES_MAX,
        refund_rules.REFUNDS_MAX,
    ],
    "an order's notes": [notes.NOTES_MAX, get_args(LongText)[1].max_length, orders.NOTE_CHARS_MAX],
    "a product": [
        products.VARIANTS_MAX,
        products.OPTIONS_MAX,
        products.IMAGES_MAX,
        products.PRODUCT_CATEGORIES_MAX,
        writes.PRODUCT_BYTES_MAX,
    ],
    "categories": [products.CATEGORIES_MAX, products.DEPTH_MAX],
    "tax and shipping": [prices_and_coupons.ROWS_MAX, prices_and_coupons.ROWS_MAX],
    "an image": [products.IMAGE_BYTES_MAX, resizing.PIXELS_MAX],
    "an upload of products": [imports.FILE_BYTES_MAX, reading._UNPACKED_BYTES_MAX],
    "a spreadsheet": [reading._ROWS_MAX, reading._COLUMNS_MAX],
    "reading a workbook": [converter.MEMORY_BYTES_MAX],
    "a file of tracking numbers": [tracking_file.FILE_BYTES_MAX, tracking_file.ROWS_MAX],
}


def exact_numbers(cell: str) -> list[int]:
    """Return the numbers in a cell, multiplied by their units. Those after "about" are estimates."""
    matches = re.findall(r"(about )?(\d+(?:,\d{3})*) ?([KMG]iB|megapixels)?", cell)
    return [int(digits.replace(",", "")) * UNITS[unit] for about, digits, unit in matches if not about]


def test_shop_limits_match_the_code() -> None:
    page = (ROOT / "docs/limits.md").read_text(encoding="utf-8")
    _header, *rows = re.findall(r"(?m)^\| (.+?) \| (.+?) \|", page)
    assert {name: exact_numbers(cell) for name, cell in rows} == LIMITS
