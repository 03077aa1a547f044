"""Prices carts, quotes and orders from the shop's tables and a coupon. Pure: the caller supplies the time."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.currencies import format_amount
from services.contracts.decisions import Decision
from services.contracts.price_tables import (
    CountriesBody,
    Coupon,
    PriceTables,
    ShippingOption,
    ShippingRate,
    shipping_options,
)
from services.contracts.prices import STANDARD_CLASS, UNTAXED_CLASS, PriceMode, ShippingMethod
from services.orders.prices.calculation import NO_DISCOUNT, Discount, Item, PriceResult, calculate
from services.orders.records import products as catalogue
from services.orders.records.prices import VERSION_KEY
from services.shared.problems import Problem, field_problem
from services.shared.store.ids import parse_timestamp


class Policy(Struct, frozen=True, kw_only=True):
    """The facts outside the tables that decide whether the shop may sell (see `DecisionsBody`)."""

    is_new: bool = False
    is_public: bool = False
    is_invoicing: bool = False
    has_decided_invoices: bool = False

    @property
    def is_strict(self) -> bool:
        """Whether the shop refuses to sell on a setting that its owner has not decided."""
        return self.is_new and self.is_public


class Tables:
    """The price tables, indexed for lookup.

    `version` is the revision of `VERSION_KEY` when they were read. The comparison `unchanged` fails once the tables, a
    coupon or a stored part of the `policy` change.
    """

    def __init__(self, config: PriceTables, version: int, policy: Policy) -> None:
        self.config = config
        self.version = version
        self.policy = policy
        decided = {
            Decision.SHIPPING: bool(config.shipping_rates),
            Decision.TAX: bool(config.tax_rates) or config.charges_no_tax,
            Decision.INVOICES: policy.has_decided_invoices,
        }
        self.undecided = tuple(decision for decision in Decision if not decided[decision])
        self.unchanged = kvstore.unchanged(VERSION_KEY, version)
        self._prices = config.prices
        self._home = config.home or ""
        self._exports = frozenset(config.export_countries)
        self._tax: dict[tuple[str, str], list[tuple[int, int]]] = {}  # (start, rate) pairs, latest first
        for start_ms, row in sorted(
            ((_parse_ms(row.starts_at), row) for row in config.tax_rates), key=lambda pair: -pair[0]
        ):
            for country in row.countries:
                self._tax.setdefault((country, row.tax_class), []).append((start_ms, row.rate))
        starts_ms = [_parse_ms(row.starts_at) for row in config.tax_rates if row.rate]
        self.untaxed_until_ms = min(starts_ms, default=sys.maxsize) if config.charges_no_tax else 0
        self._standard_rated = {(country, row.tax_class) for row in config.standard_rated for country in row.countries}
        self._shipping: dict[str, list[ShippingRate]] = {}
        for rate in config.shipping_rates:
            for country in rate.countries:
                self._shipping.setdefault(country, []).append(rate)
        tax_countries = self._exports | {country for country, _ in self._tax}
        self._served = frozenset(self._shipping) or tax_countries
        self._served_without_shipping = tax_countries and tax_countries | self._served  # empty means all countries
        served = tuple(sorted(self._served))
        without_shipping = tuple(sorted(self._served_without_shipping))
        main_country = self._home if self._home in served or not served else served[0]
        rates = tuple(replace(row, countries=(main_country,)) for row in self.shipping_rates(main_country))
        self.countries = CountriesBody(config.home, served, config.prices, without_shipping, main_country, rates)

    def blocking_decisions(self, *, needs_shipping: bool) -> list[Decision]:
        """Return the open decisions that prevent an order."""
        if not self.policy.is_strict:
            return []
        return [decision for decision in self.undecided if needs_shipping or decision is not Decision.SHIPPING]

    def price(
        self,
        goods: Sequence[tuple[catalogue.Item, int]],
        country: str,
        discount: Discount,
        at_ms: int,
        method_id: str = "",
    ) -> PriceResult:
        """Price (product, quantity) pairs that share a currency.

        `country` defaults to the shop's country and `method_id` to the first shipping option. Raises `Problem`:
        `country_not_served`, `no_tax_rate`, `no_shipping_rate`, `shipping_method_unavailable`.
        """
        if method_id and not self._shipping:
            raise _method_unavailable()
        if not self._served:
            return calculate([Item(product.price, quantity, 0) for product, quantity in goods], self._prices, discount)
        country = country or self._home
        weights_g = [product.weight_g * quantity for product, quantity in goods if product.needs_shipping]
        served = self._served if weights_g else self._served_without_shipping
        if served and country not in served:
            raise _country_problem(
                "country_not_served", f"The shop does not deliver to {country}: see GET /v1/countries"
            )
        items = [
            Item(product.price, quantity, self._require_rate(country, product, at_ms), product.needs_shipping)
            for product, quantity in goods
        ]
        is_export = country in self._exports
        if not (weights_g and self._shipping):
            return calculate(items, self._prices, discount, country=country, is_export=is_export)
        options_for = partial(self._options, country, goods[0][0].currency, sum(weights_g), method_id)
        priced = calculate(items, self._prices, discount, lambda price: options_for(price)[0].price, country, is_export)
        chosen, options = options_for(priced.quote.subtotal - priced.quote.discount)
        method = None if chosen.method == ShippingMethod() else chosen.method
        standard_price = min(option.price for option in options if option.is_chosen or not option.method.is_pickup)
        gross = sum(part.gross for part in priced.quote.shipping)
        surcharge = gross * (chosen.price - standard_price) // (chosen.price or 1)
        quote = replace(priced.quote, shipping_method=method, shipping_surcharge=surcharge)
        return replace(priced, quote=quote, shipping_options=options)

    def tax_rate(self, country: str, tax_class: str, at_ms: int) -> int | None:
        """Return the rate for a country and tax class, or None if the owner has not decided it.

        For exports, this is the domestic rate included in gross prices.
        """
        is_export = country in self._exports
        if not self._tax or at_ms < self.untaxed_until_ms or (is_export and self._prices is PriceMode.NET):
            return 0
        scope = (self._home if is_export else country, tax_class)
        for start_ms, rate in self._tax.get(scope, ()):
            if start_ms <= at_ms:
                return rate
        if tax_class != STANDARD_CLASS and scope in self._standard_rated:
            return self.tax_rate(country, STANDARD_CLASS, at_ms)
        return 0 if tax_class == UNTAXED_CLASS else None

    def tax_period(self, at_ms: int) -> int:
        """Return a number that changes whenever a scheduled tax rate takes effect."""
        return sum(start_ms <= at_ms for rates in self._tax.values() for start_ms, _ in rates)

    def charged_rate(self, country: str, tax_class: str, at_ms: int) -> int | None:
        """Return the rate that an order pays, or None if it is rejected. `country` defaults to the shop's."""
        country = country or self._home
        rate = self.tax_rate(country, tax_class, at_ms)
        if rate is None and not self.policy.is_strict:
            return self.tax_rate(country, STANDARD_CLASS, at_ms)
        return rate

    def missing_tax_rates(self, tax_classes: Iterable[str], at_ms: int) -> dict[str, tuple[str, ...]]:
        """Return the countries that need a rate, for each of these classes that lacks one.

        A shop that has scheduled its first tax is asked in advance, or its sales would stop on that day.
        """
        if self.untaxed_until_ms == sys.maxsize:
            return {}
        at_ms = max(at_ms, self.untaxed_until_ms)
        missing: defaultdict[str, set[str]] = defaultdict(set)
        for tax_class in tax_classes:
            for destination in self._served_without_shipping:
                if self.tax_rate(destination, tax_class, at_ms) is None:
                    country = self._home if destination in self._exports else destination
                    missing[STANDARD_CLASS if (country, tax_class) in self._standard_rated else tax_class].add(country)
        return {tax_class: tuple(sorted(missing[tax_class])) for tax_class in sorted(missing)}

    def shipping_rates(self, country: str) -> Sequence[ShippingRate]:
        return self._shipping.get(country, ())

    def _require_rate(self, country: str, product: catalogue.Item, at_ms: int) -> int:
        if (rate := self.charged_rate(country, product.tax_class, at_ms)) is not None:
            return rate
        detail = f"No {product.tax_class} tax rate is configured for {country}"
        raise _country_problem("no_tax_rate", f"{detail}: remove {product.sku}, or contact the shop")

    def _options(
        self, country: str, currency: str, weight_g: int, method_id: str, goods_total: int
    ) -> tuple[ShippingOption, tuple[ShippingOption, ...]]:
        options = shipping_options(self._shipping[country], currency, weight_g, goods_total, method_id)
        for option in options:
            if option.is_chosen:
                return option, options
        if options:
            raise _method_unavailable()
        detail = f"No shipping rate to {country} fits this order ({weight_g} g, {format_amount(goods_total, currency)})"
        raise _country_problem("no_shipping_rate", f"{detail}: change the order, or contact the shop")


