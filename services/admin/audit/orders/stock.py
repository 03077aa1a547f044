"""Checks of stock: the numbers of each product must agree with all orders and all adjustments.

The numbers that should be there are added up twice: from the orders (`Promised`), and from the adjustments. One entry
for each product is in memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from services.admin.audit.findings import Checks, Difference, declare
from services.admin.audit.orders.goods import summed
from services.admin.audit.orders.order_case import Case
from services.admin.audit.view import RECORD_KEY, View
from services.orders.records.products import STOCK, decode_adjustment, item_key, on_hand_key, sku_in

PRODUCT_CHECKS: Final = Checks["ProductStock"]()
STOCK_KEY: Final = declare(
    "stock_key", "The stock of a product has three numbers and its adjustments, and no other records."
)


class Promised:
    """The stock numbers that follow from the orders, by product."""

    def __init__(self) -> None:
        self.reserved: Counter[str] = Counter()
        self.allocated: Counter[str] = Counter()
        self.shipped: Counter[str] = Counter()
        self.restocked: Counter[str] = Counter()

    def add(self, case: Case) -> None:
        """Add the goods of one order. A line whose stock was not counted when it was ordered changes no number."""
        uncounted = {line.sku for line in case.order.lines if not line.is_counted}
        for line in case.order.lines:
            self.shipped[line.sku] += 0  # it needs an item in any case
            if not line.is_counted:
                continue
            held = line.quantity - line.cancelled - line.shipped - line.unheld
            self.shipped[line.sku] += line.written_off
            if case.order.stock == "reserved":
                self.reserved[line.sku] += held
            elif case.order.stock == "allocated":
                self.allocated[line.sku] += held
        # Not `+=`: that looks at all products.
        for total, goods in (
            (self.shipped, summed(one.lines for one in case.shipments)),
            (self.restocked, summed(one.restocked for one in case.shipments)),
            (self.restocked, summed(one.restocked for one in case.returns)),
        ):
            total.update({sku: units for sku, units in goods.items() if sku not in uncounted})

    @property
    def skus(self) -> set[str]:
        return {*self.reserved, *self.allocated, *self.shipped, *self.restocked}


class ProductStock(Struct):
    """The stock of one product. The first numbers are those in the store, and `adjusted` is the sum of the adjustments.
    The last four follow from the orders."""

    sku: str
    has_record: bool = False
    on_hand: int = 0
    reserved: int = 0
    allocated: int = 0
    adjusted: int = 0
    orders_reserved: int = 0
    orders_allocated: int = 0
    shipped: int = 0
    restocked: int = 0

    def key(self, what: str) -> bytes:
        return on_hand_key(self.sku).removesuffix(b"on_hand") + what.encode()


@PRODUCT_CHECKS("stock_balance")
def stock_balance(stock: ProductStock) -> Iterator[Difference]:
    """For each product, on_hand + reserved + allocated + shipped − restocked is the sum of its adjustments. Goods that
    were lost or written off count as shipped."""
    found = stock.on_hand + stock.reserved + stock.allocated + stock.shipped - stock.restocked
    if found != stock.adjusted:
        yield Difference(stock.key("on_hand"), f"a sum of {stock.adjusted}", found)


@PRODUCT_CHECKS("stock_reserved")
def stock_reserved(stock: ProductStock) -> Iterator[Difference]:
    """The reserved stock of a product is the sum of what unpaid orders hold."""
    if stock.reserved != stock.orders_reserved:
        yield Difference(stock.key("reserved"), stock.orders_reserved, stock.reserved)


@PRODUCT_CHECKS("stock_allocated")
def stock_allocated(stock: ProductStock) -> Iterator[Difference]:
    """The allocated stock of a product is the sum of what paid orders hold and have not shipped."""
    if stock.allocated != stock.orders_allocated:
        yield Difference(stock.key("allocated"), stock.orders_allocated, stock.allocated)


@PRODUCT_CHECKS("stock_negative")
def stock_negative(stock: ProductStock) -> Iterator[Difference]:
    """No stock number is negative. So nobody can buy goods that do not exist."""
    for what in ("on_hand", "reserved", "allocated"):
        number = getattr(stock, what)
        if number < 0:
            yield Difference(stock.key(what), "at least 0", number)


@PRODUCT_CHECKS("stock_product")
def stock_product(stock: ProductStock) -> Iterator[Difference]:
    """There is an item for all stock and for all ordered goods."""
    if not stock.has_record:
        yield Difference(item_key(stock.sku), "an item", "none")


async def check_stock(view: View, promised: Promised, skus: set[str]) -> None:
    """Check the stock of all products. `skus` are those that have an item."""
    stocks = {sku: ProductStock(sku, has_record=True) for sku in skus}

    def of(sku: str) -> ProductStock:
        found = stocks.get(sku)
        if found is None:
            found = stocks[sku] = ProductStock(sku)
        return found

    async for record in view.scan(STOCK):
        name, _, rest = record.key[len(STOCK) :].partition(b"/")
        sku, what = sku_in(name), rest.decode(errors="replace")
        if what in ("on_hand", "reserved", "allocated"):
            setattr(of(sku), what, view.number(record))
        elif what.startswith("adjustment/"):
            adjustment = view.decode(decode_adjustment, record)
            if adjustment is not None:
                if adjustment.sku != sku:
                    view.findings.add(RECORD_KEY, record.key, adjustment.sku, sku)
                of(sku).adjusted += adjustment.delta
        else:
            view.findings.add(STOCK_KEY, record.key, "on_hand, reserved, allocated or an adjustment", what)
    for sku in promised.skus:
        stock = of(sku)
        stock.orders_reserved, stock.orders_allocated = promised.reserved[sku], promised.allocated[sku]
        stock.shipped, stock.restocked = promised.shipped[sku], promised.restocked[sku]
    for stock in stocks.values():
        PRODUCT_CHECKS.run(stock, view.findings)
