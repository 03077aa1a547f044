"""The responses about carts."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from services.contracts.price_tables import ShippingOption
from services.contracts.prices import Quote
from services.shared.store.ids import Timestamp


class CartState(StrEnum):
    ACTIVE = "active"
    ORDERED = "ordered"


class LineProblem(StrEnum):
    """Why a line cannot be ordered now. An order of the cart would be refused with the same code."""

    PRODUCT_UNAVAILABLE = "product_unavailable"
    PRODUCT_CHANGED = "product_changed"
    MIXED_CURRENCIES = "mixed_currencies"
    TOTAL_TOO_LARGE = "total_too_large"
    TOO_MANY_PIECES = "too_many_pieces"
    INSUFFICIENT_STOCK = "insufficient_stock"


class QuoteProblem(StrEnum):
    """Why the goods cannot be ordered to this country, or with this coupon. An order would be refused with the same
    code. With the first four there is no total. With the others, the figures are those without the coupon."""

    COUNTRY_NOT_SERVED = "country_not_served"
    NO_TAX_RATE = "no_tax_rate"
    NO_SHIPPING_RATE = "no_shipping_rate"
    SHIPPING_METHOD_UNAVAILABLE = "shipping_method_unavailable"
    COUPON_UNKNOWN = "coupon_unknown"
    COUPON_EXPIRED = "coupon_expired"
    COUPON_USED_UP = "coupon_used_up"
    COUPON_NOT_APPLICABLE = "coupon_not_applicable"
    COUPON_NEEDS_ACCOUNT = "coupon_needs_account"
    COUPON_THROTTLED = "coupon_throttled"


class CartLineBody(Struct, frozen=True, omit_defaults=True):
    """One product in a cart. `name`, `unit_price` and `currency` are those of this moment. `total` is unit price ×
    quantity, or null if the product has no price in the cart's currency. `available` is the number of units that can
    be ordered now, or null if the stock is not counted. If the product has an image, `picture` is its hash. If it is
    not for sale, there is no `product_id`.

    The problems `product_changed` and `mixed_currencies` mean that the shop has changed the product since it was put
    into the cart. To order the changed product, put it into the cart again. If the cart has other products in the old
    currency, use another cart."""

    sku: str
    quantity: int
    name: str
    unit_price: int | None
    currency: str | None
    total: int | None
    available: int | None
    problem: LineProblem | None
    picture: str = ""
    product_id: int = 0
    needs_shipping: bool = True
    net_quantity: str = ""


class QuoteBody(Struct, frozen=True):
    """The price of some goods at this moment. The fields are those of a cart with these lines. `currency` is that of
    the first product that is for sale, or null."""

    currency: str | None
    lines: tuple[CartLineBody, ...]
    total: int | None
    can_be_ordered: bool
    quote: Quote | None
    problem: QuoteProblem | None
    shipping_options: tuple[ShippingOption, ...] = ()


class CartBody(Struct, frozen=True):
    """A cart. `total` is what an order of it would cost, with tax, shipping and the coupon. `quote` says how that comes
    about. Both are null if there is no such price. `can_be_ordered` is true if the cart is active and has lines, and
    there is no problem. `currency` and `quote` are null while there are no lines."""

    id: int
    user_id: int
    state: CartState
    version: int
    currency: str | None
    lines: tuple[CartLineBody, ...]
    total: int | None
    can_be_ordered: bool
    quote: Quote | None
    problem: QuoteProblem | None
    order_id: int | None
    created_at: Timestamp
    updated_at: Timestamp
    shipping_options: tuple[ShippingOption, ...] = ()


class CartItemBody(Struct, frozen=True):
    """A cart in a list, without its lines and prices."""

    id: int
    state: CartState
    version: int
    currency: str | None
    line_count: int
    order_id: int | None
    created_at: Timestamp
    updated_at: Timestamp
