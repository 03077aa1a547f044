"""What EU law requires of a catalogue: manufacturers, confirmed prior prices, and a list of what is still missing."""

from __future__ import annotations

from msgspec import Struct


class Business(Struct, frozen=True):
    """A company or a sole trader. `address` is one line. `electronic_address` is an email address or a website."""

    name: str
    address: str
    country: str
    electronic_address: str


class Manufacturer(Business, frozen=True):
    """The manufacturer of a brand. One outside the EU has a `responsible_person` inside it."""

    responsible_person: Business | None = None


class BrandBody(Struct, frozen=True):
    """A brand, and the number of its products that are for sale and need shipping. The empty brand stands for the
    products that have none."""

    brand: str
    products: int
    has_manufacturer: bool


class UnconfirmedPrice(Struct, frozen=True):
    """A reduced variant whose `prior_price` is crossed out once staff have confirmed it."""

    product_id: int
    name: str
    currency: str
    price: int
    prior_price: int


class UnconfirmedPrices(Struct, frozen=True):
    """The first unconfirmed prices, of `products` products in all, as of the store's `revision`."""

    data: list[UnconfirmedPrice]
    products: int
    revision: int


class ConfirmedPrices(Struct, frozen=True):
    """The number of `products` that were confirmed. If `next_after` is not null, send it as `after` to continue."""

    products: int
    next_after: int | None


class EuDuties(Struct, frozen=True):
    """What a shop in the EU still lacks. The numbers count products for sale, and are null while the search index of
    the responding process is being filled. Consumers must not be shown net prices."""

    without_manufacturer: int | None
    with_unconfirmed_price: int | None
    has_guarantee_notice: bool
    has_net_prices: bool
