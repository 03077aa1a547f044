"""Catalogue data required by EU law: manufacturers, confirmed prior prices, and a summary of what is missing."""

from __future__ import annotations

from msgspec import Struct


class Business(Struct, frozen=True):
    """A company or a sole trader. `address` is one line. `electronic_address` is an email address or a website."""

    name: str
    address: str
    country: str
    electronic_address: str


class Manufacturer(Business, frozen=True):
    """A brand's manufacturer. Manufacturers outside the EU need a `responsible_person` within it."""

    responsible_person: Business | None = None


class BrandBody(Struct, frozen=True):
    """A brand, with the number of its shippable products for sale. An empty `brand` covers unbranded products."""

    brand: str
    products: int
    has_manufacturer: bool


class UnconfirmedPrice(Struct, frozen=True):
    """A discounted variant, whose `prior_price` is shown struck through once staff confirm it."""

    product_id: int
    name: str
    currency: str
    price: int
    prior_price: int


class UnconfirmedPrices(Struct, frozen=True):
    """The first unconfirmed prices as of `revision`. `products` is the total number of products affected."""

    data: list[UnconfirmedPrice]
    products: int
    revision: int


class ConfirmedPrices(Struct, frozen=True):
    """The number of `products` that were confirmed. If `next_after` is not null, send it as `after` to continue."""

    products: int
    next_after: int | None


class EuDuties(Struct, frozen=True):
    """The EU requirements that the shop has yet to meet.

    The counts cover products for sale, and are null while the responding process is building its search index.
    `has_net_prices` is a violation because consumers must be shown prices including tax.
    """

    without_manufacturer: int | None
    with_unconfirmed_price: int | None
    has_guarantee_notice: bool
    has_net_prices: bool
