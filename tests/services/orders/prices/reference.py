"""An independent reference implementation of docs/shop/prices.md, using exact fractions.

Input and output follow the format of `quotes.json`: amounts in minor units, and rates as percentage strings.
"""

from __future__ import annotations

from fractions import Fraction
from math import floor
from typing import Any

Json = dict[str, Any]


def half_up(exact: Fraction) -> int:
    return floor(exact + Fraction(1, 2))


def largest_remainder(amount: int, weights: list[int]) -> list[int]:
    """Split `amount` by weight: round each share down, then give the leftover units to the largest remainders."""
    exact = [Fraction(amount * weight, sum(weights) or 1) for weight in weights]
    shares = [floor(share) for share in exact]
    while sum(shares) < amount:
        remainders = [share - allocated for share, allocated in zip(exact, shares, strict=True)]
        shares[remainders.index(max(remainders))] += 1
    return shares


def quote(inputs: Json) -> Json:
    is_gross = inputs["prices"] == "gross"
    amounts = []
    rates = []
    for line in inputs["lines"]:  # rules 1 and 5
        price = line["price"]
        rate = line["rate"]
        if inputs.get("tax_free"):
            home_rate = Fraction(rate) / 100
            price = price - half_up(price * home_rate / (1 + home_rate)) if is_gross else price
            rate = "0"
        amounts.append(price * line["quantity"])
        rates.append(rate)

    coupon = inputs.get("coupon", {})  # rule 2
    requested = coupon.get("amount", 0) + half_up(Fraction(coupon.get("percent", 0), 100) * sum(amounts))
    discounts = largest_remainder(min(requested, sum(amounts)), amounts)
    discounted = [amount - discount for amount, discount in zip(amounts, discounts, strict=True)]

    groups = sorted(set(rates), key=Fraction, reverse=True)  # rule 3
    is_shipped = [line.get("needs_shipping", True) for line in inputs["lines"]]
    for candidate in (discounted, amounts, [line["quantity"] for line in inputs["lines"]]):
        if any(basis := [amount if shipped else 0 for amount, shipped in zip(candidate, is_shipped, strict=True)]):
            break
    weights = [
        sum(amount for amount, line_rate in zip(basis, rates, strict=True) if line_rate == rate) for rate in groups
    ]
    shares = largest_remainder(inputs.get("shipping", 0), weights)

    def figures(amount: int, tax: int) -> Json:
        net = amount - tax if is_gross else amount
        return {"net": net, "tax": tax, "gross": net + tax}

    lines: list[Json] = [{"discount": discount} for discount in discounts]
    shipping = []
    by_rate = []
    for rate, share in zip(groups, shares, strict=True):  # rule 4
        members = [index for index, line_rate in enumerate(rates) if line_rate == rate]
        parts = [discounted[index] for index in members] + [share]
        ratio = Fraction(rate) / 100
        tax = half_up(sum(parts) * ratio / (1 + ratio) if is_gross else sum(parts) * ratio)
        *taxes, shipping_tax = largest_remainder(tax, parts)
        for index, line_tax in zip(members, taxes, strict=True):
            lines[index] |= figures(discounted[index], line_tax)
        if share:
            shipping.append({"rate": rate} | figures(share, shipping_tax))
        by_rate.append({"rate": rate} | figures(sum(parts), tax))
    total = {name: sum(group[name] for group in by_rate) for name in ("net", "tax", "gross")}
    return {"lines": lines, "shipping": shipping, "by_rate": by_rate, "discount": sum(discounts), "total": total}


def refund_for_units(line: Json, units: int, quantity: int) -> Json:
    """Return the refund for the first `units` units of a line (rule 6)."""
    gross = half_up(Fraction(line["gross"] * units, quantity))
    return {"gross": gross, "tax": half_up(Fraction(line["tax"] * gross, line["gross"] or 1))}
