"""Product and stock records and their keys. Records are JSON, with the format version in `v`.

| key, after `orders/` | holds |
|---|---|
| `product/{id}` | `Product`, with its variants |
| `product-changed` | empty. Rewritten with every product, so that the search index can check its freshness |
| `handle/{handle}` | the id of the product with this handle |
| `former-handle/{handle}` | the id of the product that last used this handle, here or before it was imported |
| `item/{sku in lower case}/{sku}` | `Item`: everything a sale needs to know about a variant |
| `release-start/{starts_at}/{id}` | the product's start time by SKU: index for the buyers' queue |
| `category/{id}` | `Category` |
| `former-category/{id}` | `CategoryHistory` of a category that was renamed, moved or deleted |
| `picture/{hash}/small`, `picture/{hash}/large` | a WebP file |
| `picture/{hash}/of/{id}` | empty: index of the products that use this image |
| `units/{sku}/on_hand`, `…/reserved`, `…/total` | the stock counters: see `stock.py` |
| `units/{sku}/shrinkage` | the number of units removed by stock counts. Written by every such correction |
| `discarded-stock/{sku}` | empty. Rewritten when the SKU's stock is discarded: see `catalogue/discarded_stock.py` |
| `stock-discarded` | empty. Rewritten with any of those, so that an order needs only one comparison |
| `stock/{sku}/adjustment/{inverted id}` | `Adjustment`: a manual change to `on_hand`, newest first |

In keys, slashes and percent signs in a SKU are escaped as `%2F` and `%25`. Products and items are never deleted. Prices
are integers in minor units (cents).
"""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import unquote

import msgspec
from msgspec import Meta, Struct

import kvstore
from services.contracts.catalogue.products import (
    ITEM_NAME_CHARS_MAX,
    PRICE_MAX,
)
from services.contracts.prices import STANDARD_CLASS
from services.shared.store.ids import ID_MAX

STOCK_MAX: Final = 2**53 - 1
DISCARD_REASON: Final = "Variant removed"

TaxClass = Annotated[
    str,
    Meta(
        max_length=32,
        pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z",
        description="A shop-defined tax class. The tax table defines a rate for each country and class.",
        examples=["standard", "reduced"],
    ),
]
Currency = Annotated[
    str, Meta(pattern=r"\A[A-Z]{3}\Z", description="Three-letter currency code (ISO 4217).", examples=["EUR"])
]
Price = Annotated[int, Meta(ge=0, le=PRICE_MAX)]

PRODUCTS: Final = b"orders/product/"
PRODUCTS_CHANGED: Final = b"orders/product-changed"  # sorts just before `PRODUCTS`, so one watch covers both
HANDLES: Final = b"orders/handle/"
FORMER_HANDLES: Final = b"orders/former-handle/"
ITEMS: Final = b"orders/item/"
SALE_STARTS: Final = b"orders/release-start/"
CATEGORIES: Final = b"orders/category/"
CATEGORY_HISTORIES: Final = b"orders/former-category/"
PICTURES: Final = b"orders/picture/"
STOCK: Final = b"orders/stock/"
UNITS: Final = b"orders/units/"
DISCARDED_STOCK: Final = b"orders/discarded-stock/"
STOCK_DISCARDED: Final = b"orders/stock-discarded"

_OPTIONS_CHARS_MAX: Final = 200  # within an item name; the rest is for the product name


class PriceHistory(Struct, frozen=True, omit_defaults=True):
    """A variant's known price history. See `catalogue/prior_prices.py` for the rules.

    - `since_ms`: when the current price took effect. Prices before `known_from_ms` are unknown.
    - `past`: earlier prices with their end times, ascending in both.
    - `lowest`: the lowest known price in the 30 days before the last change, or before a progressive reduction began.
    - `is_complete`: all prices in those 30 days are known. Otherwise `confirmed` is the price confirmed by staff, or 0.
    """

    since_ms: int
    known_from_ms: int = 0
    past: tuple[tuple[int, int], ...] = ()
    lowest: int | None = None
    is_complete: bool = False
    confirmed: int = 0


