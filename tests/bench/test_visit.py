"""`python -m bench visit` at its smallest size, so that a change of the pages cannot break it unnoticed."""

from __future__ import annotations

from pathlib import Path

from bench.commands.visit import tables
from bench.visit.measure import Run, measure
from bench.visit.visitors import MIX, plan


def test_a_guest_and_a_customer_browse_and_buy_through_the_pages(tmp_path: Path) -> None:
    kinds = [(one.has_cart, one.is_signed_in, one.buys) for one in map(plan, range(MIX))]
    assert list(map(sum, zip(*kinds, strict=True))) == [20, 10, 3]
    visits = kinds.index((True, False, True)) + 1  # up to the first guest who buys
    said: list[str] = []
    measured = measure(Run(products=4, visitors=4, warmup_s=0, window_s=0, visits_min=visits), tmp_path, said.append)
    assert measured.operations == visits
    assert "checks of 2 orders" in said[-1]
    assert measured.cpu_us_per_op["pages"] > 0
    for row in ("home", "category", "search", "product", "image", "order and pay", "load"):
        assert f"| {row} " in tables(measured)
