"""Price calculation, in pure integer arithmetic. Rule numbers refer to docs/shop/prices.md."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from services.contracts.price_tables import ShippingOption
from services.contracts.prices import PERCENT, PriceMode, Quote, Taxed, apportion, divide_half_up

_HUNDRED_PERCENT: Final = 100 * PERCENT


class Item(Struct, frozen=True, gc=False):
    """A quantity of one product at its catalogue `price`. For exports, `rate` is the domestic tax rate."""

    price: int
    quantity: int
    rate: int
    needs_shipping: bool = True


class Discount(Struct, frozen=True, gc=False):
    """A coupon's discount: either `percent` of the subtotal or a fixed `amount` in minor units."""

    code: str = ""
    percent: int = 0
    amount: int = 0


class LinePrice(Struct, gc=False):
    """The price of an `Item`. `total` is what the customer pays, after `discount` and including `tax`."""

    unit_price: int
    rate: int
    total: int
    discount: int = 0
    tax: int = 0


class PriceResult(Struct, frozen=True, gc=False):
    lines: list[LinePrice]
    quote: Quote
    total: int
    shipping_options: tuple[ShippingOption, ...] = ()


NO_DISCOUNT: Final = Discount()


def no_shipping(goods_total: int) -> int:
    return 0


def calculate(
    items: Sequence[Item],
    prices: PriceMode = PriceMode.GROSS,
    coupon: Discount = NO_DISCOUNT,
    shipping_for: Callable[[int], int] = no_shipping,
    country: str = "",
    is_export: bool = False,
) -> PriceResult:
    """Price one or more items. `shipping_for` maps the discounted subtotal to the shipping cost."""
    is_gross = prices is PriceMode.GROSS
    lines: list[LinePrice] = []
    groups: dict[int, list[LinePrice]] = {}
    subtotal = 0
    for item in items:  # rule 1
        price = item.price
        rate = item.rate
        if is_export:  # rule 5
            price = price - _tax(price, rate, is_gross) if is_gross else price
            rate = 0
        line = LinePrice(price, rate, price * item.quantity)
        subtotal += line.total
        lines.append(line)
        groups.setdefault(rate, []).append(line)

    # rule 2
    discount = min(subtotal, divide_half_up(subtotal * coupon.percent, 100) if coupon.percent else coupon.amount)
    if discount:
        for line, share in zip(lines, apportion(discount, [line.total for line in lines]), strict=True):
            line.discount = share
            line.total -= share

    rates = sorted(groups, reverse=True)
    shipping_price = shipping_for(subtotal - discount)
    # rule 3
    shares = [shipping_price] if len(rates) == 1 else apportion(shipping_price, _shipping_weights(items, lines, rates))

    shipping: list[Taxed] = []
    by_rate: list[Taxed] = []
    total_tax = total = 0
    for rate, share in zip(rates, shares, strict=True):  # rule 4
        amounts = [line.total for line in groups[rate]]
        amounts.append(share)
        amount = sum(amounts)
        tax = _tax(amount, rate, is_gross)
        taxes = apportion(tax, amounts)
        for line, line_tax in zip(groups[rate], taxes, strict=False):  # the last one is the tax on shipping
            line.tax = line_tax
            line.total += 0 if is_gross else line_tax
        if share:
            shipping.append(_taxed_amount(rate, share, taxes[-1], is_gross))
        by_rate.append(_taxed_amount(rate, amount, tax, is_gross))
        total_tax += tax
        total += by_rate[-1].gross
    quote = Quote(
        prices,
        country,
        is_export,
        coupon.code,
        subtotal,
        discount,
        shipping_price,
        total_tax,
        (*shipping,),
        (*by_rate,),
    )
    return PriceResult(lines, quote, total)


def _tax(amount: int, rate: int, is_gross: bool) -> int:
    return divide_half_up(amount * rate, _HUNDRED_PERCENT + rate if is_gross else _HUNDRED_PERCENT)


def _taxed_amount(rate: int, amount: int, tax: int, is_gross: bool) -> Taxed:
    return Taxed(rate, amount - tax, tax, amount) if is_gross else Taxed(rate, amount, tax, amount + tax)


def _shipping_weights(items: Sequence[Item], lines: Sequence[LinePrice], rates: Sequence[int]) -> list[int]:
    """Return the weights that split shipping across tax rates: discounted value, else full value, else quantity."""
    lines = [line for item, line in zip(items, lines, strict=True) if item.needs_shipping]
    amounts = [line.total for line in lines]
    if not any(amounts):
        amounts = [line.discount for line in lines]
    if not any(amounts):
        amounts = [item.quantity for item in items if item.needs_shipping]
    weights = dict.fromkeys(rates, 0)
    for line, amount in zip(lines, amounts, strict=True):
        weights[line.rate] += amount
    return list(weights.values())
