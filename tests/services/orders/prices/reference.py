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
    given = [floor(share) for share in exact]
    while sum(given) < amount:
        missing = [share - has for share, has in zip(exact, given, strict=True)]
        given[missing.index(max(missing))] += 1
    return given


def quote(given: Json) -> Json:
    is_gross = given["prices"] == "gross"
    amounts, rates = [], []
    for line in given["lines"]:  # rules 1 and 5
        price, rate = line["price"], line["rate"]
        if given.get("tax_free"):
            home = Fraction(rate) / 100
            price, rate = price - half_up(price * home / (1 + home)) if is_gross else price, "0"
        amounts.append(price * line["quantity"])
        rates.append(rate)

    coupon = given.get("coupon", {})  # rule 2
    wanted = coupon.get("amount", 0) + half_up(Fraction(coupon.get("percent", 0), 100) * sum(amounts))
    discounts = largest_remainder(min(wanted, sum(amounts)), amounts)
    discounted = [amount - discount for amount, discount in zip(amounts, discounts, strict=True)]

    groups = sorted(set(rates), key=Fraction, reverse=True)  # rule 3
    is_shipped = [line.get("needs_shipping", True) for line in given["lines"]]
    for each in (discounted, amounts, [line["quantity"] for line in given["lines"]]):
        if any(basis := [amount if counts else 0 for amount, counts in zip(each, is_shipped, strict=True)]):
            break
    weights = [sum(amount for amount, its in zip(basis, rates, strict=True) if its == rate) for rate in groups]
    shares = largest_remainder(given.get("shipping", 0), weights)

    def figures(amount: int, tax: int) -> Json:
        net = amount - tax if is_gross else amount
        return {"net": net, "tax": tax, "gross": net + tax}

    lines: list[Json] = [{"discount": discount} for discount in discounts]
    shipping, by_rate = [], []
    for rate, share in zip(groups, shares, strict=True):  # rule 4
        members = [place for place, its in enumerate(rates) if its == rate]
        parts = [discounted[place] for place in members] + [share]
        r = Fraction(rate) / 100
        tax = half_up(sum(parts) * r / (1 + r) if is_gross else sum(parts) * r)
        *taxes, shipping_tax = largest_remainder(tax, parts)
        for place, its_tax in zip(members, taxes, strict=True):
            lines[place] |= figures(discounted[place], its_tax)
        if share:
            shipping.append({"rate": rate} | figures(share, shipping_tax))
        by_rate.append({"rate": rate} | figures(sum(parts), tax))
    total = {name: sum(group[name] for group in by_rate) for name in ("net", "tax", "gross")}
    return {"lines": lines, "shipping": shipping, "by_rate": by_rate, "discount": sum(discounts), "total": total}


def first_units(line: Json, pieces: int, quantity: int) -> Json:
    """Return the refund for the first `units` units of a line (rule 6)."""
    gross = half_up(Fraction(line["gross"] * pieces, quantity))
    return {"gross": gross, "tax": half_up(Fraction(line["tax"] * gross, line["gross"] or 1))}
