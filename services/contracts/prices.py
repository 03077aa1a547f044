"""Price breakdowns, and the arithmetic for prorating them. See docs/shop/prices.md for the rules.

Amounts are integers in minor units. Tax rates are integers in thousandths of a percent: 19 % is 19000.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final, Protocol

from msgspec import Struct

PERCENT: Final = 1000  # 1 % as a tax rate. Some rates need three decimals, such as 9.975 %
STANDARD_CLASS: Final = "standard"  # the default tax class
UNTAXED_CLASS: Final = "zero"  # taxed at 0 unless the table defines a rate for it


class PriceMode(StrEnum):
    """Whether the shop's prices, shipping costs and coupons include tax (`gross`), or tax is added (`net`)."""

    GROSS = "gross"
    NET = "net"


class Taxed(Struct, frozen=True, gc=False):
    """An amount with one tax rate: `net` + `tax` = `gross`. `rate` is in thousandths of a percent: 19 % is 19000."""

    rate: int
    net: int
    tax: int
    gross: int


class ShippingMethod(Struct, frozen=True, omit_defaults=True, gc=False):
    """How the goods reach the customer. Fields that are 0, empty or false are omitted.

    Without a `name`, it is shown as "Standard shipping" or "Local pickup". Delivery takes `days_min` to `days_max`
    business days (both 0 if unspecified). `details` is shown to customers, e.g. a pickup address and opening hours.
    """

    name: str = ""
    days_min: int = 0
    days_max: int = 0
    is_pickup: bool = False
    details: str = ""

    @property
    def days(self) -> str:
        """The business days as a string, such as "2–4" or "1", or "" if unknown."""
        return f"{self.days_min}–{self.days_max}" if self.days_min < self.days_max else str(self.days_max or "")


class Quote(Struct, frozen=True, omit_defaults=True, gc=False):
    """The breakdown of a total. An order's quote is unaffected by later changes to the price tables.

    The total is `subtotal` − `discount` + `shipping_price`, plus `tax` if prices are `net`. Adding the line totals
    to the gross amounts in `shipping` gives the same total. The gross amounts in `by_rate` also add up to it.

    Fields that are 0, empty or false are omitted, as is `prices` if it is `gross`.

    - `country`: the destination, or empty if the price is the same everywhere.
    - `is_export`: no tax is due. With `gross` prices, domestic tax has been deducted from the unit prices.
    - `subtotal`: the sum of unit price × quantity.
    - `coupon`: the code that gave the `discount`.
    - `shipping`: the shipping cost per tax rate, highest rate first.
    - `by_rate`: the lines plus shipping per tax rate, highest rate first.
    - `shipping_method`: omitted if nothing is shipped, or if the shipping rate specifies only a price.
    - `shipping_surcharge`: the extra cost over the cheapest delivery method, including tax.
    """

    prices: PriceMode = PriceMode.GROSS
    country: str = ""
    is_export: bool = False
    coupon: str = ""
    subtotal: int = 0
    discount: int = 0
    shipping_price: int = 0
    tax: int = 0
    shipping: tuple[Taxed, ...] = ()
    by_rate: tuple[Taxed, ...] = ()
    shipping_method: ShippingMethod | None = None
    shipping_surcharge: int = 0

    @property
    def is_pickup(self) -> bool:
        return self.shipping_method is not None and self.shipping_method.is_pickup


class QuotedLine(Protocol):
    """An order line, either stored or in a response. `total` is the amount payable, including `tax`."""

    @property
    def quantity(self) -> int: ...
    @property
    def total(self) -> int: ...
    @property
    def tax(self) -> int: ...
    @property
    def rate(self) -> int: ...


def divide_half_up(numerator: int, denominator: int) -> int:
    """Return the quotient rounded to the nearest integer, with ties rounded up."""
    return (2 * numerator + denominator) // (2 * denominator)


def apportion(amount: int, weights: Sequence[int]) -> list[int]:
    """Split `amount` in proportion to `weights`, using the largest remainder method.

    Ties go to the earlier weight. If all weights are 0, `amount` must be 0.
    """
    if len(weights) == 1 or not amount:
        return [amount] * len(weights)
    total_weight = sum(weights)
    shares = [amount * weight // total_weight for weight in weights]
    if leftover := amount - sum(shares):
        remainders = [amount * weight % total_weight for weight in weights]
        for index in sorted(range(len(weights)), key=remainders.__getitem__, reverse=True)[:leftover]:
            shares[index] += 1
    return shares


def prorate(whole: Taxed, offset: int, amount: int) -> Taxed:
    """Split the gross `amount` off `whole`, with a proportional share of the tax.

    `offset` is the gross amount that has already been split off. However `whole` is split, the taxes of the parts add
    up to exactly its tax.
    """
    assert 0 <= offset <= offset + amount <= whole.gross, (whole, offset, amount)
    gross = whole.gross or 1
    tax = divide_half_up(whole.tax * (offset + amount), gross) - divide_half_up(whole.tax * offset, gross)
    return Taxed(whole.rate, amount - tax, tax, amount)


def line_amount(line: QuotedLine) -> Taxed:
    """Return the net, tax and gross amounts of a whole line."""
    return Taxed(line.rate, line.total - line.tax, line.tax, line.total)


def price_of_units(line: QuotedLine, count: int) -> int:
    """Return the price of a line's first `count` units, after discount and including tax."""
    return divide_half_up(line.total * count, line.quantity)


def prorate_units(line: QuotedLine, offset: int, count: int) -> Taxed:
    """Return the price of `count` units of a line, after earlier parts have taken `offset` units.

    However the line is split, the parts add up to exactly its total.
    """
    offset_amount = price_of_units(line, offset)
    return prorate(line_amount(line), offset_amount, price_of_units(line, offset + count) - offset_amount)


def remaining_total(total: int, removed: Iterable[tuple[QuotedLine, int]]) -> int:
    """Return an order's `total` less the `removed` units, given as a (line, count) pair for every line.

    Shipping remains payable until the last unit is removed.
    """
    all_removed = None
    for line, count in removed:
        total -= price_of_units(line, count) if count else 0
        all_removed = all_removed is not False and count == line.quantity
    return 0 if all_removed else total


def sum_by_rate(parts: Iterable[Taxed]) -> tuple[Taxed, ...]:
    """Sum the parts per tax rate, highest rate first."""
    sums: dict[int, tuple[int, int]] = {}
    for part in parts:
        net, tax = sums.get(part.rate, (0, 0))
        sums[part.rate] = net + part.net, tax + part.tax
    return tuple(Taxed(rate, net, tax, net + tax) for rate, (net, tax) in sorted(sums.items(), reverse=True))


def format_rate(rate: int) -> str:
    """Format a tax rate as a percentage, without the percent sign: "19", "5.5"."""
    return f"{rate // PERCENT}.{rate % PERCENT:03}".rstrip("0").rstrip(".")