class Variant(Struct, frozen=True, omit_defaults=True):
    """A purchasable version of a product, such as one size.

    - `options`: one value per product option, empty where the option does not apply.
    - `former_price`: the price to show crossed out, or 0. EU shops show `prior_price` instead.
    - `customer_limit`: the maximum units per order, and across a customer's unpaid orders. If 0, the shop's general
      limits apply (`limits.py`).
    - `is_counted`: whether stock is tracked. An untracked variant never sells out.
    - `picture`: the hash of one of the product's images, or empty.
    - `needs_shipping`: false for services and downloads, which add nothing to the shipping cost.
    - `net_quantity`: for example "750 ml", or empty.
    - `history`: None if no earlier price is known.
    """

    sku: str
    price: int
    options: tuple[str, ...] = ()
    former_price: int = 0
    barcode: str = ""
    weight_g: int = 0
    tax_class: str = STANDARD_CLASS
    customer_limit: int = 0
    is_counted: bool = True
    is_active: bool = True
    picture: str = ""
    needs_shipping: bool = True
    net_quantity: str = ""
    history: PriceHistory | None = None

    @property
    def is_reduced(self) -> bool:
        return self.former_price > self.price

    @property
    def prior_price(self) -> int:
        """The lowest price in the 30 days before the reduction, or 0 if unknown or not above the current price."""
        if self.history is None or not self.is_reduced:
            return 0
        prior = (self.history.lowest or 0) if self.history.is_complete else self.history.confirmed
        return prior if prior > self.price else 0

    @property
    def price_to_confirm(self) -> int:
        """The `prior_price` that staff would confirm, or 0 if there is nothing to confirm."""
        history = self.history or PriceHistory(0)
        claimed = self.former_price if history.lowest is None else min(self.former_price, history.lowest)
        return claimed if claimed > self.price and not (history.is_complete or history.confirmed) else 0


class ProductImage(Struct, frozen=True, omit_defaults=True):
    """A product image. `source` is the URL or file name that it was imported from, if any."""

    hash: str
    alt: str = ""
    source: str = ""


