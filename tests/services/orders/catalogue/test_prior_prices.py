"""The prior price is the lowest price in the 30 days before a reduction."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from services.orders.catalogue.inputs import ProductInput, VariantInput, build_product, to_input
from services.orders.catalogue.prior_prices import PAST_PRICES_MAX, with_confirmed_prices
from services.orders.records.products import Product

DAY_MS = 24 * 3600 * 1000


def set_price(before: Product | None, day: int, price: int, former_price: int = 0, is_active: bool = True) -> Product:
    product_input = ProductInput(
        "Tea", "EUR", (VariantInput("tea", price, former_price=former_price),), is_active=is_active
    )
    return build_product(product_input, before, 1, (1000 + day) * DAY_MS, 0)


@pytest.mark.parametrize(
    ("steps", "prior_price", "price_to_confirm"),
    [
        ([(0, 100), (1, 80, 100)], 100, 0),
        ([(0, 100), (40, 150), (47, 80, 150)], 100, 0),  # raised just before the sale
        ([(0, 100), (40, 150), (71, 80, 150)], 150, 0),
        ([(0, 100), (40, 80, 100), (80, 60, 80)], 100, 0),  # progressive reduction
        ([(0, 100), (40, 80, 100), (45, 80), (50, 60, 100)], 80, 0),  # two separate sales
        ([(0, 100), (40, 80, 100), (45, 90, 100)], 0, 0),
        ([(0, 100), (40, 80, 100), (45, 100), (50, 90, 100)], 0, 0),
        ([(0, 100), (40, 80), (40, 80, 100)], 100, 0),  # saved in two steps
        ([(0, 100), (40, 80), (50, 80, 100)], 0, 0),
        ([(0, 0), (1, 100), (2, 80, 100)], 0, 0),
        ([(0, 80, 100), (1, 70, 100)], 0, 100),
        ([(0, 200, 0, False), (40, 80, 200)], 0, 200),  # nobody could buy the draft
        ([(0, 70), (40, 70, 0, False), (41, 80, 200)], 0, 0),
    ],
)
def test_prior_price_is_derived_from_price_history(
    steps: list[tuple[int, ...]], prior_price: int, price_to_confirm: int
) -> None:
    product = None
    for step in steps:
        product = set_price(product, *step)
    assert (product.variants[0].prior_price, product.variants[0].price_to_confirm) == (prior_price, price_to_confirm)
    assert build_product(to_input(product), product, 0, 2000 * DAY_MS, 0) is product


def test_legacy_product_needs_confirmation_without_30_days_of_history() -> None:
    new = set_price(None, 0, 100)
    old = replace(new, variants=(replace(new.variants[0], history=None),))
    assert set_price(old, 31, 80, 100).variants[0].prior_price == 100
    reduced = set_price(old, 5, 80, 150)
    assert reduced.variants[0].prior_price == 0
    confirmed = with_confirmed_prices(reduced)
    assert [product.variants[0].prior_price for product in (confirmed, set_price(confirmed, 6, 70, 150))] == [100, 100]
    assert set_price(confirmed, 6, 80, 90).variants[0].prior_price == 0


def test_bounded_history_never_overstates_the_prior_price() -> None:
    rng = Random(1)
    product = set_price(None, 0, 500)
    prices = {0: 500}
    for day in range(1, 400):
        prices[day] = prices[day - 1] + rng.choice((0, 3, 5, 9, -20))
        product = set_price(product, day, prices[day])
        assert len(product.variants[0].history.past) <= PAST_PRICES_MAX
        lowest = min(prices[past_day] for past_day in range(max(0, day - 29), day + 1))
        assert 0 < set_price(product, day + 1, 1, 9999).variants[0].prior_price <= lowest
