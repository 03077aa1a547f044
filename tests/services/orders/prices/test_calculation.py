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
from msgspec.structs import asdict

from services.contracts.prices import (
    PERCENT,
    PriceMode,
    Taxed,
    format_rate,
    prorate_units,
    remaining_total,
    sum_by_rate,
)
from services.orders.prices.calculation import Discount, Item, PriceResult, calculate
from services.orders.records.orders import OrderLine
from tests.services.orders.prices import reference
from tests.services.orders.prices.reference import Json

CASES = json.loads(Path(__file__).with_name("quotes.json").read_text())
QUOTE_COUNT = int(os.environ.get("QUOTES", "300"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
RATES = ("0", "2.1", "5.5", "7", "9.975", "19", "20", "25.5", "100")


def run_calculation(inputs: Json) -> tuple[PriceResult, list[OrderLine]]:
    items = [
        Item(line["price"], line["quantity"], int(Fraction(line["rate"]) * PERCENT), line.get("needs_shipping", True))
        for line in inputs["lines"]
    ]
    discount = Discount(**inputs.get("coupon", {}))
    is_export = inputs.get("tax_free", False)
    priced = calculate(items, PriceMode(inputs["prices"]), discount, lambda _: inputs.get("shipping", 0), "", is_export)
    return priced, [
        OrderLine("", "", item.quantity, **asdict(line)) for item, line in zip(items, priced.lines, strict=True)
    ]


def as_json(priced: PriceResult) -> Json:
    def parts_as_json(parts: tuple[Taxed, ...]) -> list[Json]:
        return [
            {"rate": format_rate(part.rate), "net": part.net, "tax": part.tax, "gross": part.gross} for part in parts
        ]

    def figures(gross: int, tax: int) -> Json:
        return {"net": gross - tax, "tax": tax, "gross": gross}

    return {
        "lines": [{"discount": line.discount} | figures(line.total, line.tax) for line in priced.lines],
        "shipping": parts_as_json(priced.quote.shipping),
        "by_rate": parts_as_json(priced.quote.by_rate),
        "discount": priced.quote.discount,
        "total": figures(priced.total, priced.quote.tax),
    }


def random_input(rng: Random) -> Json:
    max_price = rng.choice((0, 3, 30, 5000, 5000, 10**12))  # small amounts tie; large ones would break floats
    rates = rng.sample(RATES, rng.randint(1, 3))
    lines = [
        {"price": rng.randint(0, max_price), "quantity": rng.choice((1, 1, 2, 3, 7, 12)), "rate": rng.choice(rates)}
        for _ in range(rng.choice((1, 2, 3, 5, 15)))
    ]
    for line in rng.sample(lines, rng.randrange(len(lines))):
        line["needs_shipping"] = rng.random() < 0.6
    coupons = [{}, {"percent": rng.randint(1, 100)}, {"percent": 100}, {"amount": rng.randint(1, 9 * max_price + 1)}]
    return {
        "prices": rng.choice(("gross", "net")),
        "lines": lines,
        "coupon": rng.choice(coupons),
        "shipping": rng.choice((0, 1, 495, rng.randint(0, max_price))),
        "tax_free": rng.random() < 0.15,
    }


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_known_case_gives_the_expected_amounts(case: Json) -> None:
    priced, lines = run_calculation(case["input"])
    assert as_json(priced) == reference.quote(case["input"]) == case["expected"]
    for refund in case.get("refunds", ()):
        part = prorate_units(lines[refund["line"]], 0, refund["pieces"])
        assert {"gross": part.gross, "tax": part.tax} == refund["expected"]


def test_random_quotes_match_the_reference_and_refunds_sum_to_the_total() -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + QUOTE_COUNT):
        rng = Random(seed)
        inputs = random_input(rng)
        (priced, lines), expected = run_calculation(inputs), reference.quote(inputs)
        assert as_json(priced) == expected, seed

        refunded, parts = [0] * len(lines), list(priced.quote.shipping)
        while refundable := [index for index, line in enumerate(lines) if refunded[index] < line.quantity]:
            remaining = remaining_total(priced.total, zip(lines, refunded, strict=True))
            assert remaining == priced.total - sum(part.gross for part in parts[len(priced.quote.shipping) :]), seed
            index = rng.choice(refundable)
            line, before = lines[index], refunded[index]
            refunded[index] = rng.randint(before + 1, line.quantity)
            part = prorate_units(line, before, refunded[index] - before)
            previous, current = (
                reference.refund_for_units(expected["lines"][index], k, line.quantity)
                for k in (before, refunded[index])
            )
            assert (part.gross, part.tax) == (current["gross"] - previous["gross"], current["tax"] - previous["tax"]), (
                seed
            )
            assert min(part.net, part.tax) >= 0, seed
            parts.append(part)
        assert sum_by_rate(parts) == priced.quote.by_rate, seed
        assert remaining_total(priced.total, zip(lines, refunded, strict=True)) == 0, seed