class Offer(Struct, frozen=True):
    """A coupon with its dates parsed. `ends_ms` is 0 if it never expires."""

    coupon: Coupon
    discount: Discount
    starts_ms: int
    ends_ms: int

    @classmethod
    def from_coupon(cls, coupon: Coupon) -> Offer:
        discount = Discount(coupon.code, coupon.percent, coupon.amount)
        return cls(coupon, discount, _parse_ms(coupon.starts_at), _parse_ms(coupon.ends_at))

    def is_published(self, at_ms: int) -> bool:
        """Return whether customers may learn that the coupon exists."""
        return self.coupon.is_active and self.starts_ms <= at_ms


class Terms(Struct, frozen=True):
    """A consistent snapshot of the tables and one coupon.

    `code` is the customer's input in upper case, or empty. `offer` is None if the coupon does not exist. `uses` and
    `customer_uses` are 0 if they were not read.
    """

    tables: Tables
    code: str = ""
    offer: Offer | None = None
    uses: int = 0
    customer_uses: int = 0

    def price(
        self,
        goods: Sequence[tuple[catalogue.Item, int]],
        country: str,
        at_ms: int,
        method_id: str = "",
        *,
        has_account: bool,
    ) -> PriceResult:
        """Price the goods with the coupon applied.

        Raises `Problem`: `coupon_unknown`, `coupon_expired`, `coupon_used_up`, `coupon_needs_account`,
        `coupon_not_applicable`, `shop_not_set_up`, and those of `Tables.price`.
        """
        if self.tables.undecided:
            needs_shipping = any(product.needs_shipping for product, _ in goods)
            if blocking := self.tables.blocking_decisions(needs_shipping=needs_shipping):
                raise Problem("shop_not_set_up", f"The owner must first decide at /staff/setup: {', '.join(blocking)}")
        if not self.code:
            return self.tables.price(goods, country, NO_DISCOUNT, at_ms, method_id)
        offer = self.offer
        currency = goods[0][0].currency
        if offer is None or not offer.is_published(at_ms):
            raise coupon_problem("coupon_unknown", "There is no such coupon: check the code")
        coupon = offer.coupon
        if 0 < offer.ends_ms <= at_ms:
            raise coupon_problem("coupon_expired", f"The coupon expired at {coupon.ends_at}: order without it")
        if 0 < coupon.limit <= self.uses or 0 < coupon.customer_limit <= self.customer_uses:
            raise coupon_exhausted(by_customer=not 0 < coupon.limit <= self.uses)
        if coupon.customer_limit and not has_account:  # a guest could order again under another name
            raise coupon_problem("coupon_needs_account", "This coupon has a per-customer limit: sign in to use it")
        if coupon.currency not in (None, currency):
            raise coupon_problem("coupon_not_applicable", f"This coupon is for orders in {coupon.currency}")
        priced = self.tables.price(goods, country, offer.discount, at_ms, method_id)
        if priced.quote.subtotal < coupon.goods_min:
            detail = f"This coupon requires a subtotal of at least {format_amount(coupon.goods_min, currency)}"
            raise coupon_problem("coupon_not_applicable", detail)
        return priced


def coupon_problem(code: str, detail: str) -> Problem:
    return field_problem("/coupon", code, detail, problem=code)


def coupon_exhausted(*, by_customer: bool) -> Problem:
    detail = "You have reached your limit for this coupon" if by_customer else "The coupon is used up"
    return coupon_problem("coupon_used_up", f"{detail}: order without it")


def coupon_needs_online_payment() -> Problem:
    detail = "Too many unpaid orders hold this coupon: pay online, order without it, or try again later"
    return coupon_problem("coupon_needs_online_payment", detail)


def _method_unavailable() -> Problem:
    code = "shipping_method_unavailable"
    detail = "This shipping method has changed or does not apply to this order: request a new quote"
    return field_problem("/shipping_method", code, detail, problem=code)


def _country_problem(code: str, detail: str) -> Problem:
    return field_problem("/ship_to/country", code, detail, problem=code)


def _parse_ms(timestamp: str | None) -> int:
    return (timestamp and parse_timestamp(timestamp)) or 0
