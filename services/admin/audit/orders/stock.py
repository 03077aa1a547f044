"""Checks each product's stock counters against the orders (`ExpectedStock`) and the stock adjustments.

The store holds the counters `on_hand`, `reserved` and `total`, and lists of in-flight units. Verifying these also
verifies every figure that the shop derives from them. Memory use is one entry per product.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from services.admin.audit.findings import Checks, Difference, declare
from services.admin.audit.orders.goods import sum_quantities
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.admin.audit.orders.order_indexes import state_index_key
from services.admin.audit.view import RECORD_KEY, View
from services.orders.records.products import STOCK, UNITS, decode_adjustment, item_key, on_hand_key, unescape_sku

_COUNTERS: Final = ("on_hand", "reserved", "total", "shrinkage")
PRODUCT_CHECKS: Final = Checks["ProductStock"]()
STOCK_KEY: Final = declare("stock_key", "A product's stock records consist only of counters and adjustments.")


def _is_in_flight(case: OrderRecords) -> bool:
    """Return whether an order was placed with an immediate payment, and has had no further events."""
    is_immediate = case.order.with_payment and case.order.reservation == "paying"
    return is_immediate and [event.type for event in case.events[1:]] == ["payment.authorising"]


@ORDER_CHECKS("stock_in_flight")
def stock_in_flight(case: OrderRecords) -> Iterator[Difference]:
    """The state index lists an order's units if and only if its immediate payment is still awaiting a result."""
    units = {line.sku: line.quantity for line in case.order.lines if line.is_counted and _is_in_flight(case)}
    expected = msgspec.json.encode(units) if units else b""
    if case.in_state_index and case.state_index_value != expected:
        yield Difference(state_index_key(case.order), expected or "no units", case.state_index_value or "no units")


class ExpectedStock:
    """Stock quantities per SKU, derived from the orders."""

    def __init__(self) -> None:
        self.reserved: Counter[str] = Counter()
        self.in_flight: Counter[str] = Counter()
        self.allocated: Counter[str] = Counter()
        self.shipped: Counter[str] = Counter()
        self.restocked: Counter[str] = Counter()

    def add(self, case: OrderRecords) -> None:
        """Add an order's quantities, ignoring lines whose stock was not tracked when the order was placed."""
        untracked = {line.sku for line in case.order.lines if not line.is_counted}
        unpaid = self.in_flight if _is_in_flight(case) else self.reserved
        for line in case.order.lines:
            self.shipped[line.sku] += 0  # register the SKU, because untracked products need an item too
            if not line.is_counted:
                continue
            held = line.quantity - line.cancelled - line.shipped - line.unheld
            self.shipped[line.sku] += line.written_off
            if case.order.stock == "reserved":
                unpaid[line.sku] += held
            elif case.order.stock == "allocated":
                self.allocated[line.sku] += held
        # Use `update`, because `+=` iterates over the whole counter.
        for total, goods in (
            (self.shipped, sum_quantities(shipment.lines + shipment.replacements for shipment in case.shipments)),
            (self.restocked, sum_quantities(shipment.restocked for shipment in case.shipments)),
            (self.restocked, sum_quantities(return_.restocked for return_ in case.returns)),
        ):
            total.update({sku: units for sku, units in goods.items() if sku not in untracked})

    @property
    def skus(self) -> set[str]:
        return {*self.reserved, *self.allocated, *self.shipped, *self.restocked}


class ProductStock(Struct):
    """The stock figures of one product.

    `on_hand`, `reserved`, `total` and `shrinkage` (units removed by stock counts) are stored counters. `adjusted` is
    the sum of the adjustments. The other quantities are derived from the orders.
    """

    sku: str
    has_record: bool = False
    on_hand: int = 0
    reserved: int = 0
    total: int = 0
    adjusted: int = 0
    orders_reserved: int = 0
    orders_allocated: int = 0
    shipped: int = 0
    restocked: int = 0
    in_flight: int = 0
    shrinkage: int = 0

    def key(self, counter: str) -> bytes:
        return on_hand_key(self.sku).removesuffix(b"on_hand") + counter.encode()


