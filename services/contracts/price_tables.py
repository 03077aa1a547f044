"""The shop's tables of tax rates and shipping costs, and its coupons. Amounts are in minor units."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.contracts.prices import PriceMode
from services.shared.store.ids import Timestamp

ONE_CODE: Final = r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}"  # of a coupon; a regular expression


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
    `weight_max_g` grams, and cost at least `goods_min` after the discount. Of the rows that fit, the cheapest
    counts."""

    countries: tuple[str, ...]
    currency: str
    price: int
    weight_max_g: int | None = None
    goods_min: int = 0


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
    `served_without_shipping` takes the place of `served` if none of the goods needs shipping."""

    home: str | None
    served: tuple[str, ...]
    prices: PriceMode
    served_without_shipping: tuple[str, ...] = ()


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
