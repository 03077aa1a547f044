"""The figures of a sale, and what a part of it is worth. docs/shop/prices.md has the rules.

Amounts are integers of minor units. A tax rate is an integer of thousandths of a percent: 19 % is 19000.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final, Protocol

from msgspec import Struct

PERCENT: Final = 1000  # as a tax rate. Some rates have three decimals: 9.975 %
STANDARD_CLASS: Final = "standard"  # the tax class of a product that names no other
UNTAXED_CLASS: Final = "zero"  # its rate is 0 in each country, unless the table has a row for it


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
    """How the goods reach the customer. Without a `name` it is shown as "Standard shipping" or "Local pickup". It takes
    from `days_min` to `days_max` business days; both are 0 if the shop has not said. `details` is a text for customers,
    such as the address and the opening hours for a pickup. A field is left out if it is 0, empty or false."""

    name: str = ""
    days_min: int = 0
    days_max: int = 0
    is_pickup: bool = False
    details: str = ""

    @property
    def days(self) -> str:
        """The number of business days as a text, such as "2–4" or "1". It is empty if it is unknown."""
        return f"{self.days_min}–{self.days_max}" if self.days_min < self.days_max else str(self.days_max or "")


class Quote(Struct, frozen=True, omit_defaults=True, gc=False):
    """How a total comes about. An order keeps its quote for ever, whatever happens to the shop's tables.

    The total is `subtotal` − `discount` + `shipping_price`, and with `net` prices also + `tax`. It is also the sum of
    the lines' totals and of the `gross` of `shipping`, and the sum of the `gross` of `by_rate`.

    A field is left out if it is 0, empty or false. `prices` is left out if it is `gross`.

    - `country`: where the goods go. It is empty if the price is the same for all countries.
    - `is_export`: no tax is due. With `gross` prices, the unit prices are without the tax of the shop's own country.
    - `subtotal`: the sum of unit price × quantity. `coupon`: the code that gave the `discount`, or empty.
    - `shipping`: the shipping costs, split over the tax rates. `by_rate`: lines and shipping together. Both have the
      highest rate first.
    - `shipping_method`: left out if nothing is shipped, or if the shop's rate has only a price.
    - `shipping_surcharge`: how much more the method costs than the cheapest delivery, including tax.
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
    """A line of an order, as a record or as a response. `total` is what the customer pays for it, with `tax`."""

    @property
    def quantity(self) -> int: ...
    @property
    def total(self) -> int: ...
    @property
    def tax(self) -> int: ...
    @property
    def rate(self) -> int: ...


def half_up(numerator: int, denominator: int) -> int:
    """Return the quotient, rounded to the nearest integer. A half is rounded up."""
    return (2 * numerator + denominator) // (2 * denominator)


def spread(amount: int, weights: Sequence[int]) -> list[int]:
    """Split `amount` in proportion to `weights`, by largest remainder. A tie goes to the earlier one. If all weights
    are 0, `amount` must be 0."""
    if len(weights) == 1 or not amount:
        return [amount] * len(weights)
    whole = sum(weights)
    shares = [amount * weight // whole for weight in weights]
    if left := amount - sum(shares):
        remainders = [amount * weight % whole for weight in weights]
        for place in sorted(range(len(weights)), key=remainders.__getitem__, reverse=True)[:left]:
            shares[place] += 1
    return shares


def part_of(whole: Taxed, before: int, amount: int) -> Taxed:
    """Return `amount` of the gross of `whole`, with its tax. `before` is the gross that earlier parts have taken. All
    parts together have exactly the tax of `whole`, however it is cut."""
    assert 0 <= before <= before + amount <= whole.gross, (whole, before, amount)
    gross = whole.gross or 1
    tax = half_up(whole.tax * (before + amount), gross) - half_up(whole.tax * before, gross)
    return Taxed(whole.rate, amount - tax, tax, amount)


def whole_line(line: QuotedLine) -> Taxed:
    """Return what all units of a line cost."""
    return Taxed(line.rate, line.total - line.tax, line.tax, line.total)


def first_units(line: QuotedLine, count: int) -> int:
    """Return what the customer pays for the first `count` units of a line, with tax and after the discount."""
    return half_up(line.total * count, line.quantity)


def units_of(line: QuotedLine, before: int, count: int) -> Taxed:
    """Return what `count` units of a line cost. `before` is the number of units that earlier parts have taken. All
    parts together are exactly the line, however it is cut."""
    taken = first_units(line, before)
    return part_of(whole_line(line), taken, first_units(line, before + count) - taken)


def price_without(total: int, gone: Iterable[tuple[QuotedLine, int]]) -> int:
    """Return what is left of an order's `total`. `gone` has each line with the number of its units that the customer
    does not keep. Shipping costs stay until the last unit is gone."""
    is_all_gone = None
    for line, count in gone:
        total -= first_units(line, count) if count else 0
        is_all_gone = is_all_gone is not False and count == line.quantity
    return 0 if is_all_gone else total


def by_rate(parts: Iterable[Taxed]) -> tuple[Taxed, ...]:
    """Return the sum of the parts for each tax rate, the highest rate first."""
    sums: dict[int, tuple[int, int]] = {}
    for part in parts:
        net, tax = sums.get(part.rate, (0, 0))
        sums[part.rate] = net + part.net, tax + part.tax
    return tuple(Taxed(rate, net, tax, net + tax) for rate, (net, tax) in sorted(sums.items(), reverse=True))


def rate_text(rate: int) -> str:
    """Return a tax rate in percent, without the sign: "19", "5.5"."""
    return f"{rate // PERCENT}.{rate % PERCENT:03}".rstrip("0").rstrip(".")