@PRODUCT_CHECKS("stock_balance")
def stock_balance(stock: ProductStock) -> Iterator[Difference]:
    """For each product, total + shipped − restocked is the sum of its adjustments. Goods that were lost or written
    off count as shipped."""
    actual = stock.total + stock.shipped - stock.restocked
    if actual != stock.adjusted:
        yield Difference(stock.key("total"), f"a sum of {stock.adjusted}", actual)


@PRODUCT_CHECKS("stock_reserved")
def stock_reserved(stock: ProductStock) -> Iterator[Difference]:
    """The `reserved` counter equals the units held by unpaid orders, excluding those in flight."""
    if stock.reserved != stock.orders_reserved:
        yield Difference(stock.key("reserved"), stock.orders_reserved, stock.reserved)


@PRODUCT_CHECKS("stock_allocated")
def stock_allocated(stock: ProductStock) -> Iterator[Difference]:
    """Units that are neither on hand nor held for unpaid orders equal the unshipped units held for paid orders."""
    allocated = stock.total - stock.on_hand - stock.orders_reserved - stock.in_flight
    if allocated != stock.orders_allocated:
        yield Difference(stock.key("on_hand"), f"{stock.orders_allocated} allocated", allocated)


@PRODUCT_CHECKS("stock_negative")
def stock_negative(stock: ProductStock) -> Iterator[Difference]:
    """Stock is never oversold: a counter can be negative only by the units that a stock count found missing."""
    for counter in _COUNTERS:
        value = getattr(stock, counter)
        minimum = -stock.shrinkage if counter in ("on_hand", "total") else 0
        if value < minimum:
            yield Difference(stock.key(counter), f"at least {minimum}", value)


@PRODUCT_CHECKS("stock_product")
def stock_product(stock: ProductStock) -> Iterator[Difference]:
    """Every stocked or ordered SKU has an item record."""
    if not stock.has_record:
        yield Difference(item_key(stock.sku), "an item", "none")


async def check_stock(view: View, expected: ExpectedStock, skus: set[str]) -> None:
    """Check the stock of all products. `skus` are the SKUs that have an item record."""
    stocks = {sku: ProductStock(sku, has_record=True) for sku in skus}

    def get_stock(sku: str) -> ProductStock:
        stock = stocks.get(sku)
        if stock is None:
            stock = stocks[sku] = ProductStock(sku)
        return stock

    async for record in view.scan(UNITS):
        sku, suffix = _split_key(record.key.removeprefix(UNITS))
        if suffix in _COUNTERS:
            setattr(get_stock(sku), suffix, view.decode_int(record))
        else:
            view.findings.add(STOCK_KEY, record.key, "on_hand, reserved, total or shrinkage", suffix)
    async for record in view.scan(STOCK):
        sku, suffix = _split_key(record.key.removeprefix(STOCK))
        if suffix.startswith("adjustment/"):
            adjustment = view.decode(decode_adjustment, record)
            if adjustment is not None:
                if adjustment.sku != sku:
                    view.findings.add(RECORD_KEY, record.key, adjustment.sku, sku)
                get_stock(sku).adjusted += adjustment.delta
        else:
            view.findings.add(STOCK_KEY, record.key, "an adjustment", suffix)
    for sku in expected.skus:
        stock = get_stock(sku)
        stock.orders_reserved, stock.orders_allocated = expected.reserved[sku], expected.allocated[sku]
        stock.shipped, stock.restocked = expected.shipped[sku], expected.restocked[sku]
        stock.in_flight = expected.in_flight[sku]
    for stock in stocks.values():
        PRODUCT_CHECKS.run(stock, view.findings)


def _split_key(key: bytes) -> tuple[str, str]:
    name, _, rest = key.partition(b"/")
    return unescape_sku(name), rest.decode(errors="replace")