class Product(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A product and its variants.

    - `handle`: the unique slug used in URLs and import files.
    - `description`: sanitised HTML (`descriptions.py`).
    - `category_ids`: may include deleted categories, which readers replace with their nearest remaining ancestors.
    - `options`: the attributes that distinguish variants, such as size. Without options there is a single variant.
    - `is_active`: false for drafts and archived products, which only staff can see and nobody can order.
    - `changed_by`: the staff member who last saved it, or 0 for an operator command, which is not audited.
    - `is_limited_release`: buyers need a place (`limited_releases/`), and `customer_limit` includes their paid orders.
    - `starts_at`: the `Timestamp` from which a limited release can be bought.
    """

    id: int
    handle: str
    name: str
    currency: str
    variants: tuple[Variant, ...]
    created_ms: int
    updated_ms: int
    description: str = ""
    brand: str = ""
    tags: tuple[str, ...] = ()
    category_ids: tuple[int, ...] = ()
    options: tuple[str, ...] = ()
    pictures: tuple[ProductImage, ...] = ()
    is_active: bool = True
    changed_by: int = 0
    metadata: dict[str, str] = {}
    safety_information: str = ""
    is_limited_release: bool = False
    starts_at: str | None = None


class Item(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """The only record that a sale reads and compares for a SKU. `build_item` derives it from the product.

    When a variant is removed, its item is kept with `is_removed`, because orders and stock still refer to the SKU. Any
    product may then reuse the SKU, and inherits its stock unless that is discarded.
    """

    sku: str
    product_id: int
    name: str
    price: int
    currency: str
    is_active: bool = True
    is_counted: bool = True
    customer_limit: int = 0
    tax_class: str = STANDARD_CLASS
    weight_g: int = 0
    picture: str = ""
    is_removed: bool = False
    needs_shipping: bool = True
    net_quantity: str = ""
    is_limited_release: bool = False
    starts_at: str | None = None


class Category(Struct, frozen=True, tag_field="v", tag=1):
    """A category. `parent_id` is 0 for top-level categories."""

    id: int
    name: str
    parent_id: int = 0


class CategoryHistory(Struct, frozen=True, tag_field="v", tag=1):
    """The former paths of a category, oldest first. If it was deleted, `successor_id` was its parent at the time."""

    id: int
    paths: tuple[tuple[str, ...], ...]
    successor_id: int = 0


class Adjustment(Struct, frozen=True, tag_field="v", tag=1):
    """A manual change to the stock on hand. `user_id` is 0 for an operator command."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_ms: int


decode_product = msgspec.json.Decoder(Product).decode
decode_item = msgspec.json.Decoder(Item).decode
decode_category = msgspec.json.Decoder(Category).decode
decode_category_history = msgspec.json.Decoder(CategoryHistory).decode
decode_adjustment = msgspec.json.Decoder(Adjustment).decode


def build_item(product: Product, variant: Variant) -> Item:
    """Build a variant's item, with a name such as "Hoodie (Blue, M, Logo: No)".

    Yes/no values are labelled, since they would mean nothing to a packer on their own. A long product name is truncated
    to leave room for the options.
    """
    pairs = zip(product.options, variant.options, strict=False)
    values = ", ".join(
        f"{name}: {value}" if value.lower() in ("yes", "no") else value for name, value in pairs if value
    )
    options = f" ({_truncate(values, _OPTIONS_CHARS_MAX)})" if values else ""
    return Item(
        sku=variant.sku,
        product_id=product.id,
        name=_truncate(product.name, ITEM_NAME_CHARS_MAX - len(options)) + options,
        price=variant.price,
        currency=product.currency,
        is_active=product.is_active and variant.is_active,
        is_counted=variant.is_counted,
        customer_limit=variant.customer_limit,
        tax_class=variant.tax_class,
        weight_g=variant.weight_g,
        picture=variant.picture or (product.pictures[0].hash if product.pictures else ""),
        needs_shipping=variant.needs_shipping,
        net_quantity=variant.net_quantity,
        is_limited_release=product.is_limited_release,
        starts_at=product.starts_at,
    )


def _truncate(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else text[: chars_max - 1] + "…"


def product_key(product_id: int) -> bytes:
    return b"%b%016d" % (PRODUCTS, product_id)


def handle_key(handle: str) -> bytes:
    return HANDLES + handle.encode()


def former_handle_key(handle: str) -> bytes:
    return FORMER_HANDLES + handle.encode()


def sale_start_key(starts_at: str, product_id: int) -> bytes:
    return b"%b%b/%016d" % (SALE_STARTS, starts_at.encode(), product_id)


def category_key(category_id: int) -> bytes:
    return b"%b%016d" % (CATEGORIES, category_id)


def category_history_key(category_id: int) -> bytes:
    return b"%b%016d" % (CATEGORY_HISTORIES, category_id)


def escape_sku(sku: str) -> bytes:
    return sku.replace("%", "%25").replace("/", "%2F").encode()


def unescape_sku(segment: bytes) -> str:
    return unquote(segment.decode(errors="replace"))


def item_prefix(sku: str) -> bytes:
    """Return the prefix of all items whose SKU matches `sku` case-insensitively."""
    return ITEMS + escape_sku(sku.lower()) + b"/"


def item_key(sku: str) -> bytes:
    return item_prefix(sku) + escape_sku(sku)


def image_prefix(image_hash: str) -> bytes:
    return b"%b%b/" % (PICTURES, image_hash.encode())


def image_file_key(image_hash: str, size: str) -> bytes:
    return image_prefix(image_hash) + size.encode()


def image_users_prefix(image_hash: str) -> bytes:
    return image_prefix(image_hash) + b"of/"


def image_user_key(image_hash: str, product_id: int) -> bytes:
    return b"%b%016d" % (image_users_prefix(image_hash), product_id)


def available_units(on_hand: kvstore.Record | None) -> int:
    """Return the sellable units. The counter itself is negative if a stock count found fewer units than orders hold."""
    return max(0, int(on_hand.value)) if on_hand else 0


def shrinkage_key(sku: str) -> bytes:
    return UNITS + escape_sku(sku) + b"/shrinkage"


def discarded_key(sku: str) -> bytes:
    return DISCARDED_STOCK + escape_sku(sku)


def on_hand_key(sku: str) -> bytes:
    return UNITS + escape_sku(sku) + b"/on_hand"


def reserved_key(sku: str) -> bytes:
    return UNITS + escape_sku(sku) + b"/reserved"


def total_key(sku: str) -> bytes:
    return UNITS + escape_sku(sku) + b"/total"


def adjustments_prefix(sku: str) -> bytes:
    return STOCK + escape_sku(sku) + b"/adjustment/"


def adjustment_key(sku: str, adjustment_id: int) -> bytes:
    return b"%b%016d" % (adjustments_prefix(sku), ID_MAX - adjustment_id)
