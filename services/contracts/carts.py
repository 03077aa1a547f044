"""Response bodies for carts and quotes."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from services.contracts.price_tables import ShippingOption
from services.contracts.prices import Quote
from services.shared.store.ids import Timestamp

# The secret id of a guest's cart.
GUEST_CART_HEADER: Final = "Guest-Cart-Id"


class CartState(StrEnum):
    ACTIVE = "active"
    ORDERED = "ordered"


class LineProblem(StrEnum):
    """Why a line cannot currently be ordered. Placing the order would fail with the same code."""

    PRODUCT_UNAVAILABLE = "product_unavailable"
    PRODUCT_CHANGED = "product_changed"
    MIXED_CURRENCIES = "mixed_currencies"
    TOTAL_TOO_LARGE = "total_too_large"
    TOO_MANY_PIECES = "too_many_pieces"
    INSUFFICIENT_STOCK = "insufficient_stock"


class QuoteProblem(StrEnum):
    """Why the goods cannot be ordered for this country or with this coupon. An order would fail with the same code.

    For `coupon_*` problems, prices are calculated without the coupon. For the others, there is no total.
    """

    SHOP_NOT_SET_UP = "shop_not_set_up"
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
    """A product in a cart, with its current name and price.

    - `total`: unit price × quantity, or null if the product has no price in the cart's currency.
    - `available`: the units that can be ordered, or null if stock is not tracked.
    - `picture`: the hash of the product's image, if any.
    - `product_id`: omitted if the product is not for sale.
    - `max_quantity`: the limit per order. Omitted unless the problem is `too_many_pieces`.
    - `is_limited_release`: the checkout should start with `POST /v1/places`. Omitted if false.
    - `lacks_tax_rate`: this product causes the problem `no_tax_rate`. Omitted if false.

    The problems `product_changed` and `mixed_currencies` mean that the product has changed since it was added. Add it
    again to accept the change, using a new cart if this one contains other products in the old currency.
    """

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
    max_quantity: int = 0
    is_limited_release: bool = False
    lacks_tax_rate: bool = False


class QuoteBody(Struct, frozen=True):
    """The current price of a list of products, with the same fields as a cart.

    `currency` is taken from the first product that is for sale, or is null if there is none.
    """

    currency: str | None
    lines: tuple[CartLineBody, ...]
    total: int | None
    can_be_ordered: bool
    quote: Quote | None
    problem: QuoteProblem | None
    shipping_options: tuple[ShippingOption, ...] = ()
    can_be_reserved: bool = True


class CartBody(Struct, frozen=True):
    """A cart.

    - `total`, `quote`: the price including tax, shipping and any coupon, and its breakdown. Both are null if the cart
      cannot be priced.
    - `can_be_ordered`: true if the cart is active, is not empty and has no problems.
    - `can_be_reserved`: false if an order paid by bank transfer or cash on delivery would not reserve its goods.

    `currency` and `quote` are null while the cart is empty.
    """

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
    can_be_reserved: bool = True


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
