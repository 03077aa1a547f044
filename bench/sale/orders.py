"""The orders that buyers place, either synthetic or replayed from a file."""

from __future__ import annotations

import csv
import lzma
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.common.results import BenchError
from bench.sale.system import Product

PRICE = 2995
CURRENCY = "EUR"
STOCK = 10**9  # more than any run sells, because a rejected order fails the run
# Enough to keep a peer's stock rows from becoming a bottleneck.
PRODUCTS = 100
# More than the default number of buyers, so that a customer rarely has two unpaid orders.
CUSTOMERS = 2000


class Order(Struct, frozen=True):
    """An order, with a zero-based customer number and JSON-encoded lines."""

    customer: int
    lines: bytes


class Demand(Struct, frozen=True):
    """A set of products and the orders for them.

    Synthetic orders are repeated, and real ones are placed once. `skipped` counts a file's unusable invoices by reason.
    """

    products: list[Product]
    orders: list[Order]
    is_real: bool = False
    skipped: dict[str, int] = {}


def synthetic() -> Demand:
    products = [Product(f"kettle-{number}", f"Kettle no. {number}", PRICE + number) for number in range(PRODUCTS)]
    return Demand(products, [_order(number, {products[number % PRODUCTS].sku: 1}) for number in range(CUSTOMERS)])


def read(path: Path, lines_max: int) -> Demand:
    try:
        with (lzma.open if path.suffix == ".xz" else open)(path, "rt", encoding="utf-8", newline="") as file:
            return from_rows(csv.DictReader(file), lines_max)
    except (OSError, EOFError, lzma.LZMAError, csv.Error, KeyError, TypeError, ValueError) as error:
        raise BenchError(f"cannot replay {path}: {error!r}. See bench/README.md for the expected columns") from None


def from_rows(rows: Iterable[Mapping[str, str]], lines_max: int) -> Demand:
    """Build orders from rows of the "Online Retail" data set, skipping those with more than `lines_max` products.

    Each product gets its most frequent price, and each anonymous invoice gets its own customer.
    """
    invoices: defaultdict[str, Counter[str]] = defaultdict(Counter)
    prices: defaultdict[str, Counter[int]] = defaultdict(Counter)
    buyers: dict[str, str] = {}
    names: dict[str, str] = {}
    for row in rows:
        invoice, quantity, price = row["InvoiceNo"], int(row["Quantity"]), float(row["UnitPrice"])
        lines = invoices[invoice]
        if invoice.isdecimal() and quantity > 0 and price > 0:
            sku = re.sub(r"[^A-Z0-9]", "-", row["StockCode"].upper())  # the shop's SKUs are case-insensitive
            lines[sku] += quantity
            prices[sku][max(1, round(price * 100))] += 1
            names.setdefault(sku, row["Description"].strip() or sku)
            buyers[invoice] = row["CustomerID"] or f"guest {invoice}"
    orders = []
    skipped = Counter[str]()
    customers: dict[str, int] = {}
    for invoice, lines in invoices.items():
        if not invoice.isdecimal():
            skipped["credit notes and adjustments"] += 1
        elif not lines:
            skipped["without a positive quantity and price"] += 1
        elif len(lines) > lines_max:
            skipped[f"with more than {lines_max} products"] += 1
        else:
            orders.append(_order(customers.setdefault(buyers[invoice], len(customers)), lines))
    if not orders:
        raise ValueError("the file contains no orders")
    products = [Product(sku, names[sku], counts.most_common(1)[0][0]) for sku, counts in prices.items()]
    return Demand(products, orders, True, dict(skipped))


def _order(customer: int, quantities: Mapping[str, int]) -> Order:
    return Order(customer, msgspec.json.encode([{"sku": sku, "quantity": count} for sku, count in quantities.items()]))
