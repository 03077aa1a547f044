"""The shop's tables of tax rates and shipping costs, and its coupons. Amounts are in minor units."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from msgspec import Struct, json

from services.contracts.prices import PriceMode, ShippingMethod
from services.shared.store.ids import Timestamp

ONE_CODE: Final = r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}"  # of a coupon; a regular expression
METHOD_ID: Final = r"[0-9a-f]{16}"  # of a `ShippingOption`


class TaxRate(Struct, frozen=True):
    """The tax on products of `tax_class` that go to one of `countries`. `rate` is in thousandths of a percent. It holds
    from `starts_at` until a later row for the same country and class begins. Without `starts_at`, it has always
    held."""

    countries: tuple[str, ...]
    tax_class: str
    rate: int
    starts_at: Timestamp | None = None


class ShippingRate(Struct, frozen=True):
    """The `price` of shipping an order in `currency` to one of `countries`. The row fits if the goods weigh at most
    `weight_max_g` grams, and cost at least `goods_min` after the discount. Rows with the same `name` and
    `is_pickup` are the rates of one shipping method, and the cheapest that fits applies. `ShippingMethod` describes
    the last five fields."""

    countries: tuple[str, ...]
    currency: str
    price: int
    weight_max_g: int | None = None
    goods_min: int = 0
    name: str = ""
    days_min: int = 0
    days_max: int = 0
    is_pickup: bool = False
    details: str = ""

    @property
    def method(self) -> ShippingMethod:
        return ShippingMethod(self.name, self.days_min, self.days_max, self.is_pickup, self.details)


class ShippingOption(Struct, frozen=True, gc=False):
    """A shipping method that the customer can choose, and its `price` for these goods. To choose it, send `id` as
    `shipping_method`. The id changes whenever `method` does, so an order never gets a delivery time that the customer
    has not seen. `is_chosen` is true for the option that the figures include."""

    id: str
    price: int
    method: ShippingMethod
    is_chosen: bool


def shipping_options(
    rates: Iterable[ShippingRate], currency: str, weight_g: int, goods: int, chosen_id: str = ""
) -> tuple[ShippingOption, ...]:
    """Return the methods that fit an order: the cheapest first, but pickups last. `rates` are those of one country, and
    `goods` is the price after the discount. Without `chosen_id`, the first one is chosen."""
    cheapest: dict[tuple[str, bool], ShippingRate] = {}
    for row in sorted(rates, key=lambda row: (row.is_pickup, row.price)):
        if row.currency == currency and goods >= row.goods_min and weight_g <= (row.weight_max_g or weight_g):
            cheapest.setdefault((row.name, row.is_pickup), row)
    options: list[ShippingOption] = []
    for row in cheapest.values():
        method_id = _id_of(method := row.method)
        options.append(
            ShippingOption(method_id, row.price, method, method_id == chosen_id if chosen_id else not options)
        )
    return tuple(options)


@lru_cache(1024)  # twice the rows that a table may have
def _id_of(method: ShippingMethod) -> str:
    return hashlib.blake2b(json.encode(method), digest_size=8).hexdigest()


class PriceTables(Struct, frozen=True):
    """All tables. `home` is the shop's own country. Sales to `export_countries` have no tax. Without `tax_rates` no
    sale has tax. Without `shipping_rates` shipping is free, and to all countries. If a country has no rate for a tax
    class, its standard rate applies, and 0 for the class `zero`."""

    prices: PriceMode = PriceMode.GROSS
    home: str | None = None
    tax_rates: tuple[TaxRate, ...] = ()
    export_countries: tuple[str, ...] = ()
    shipping_rates: tuple[ShippingRate, ...] = ()


class CountriesBody(Struct, frozen=True):
    """`home` is the shop's own country: it is assumed if a request names none. `served` are the countries to which the
    shop sells, or empty for all. `prices` says whether the prices of products include tax.
    `served_without_shipping` takes the place of `served` if none of the goods needs shipping. `main_country` is `home`,
    or the first served country if the shop does not deliver at home, and `main_rates` are its shipping rates."""

    home: str | None
    served: tuple[str, ...]
    prices: PriceMode
    served_without_shipping: tuple[str, ...] = ()
    main_country: str = ""
    main_rates: tuple[ShippingRate, ...] = ()

    def shipping_for(self, currency: str, weight_g: int, price: int) -> tuple[ShippingOption, ...]:
        """Return the shipping methods for one product to `main_country`."""
        return shipping_options(self.main_rates, currency, weight_g, price)


class Coupon(Struct, frozen=True):
    """A coupon takes `percent` or `amount` off the goods, if they cost at least `goods_min`. It holds from `starts_at`
    until just before `ends_at`. With a `currency`, it is only for orders in that currency. `limit` is the most orders
    that may have it, and `customer_limit` the most of one customer. 0 means no limit."""

    code: str
    percent: int = 0
    amount: int = 0
    currency: str | None = None
    goods_min: int = 0
    starts_at: Timestamp | None = None
    ends_at: Timestamp | None = None
    limit: int = 0
    customer_limit: int = 0
    is_active: bool = True


class CouponBody(Coupon, frozen=True):
    """A coupon. `used` counts the orders that have it, without those that were cancelled or have expired."""

    used: int = 0
