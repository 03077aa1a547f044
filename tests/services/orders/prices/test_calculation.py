"""Compare the price calculation with known cases and a reference implementation.

`make verify` checks 10,000 random quotes.
"""

from __future__ import annotations

import json
import os
from fractions import Fraction
from pathlib import Path
from random import Random

import pytest

from services.contracts.prices import PERCENT, PriceMode, Taxed, by_rate, prorate_units, rate_text, remaining_total
from services.orders.prices.calculation import Discount, Item, Priced, calculate
from services.orders.records.orders import OrderLine
from tests.services.orders.prices import reference
from tests.services.orders.prices.reference import Json

CASES = json.loads(Path(__file__).with_name("quotes.json").read_text())
QUOTES = int(os.environ.get("QUOTES", "300"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
RATES = ("0", "2.1", "5.5", "7", "9.975", "19", "20", "25.5", "100")


def calculated(given: Json) -> tuple[Priced, list[OrderLine]]:
    items = [
        Item(one["price"], one["quantity"], int(Fraction(one["rate"]) * PERCENT), one.get("needs_shipping", True))
        for one in given["lines"]
    ]
    off, is_export = Discount(**given.get("coupon", {})), given.get("tax_free", False)
    priced = calculate(items, PriceMode(given["prices"]), off, lambda _: given.get("shipping", 0), "", is_export)
    return priced, [
        OrderLine("", "", item.quantity, one.unit_price, one.total, discount=one.discount, rate=one.rate, tax=one.tax)
        for item, one in zip(items, priced.lines, strict=True)
    ]


def as_json(priced: Priced) -> Json:
    def taxed(parts: tuple[Taxed, ...]) -> list[Json]:
        return [{"rate": rate_text(one.rate), "net": one.net, "tax": one.tax, "gross": one.gross} for one in parts]

    def figures(gross: int, tax: int) -> Json:
        return {"net": gross - tax, "tax": tax, "gross": gross}

    return {
        "lines": [{"discount": line.discount} | figures(line.total, line.tax) for line in priced.lines],
        "shipping": taxed(priced.quote.shipping),
        "by_rate": taxed(priced.quote.by_rate),
        "discount": priced.quote.discount,
        "total": figures(priced.total, priced.quote.tax),
    }


def random_input(random: Random) -> Json:
    most = random.choice((0, 3, 30, 5000, 5000, 10**12))  # small amounts cause ties; large ones expose floats
    rates = random.sample(RATES, random.randint(1, 3))
    lines = [
        {"price": random.randint(0, most), "quantity": random.choice((1, 1, 2, 3, 7, 12)), "rate": random.choice(rates)}
        for _ in range(random.choice((1, 2, 3, 5, 15)))
    ]
    for line in random.sample(lines, random.randrange(len(lines))):
        line["needs_shipping"] = random.random() < 0.6
    coupons = [{}, {"percent": random.randint(1, 100)}, {"percent": 100}, {"amount": random.randint(1, 9 * most + 1)}]
    return {
        "prices": random.choice(("gross", "net")),
        "lines": lines,
        "coupon": random.choice(coupons),
        "shipping": random.choice((0, 1, 495, random.randint(0, most))),
        "tax_free": random.random() < 0.15,
    }


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_a_known_case(case: Json) -> None:
    priced, lines = calculated(case["input"])
    assert as_json(priced) == reference.quote(case["input"]) == case["expected"]
    for refund in case.get("refunds", ()):
        part = prorate_units(lines[refund["line"]], 0, refund["pieces"])
        assert {"gross": part.gross, "tax": part.tax} == refund["expected"]


def test_random_quotes_follow_the_rules_and_all_parts_give_back_what_was_paid() -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + QUOTES):
        random = Random(seed)
        given = random_input(random)
        (priced, lines), expected = calculated(given), reference.quote(given)
        assert as_json(priced) == expected, seed

        gone, parts = [0] * len(lines), list(priced.quote.shipping)
        while left := [place for place, line in enumerate(lines) if gone[place] < line.quantity]:
            kept = remaining_total(priced.total, zip(lines, gone, strict=True))
            assert kept == priced.total - sum(part.gross for part in parts[len(priced.quote.shipping) :]), seed
            place = random.choice(left)
            line, before = lines[place], gone[place]
            gone[place] = random.randint(before + 1, line.quantity)
            part = prorate_units(line, before, gone[place] - before)
            was, now = (
                reference.first_units(expected["lines"][place], k, line.quantity) for k in (before, gone[place])
            )
            assert (part.gross, part.tax) == (now["gross"] - was["gross"], now["tax"] - was["tax"]), seed
            assert min(part.net, part.tax) >= 0, seed
            parts.append(part)
        assert by_rate(parts) == priced.quote.by_rate, seed
        assert remaining_total(priced.total, zip(lines, gone, strict=True)) == 0, seed
