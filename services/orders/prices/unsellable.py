"""Reports which variants cannot be bought and why, using the same pricing code as an order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

import kvstore
from services.contracts.catalogue.obstacles import Obstacle, ObstacleCode, Survey
from services.contracts.decisions import Decision, DecisionsBody
from services.contracts.prices import STANDARD_CLASS, UNTAXED_CLASS
from services.orders.prices.calculation import NO_DISCOUNT
from services.orders.prices.pricing import Pricing
from services.orders.prices.tables_and_coupons import Tables
from services.orders.records.products import (
    ITEMS,
    PRODUCTS_CHANGED,
    Item,
    available_units,
    decode_item,
    item_key,
    on_hand_key,
)
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.records import revision_of

_OBSTACLES_MAX: Final = 50  # an import may use a different tax class in every row; any excess is grouped by code
_LISTED_SKUS_MAX: Final = 50  # only untaxed SKUs are listed; the rest can be found in the product export
_WEIGHTLESS_SKUS_MAX: Final = 10  # examples, since the product export has all weights
_PAGE_SIZE: Final = 500  # bounds how long the event loop is blocked
_SAMPLE_PAGES: Final = 4  # under 0.2 s of CPU, spent again after a product or the tables change
_STOCK_PROBE_SIZE: Final = 25  # in most shops, at least one of them is in stock


class Surveyor:
    """Accumulates variant statistics in `survey`, and the `tax_classes` and `weightless_skus` on sale.

    `can_pay` receives an amount and a currency.
    """

    def __init__(self, tables: Tables, survey: Survey, can_pay: Callable[[int, str], bool] | None = None) -> None:
        self.survey = replace(survey, obstacles=[replace(obstacle) for obstacle in survey.obstacles])
        self.tax_classes = {STANDARD_CLASS}  # the default of new products
        self.weightless_skus: list[str] = []
        self._tables = tables
        self._can_pay = can_pay
        self._at_ms = now_ms()
        self._country = tables.countries.main_country
        self._cached_country_without_rate = cache(self._country_without_rate)

    def copy(self) -> Surveyor:
        other = Surveyor(self._tables, self.survey, self._can_pay)
        other.tax_classes |= self.tax_classes
        other.weightless_skus += self.weightless_skus
        return other

    def add(self, item: Item, on_hand: int) -> None:
        self.apply_stock(item, on_hand, is_buyable=self.add_in_stock(item))

    def apply_stock(self, item: Item, on_hand: int, *, is_buyable: bool) -> None:
        """Correct the survey if a variant is sold out. `is_buyable` is what `add_in_stock` returned for it."""
        if _is_sold_out(item, on_hand):
            self._count(item, "sold_out")
            self.survey.buyable -= is_buyable

    def add_in_stock(self, item: Item) -> bool:
        """Count a variant as if it were in stock, and return whether it could then be bought."""
        self.survey.variants += 1
        if not item.is_active:
            self._count(item, "not_for_sale")
            return False
        self.tax_classes.add(item.tax_class)
        if item.needs_shipping and not item.weight_g:
            self.weightless_skus.append(item.sku)
        if country := self._cached_country_without_rate(item.tax_class):
            is_blocked = self._tables.charged_rate(country, item.tax_class, self._at_ms) is None
            self._count(item, "no_tax_rate" if is_blocked else "standard_rate", item.tax_class, country)
        if self._is_untaxed(item.tax_class):
            self._count(item, "untaxed")
        if is_shop_closed := bool(self._tables.blocking_decisions(needs_shipping=False)):
            self._count(item, "shop_not_set_up")
        if Decision.SHIPPING in self._tables.blocking_decisions(needs_shipping=item.needs_shipping):
            self._count(item, "no_shipping_currency", item.currency, self._country)
            return False
        try:
            total = self._tables.price([(item, 1)], self._country, NO_DISCOUNT, self._at_ms).total
        except Problem as problem:
            if problem.code == "no_shipping_rate":  # a missing tax rate is counted above
                self._count(item, self._shipping_obstacle(item), item.currency, self._country)
            return False
        if total and self._can_pay is not None and not self._can_pay(total, item.currency):
            self._count(item, "no_payment", item.currency)
            return False
        self.survey.buyable += not is_shop_closed
        return not is_shop_closed

    def _is_untaxed(self, tax_class: str) -> bool:
        if not self._tables.config.tax_rates:  # products are usually imported before the rates are set up
            return tax_class == UNTAXED_CLASS
        rate, standard = (
            self._tables.tax_rate(self._country, name, self._at_ms) for name in (tax_class, STANDARD_CLASS)
        )
        return rate == 0 and standard != 0

    def _country_without_rate(self, tax_class: str) -> str:
        countries = (self._country, *self._tables.countries.served_without_shipping)
        return next(
            (country for country in countries if self._tables.tax_rate(country, tax_class, self._at_ms) is None), ""
        )

    def _shipping_obstacle(self, item: Item) -> ObstacleCode:
        rows = [row for row in self._tables.shipping_rates(self._country) if row.currency == item.currency]
        if any(item.weight_g <= (row.weight_max_g or item.weight_g) for row in rows):
            return "below_least_price"
        return "too_heavy" if rows else "no_shipping_currency"

    def _count(self, item: Item, code: ObstacleCode, value: str = "", country: str = "") -> None:
        obstacles = self.survey.obstacles
        skus = (item.sku,) if code == "untaxed" else ()
        is_full = len(obstacles) >= _OBSTACLES_MAX
        for obstacle in obstacles:
            if obstacle.code == code and (obstacle.value == value or (is_full and not obstacle.value)):
                obstacle.variants, obstacle.skus = obstacle.variants + 1, (obstacle.skus + skus)[:_LISTED_SKUS_MAX]
                return
        obstacles.append(Obstacle(code, "" if is_full else value, country, item.sku, skus=skus))


class _Variant(NamedTuple):
    item: Item
    is_buyable: bool  # if it is in stock


class _Sample(NamedTuple):
    """The first items, surveyed as if they were in stock. `next_key` is empty if the catalogue has no others."""

    version: tuple[int, int, int]  # of the products, the tables and the tax rates in force
    surveyor: Surveyor
    variants: list[_Variant]
    next_key: bytes


class ShopSurvey:
    """Surveys the catalogue. One instance per process.

    A large catalogue is sampled: the first `_SAMPLE_PAGES` pages, plus the `boundary_items`, which are the most likely
    to lack a tax rate, a shipping rate or a payment method.

    The priced pages are cached, and one small read validates them. Stock changes with every sale, so it is not cached.
    """

    def __init__(
        self,
        store: kvstore.Client,
        pricing: Pricing,
        boundary_items: Callable[[], Awaitable[list[Item]]],
        *,
        has_order_units: bool,
    ) -> None:
        self._store = store
        self._pricing = pricing
        self._has_order_units = has_order_units
        self._extreme_items = boundary_items
        self._sample: _Sample | None = None

    async def read(self, can_pay: Callable[[int, str], bool], *, count_sold_out: bool) -> tuple[Survey, DecisionsBody]:
        """Return which variants can be bought, and what the owner has yet to decide.

        The answers of `can_pay` must not change. Without `count_sold_out`, all variants may count as in stock, provided
        that at least one can really be bought.
        """
        tables, sample = await self._read_sample(can_pay)
        surveyor = sample.surveyor.copy()
        variants = sample.variants
        if sample.next_key:
            outliers = {item.sku: item for item in await self._extreme_items() if item_key(item.sku) >= sample.next_key}
            variants = variants + _add_items(surveyor, outliers.values())
            surveyor.survey.is_sample = True
        if count_sold_out or (surveyor.survey.buyable and not await self._has_buyable(variants)):
            levels = await self._read_stock([item for item, _ in variants])
            for (item, is_buyable), on_hand in zip(variants, levels, strict=True):
                surveyor.apply_stock(item, on_hand, is_buyable=is_buyable)
        policy = tables.policy
        has_weight_limit = any(row.weight_max_g for row in tables.config.shipping_rates)
        return surveyor.survey, DecisionsBody(
            tables.undecided,
            tables.missing_tax_rates(surveyor.tax_classes, now_ms()),
            tuple(surveyor.weightless_skus[:_WEIGHTLESS_SKUS_MAX]) if has_weight_limit else (),
            are_required=policy.is_new,
            is_public=policy.is_public,
            needs_order_units=policy.is_public and not policy.is_new and not self._has_order_units,
            is_tax_deferred=now_ms() < tables.untaxed_until_ms,
        )

    async def _read_sample(self, can_pay: Callable[[int, str], bool]) -> tuple[Tables, _Sample]:
        """Return the current tables and the first items, which are priced again only after a relevant change."""
        tables, [products_marker] = await self._pricing.read_tables([PRODUCTS_CHANGED])
        version = (revision_of(products_marker), tables.version, tables.tax_period(now_ms()))
        if self._sample is None or self._sample.version != version:
            surveyor = Surveyor(tables, Survey(), can_pay)
            variants: list[_Variant] = []
            start = ITEMS
            for _ in range(_SAMPLE_PAGES):
                page = await self._store.range(start, kvstore.prefix_end(ITEMS), limit=_PAGE_SIZE)
                variants += _add_items(surveyor, (decode_item(record.value) for record in page.records))
                start = kvstore.key_after(page.records[-1].key) if page.more else b""
                if not start:
                    break
            self._sample = _Sample(version, surveyor, variants, start)
        return tables, self._sample

    async def _has_buyable(self, variants: list[_Variant]) -> bool:
        """Return whether one of the first variants without another obstacle is in stock."""
        items = list(islice((item for item, is_buyable in variants if is_buyable), _STOCK_PROBE_SIZE))
        return not all(map(_is_sold_out, items, await self._read_stock(items)))

    async def _read_stock(self, items: list[Item]) -> list[int]:
        return list(map(available_units, await self._store.get_many(on_hand_key(item.sku) for item in items)))


def _add_items(surveyor: Surveyor, items: Iterable[Item]) -> list[_Variant]:
    return [_Variant(item, surveyor.add_in_stock(item)) for item in items if not item.is_removed]


def _is_sold_out(item: Item, on_hand: int) -> bool:
    return item.is_active and item.is_counted and on_hand < 1
