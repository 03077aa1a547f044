"""Response bodies and limits for products and stock.

A product, such as "Hoodie", has one page in the shop. Customers buy one of its variants, such as "Hoodie (Blue, M)",
which a SKU identifies in carts, orders and stock. A product without options has a single variant.
"""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import quote

from msgspec import Meta, Struct

from services.contracts.catalogue.compliance import Manufacturer
from services.shared.store.ids import Timestamp

SKU_CHARS_MAX: Final = 100  # as in WooCommerce
SKU_BYTES_MAX: Final = 128  # 42 Chinese characters in UTF-8. SKUs are repeated in every shipment, return and form
_UNPRINTABLE: Final = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufffe\uffff"  # XML forbids the last two
# "." and ".." are not valid SKUs, because browsers normalise them out of URLs.
SKU_PATTERN: Final = rf"\A(?!\.\.?\Z)(?!\s)[^{_UNPRINTABLE}]+(?<!\s)\Z"
LINE_PATTERN: Final = rf"\A[^{_UNPRINTABLE}]*\Z"  # a line of text, which may be empty
TEXT_CHARS_MAX: Final = 255  # for names, tags, options and similar; as in Shopify
ITEM_NAME_CHARS_MAX: Final = 300  # the product name plus the variant's options
DESCRIPTION_CHARS_MAX: Final = 100_000  # Shopify allows 64 KB
SAFETY_CHARS_MAX: Final = 4000  # a product's safety warnings: one printed page
VARIANTS_MAX: Final = 250  # per product, so that its record, items and audit entry fit in one transaction
IMAGES_MAX: Final = 250  # per product; as in Shopify
TAGS_MAX: Final = 250  # per product; as in Shopify
OPTIONS_MAX: Final = 10  # per product; Shopify allows 3
PRODUCT_CATEGORIES_MAX: Final = 100  # per product; more than any menu shows
CATEGORIES_MAX: Final = 5_000  # all are cached in each process and listed in one response
DEPTH_MAX: Final = 10  # of categories; Shopify's taxonomy is 8 levels deep
PRICE_MAX: Final = 10**12  # minor units: ten billion euros
QUANTITY_MAX: Final = 1_000_000  # per variant in a cart or order
IMAGE_BYTES_MAX: Final = 16 * 1024 * 1024  # per upload; a 26-megapixel camera photo takes 10 to 15 MB
EXAMPLE_SKU: Final = "TAB-Z3-00077"  # a well-stocked product of the generated test data

Sku = Annotated[
    str,
    Meta(
        max_length=SKU_CHARS_MAX,
        pattern=SKU_PATTERN,
        description=f"Up to {SKU_CHARS_MAX} printable characters and {SKU_BYTES_MAX} bytes of UTF-8, without leading "
        "or trailing whitespace.",
        examples=[EXAMPLE_SKU],
    ),
]


def quote_segment(name: str) -> str:
    """Percent-encode a SKU or handle as a path segment: `A/B 1` becomes `A%2FB%201`."""
    return quote(name, safe="")


def truncate_sku(text: str, suffix_length: int) -> str:
    """Truncate `text` so that it fits in a SKU together with `suffix_length` more ASCII characters."""
    return text[: SKU_CHARS_MAX - suffix_length].encode()[: SKU_BYTES_MAX - suffix_length].decode(errors="ignore")


class CategoryBody(Struct, frozen=True):
    """A category. `parent_id` is 0 at the top level. `path` lists the names from the top level down to this one."""

    id: int
    name: str
    parent_id: int
    path: tuple[str, ...]


class CategoryRedirect(Struct, frozen=True):
    """A `path` that the category `former_id` used to have. Its products are now in the category `id`."""

    former_id: int
    path: tuple[str, ...]
    id: int


class PictureBody(Struct, frozen=True):
    """A product image, served at `/v1/pictures/{hash}/{size}`. `alt` is its alternative text."""

    hash: str
    alt: str


class VariantBody(Struct, frozen=True):
    """A product variant.

    - `options`: one value per product option, empty where the option does not apply.
    - `former_price`: the strikethrough price, or 0.
    - `prior_price`: shown instead of `former_price` in the EU. It is the lowest price in the 30 days before the
      reduction, or 0 if that is unknown or not above the current price.
    - `net_quantity`: e.g. "750 ml", for the price per kg, litre or metre. Empty for goods sold by the piece.
    - `customer_limit`: 0 if the shop's default limits apply.
    - `picture`: the hash of one of the product's images, or empty.
    - `available`: the sellable units, or null if stock is not tracked.
    - `needs_shipping`: false for services and downloads.
    """

    sku: str
    price: int
    options: tuple[str, ...]
    former_price: int
    barcode: str
    weight_g: int
    tax_class: str
    customer_limit: int
    is_counted: bool
    is_active: bool
    picture: str
    available: int | None
    needs_shipping: bool = True
    net_quantity: str = ""
    prior_price: int = 0


class ProductBody(Struct, frozen=True):
    """A product with its variants. Customers see only the active variants.

    `handle` is the URL slug. `options` names the attributes that distinguish the variants, such as "Size".
    `manufacturer` comes from the brand. `description` is sanitised HTML, and `safety_information` is plain text.
    A limited release cannot be bought before `starts_at`.
    """

    id: int
    handle: str
    name: str
    currency: str
    description: str
    brand: str
    tags: tuple[str, ...]
    categories: tuple[CategoryBody, ...]
    options: tuple[str, ...]
    pictures: tuple[PictureBody, ...]
    variants: tuple[VariantBody, ...]
    is_active: bool
    created_at: Timestamp
    updated_at: Timestamp
    metadata: dict[str, str] = {}
    safety_information: str = ""
    manufacturer: Manufacturer | None = None
    is_limited_release: bool = False
    starts_at: Timestamp | None = None


class SkuBody(Struct, frozen=True, omit_defaults=True):
    """A variant, combined with its product's fields.

    `name` includes the option values. `category` is the name of the product's first category, or empty. If
    `customer_limit` is absent, the shop's default limits apply. `picture` is the image hash. `weight_g` is in grams.
    """

    sku: str
    product_id: int
    handle: str
    name: str
    price: int
    currency: str
    description: str
    category: str
    tax_class: str
    is_active: bool
    is_counted: bool
    created_at: Timestamp
    updated_at: Timestamp
    customer_limit: int = 0
    picture: str = ""
    weight_g: int = 0
    needs_shipping: bool = True
    net_quantity: str = ""
    metadata: dict[str, str] = {}


class AvailabilityBody(Struct, frozen=True):
    """The number of sellable units of a variant, or null if its stock is not tracked."""

    sku: str
    available: int | None


class AdjustmentBody(Struct, frozen=True):
    """A manual adjustment of the stock on hand. `user_id` is the staff member, or 0 for an operator command."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_at: Timestamp
