"""The orders of the buyers: one product at a time without end, or the real orders of a file."""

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

PRICE, CURRENCY = 2995, "EUR"
STOCK = 10**9  # more than any run sells, because a rejected order fails the run
# Enough that no row of a peer's stock is a bottleneck.
PRODUCTS = 100
# More than there are buyers by default, so a customer seldom has two unpaid orders.
CUSTOMERS = 2000


class Order(Struct, frozen=True):
    """`customer` is a number from 0 on, and `lines` is the JSON for the request."""

    customer: int
    lines: bytes


class Demand(Struct, frozen=True):
    """The products, and the orders for them. Orders that are made up are repeated, and real ones are placed once.
    `left_out` counts the invoices of a file that are not among the orders, by reason."""

    products: list[Product]
    orders: list[Order]
    is_real: bool = False
    left_out: dict[str, int] = {}


def made_up() -> Demand:
    """Return one order for each customer, with one unit of one product."""
    products = [Product(f"kettle-{number}", f"Kettle no. {number}", PRICE + number) for number in range(PRODUCTS)]
    return Demand(products, [_order(number, {products[number % PRODUCTS].sku: 1}) for number in range(CUSTOMERS)])


def read(path: Path, lines_max: int) -> Demand:
    """Return the orders of a CSV file, which may be packed with xz. Raises BenchError."""
    try:
        with (lzma.open if path.suffix == ".xz" else open)(path, "rt", encoding="utf-8", newline="") as file:
            return real(csv.DictReader(file), lines_max)
    except (OSError, EOFError, lzma.LZMAError, csv.Error, KeyError, TypeError, ValueError) as error:
        raise BenchError(f"cannot replay {path}: {error!r}. bench/README.md names the columns") from None


def real(rows: Iterable[Mapping[str, str]], lines_max: int) -> Demand:
    """Return the orders with at most `lines_max` products, from rows of the data set "Online Retail".

    A product costs its most frequent price. An invoice without a customer gets a customer of its own.
    """
    invoices: defaultdict[str, Counter[str]] = defaultdict(Counter)
    prices: defaultdict[str, Counter[int]] = defaultdict(Counter)
    buyers: dict[str, str] = {}
    names: dict[str, str] = {}
    for row in rows:
        invoice, quantity, price = row["InvoiceNo"], int(row["Quantity"]), float(row["UnitPrice"])
        lines = invoices[invoice]
        if invoice.isdecimal() and quantity > 0 and price > 0:
            sku = re.sub(r"[^A-Z0-9]", "-", row["StockCode"].upper())  # the shop does not tell capitals from others
            lines[sku] += quantity
            prices[sku][max(1, round(price * 100))] += 1
            names.setdefault(sku, row["Description"].strip() or sku)
            buyers[invoice] = row["CustomerID"] or f"guest {invoice}"
    orders, left_out = [], Counter[str]()
    customers: dict[str, int] = {}
    for invoice, lines in invoices.items():
        if not invoice.isdecimal():
            left_out["credit notes and adjustments"] += 1
        elif not lines:
            left_out["without a line that has a quantity and a price"] += 1
        elif len(lines) > lines_max:
            left_out[f"with more than {lines_max} products"] += 1
        else:
            orders.append(_order(customers.setdefault(buyers[invoice], len(customers)), lines))
    if not orders:
        raise ValueError("the file has no order")
    products = [Product(sku, names[sku], counted.most_common(1)[0][0]) for sku, counted in prices.items()]
    return Demand(products, orders, True, dict(left_out))


def _order(customer: int, quantities: Mapping[str, int]) -> Order:
    return Order(customer, msgspec.json.encode([{"sku": sku, "quantity": count} for sku, count in quantities.items()]))
