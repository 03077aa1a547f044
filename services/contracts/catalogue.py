"""The answers about products and their stock, and the limits that a client has to know."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.shared.store.ids import Timestamp

ONE_SKU: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"  # a regular expression
QUANTITY_MAX: Final = 1_000_000  # of one product, in a cart or an order
PICTURE_BYTES_MAX: Final = 8 * 1024 * 1024  # of an upload: enough for a photo from a phone


class ProductBody(Struct, frozen=True, omit_defaults=True):
    """A product. If there is no `customer_limit`, the general limits of the shop apply. If the product has a picture,
    `picture` is a short hash of it. `weight_g` is in grams."""

    sku: str
    name: str
    price: int
    currency: str
    description: str
    category: str
    tax_class: str
    is_active: bool
    created_at: Timestamp
    updated_at: Timestamp
    customer_limit: int = 0
    picture: str = ""
    weight_g: int = 0


class CategoryBody(Struct, frozen=True):
    """A category. `name` is the `category` of its products."""

    name: str


class AvailabilityBody(Struct, frozen=True):
    """The stock of a product, for customers: how many pieces can be sold."""

    sku: str
    available: int


class AdjustmentBody(Struct, frozen=True):
    """A change of the stock on hand that staff made. `user_id` is the member of staff, or 0 for a command of the
    operator."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_at: Timestamp
