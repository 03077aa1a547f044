"""The responses about products and their stock, and the limits that a client has to know.

A product has one page in the shop, such as "Hoodie". Customers buy one of its variants, such as "Hoodie (Blue, M)". A
SKU identifies the variant in carts, orders and stock. A product without options has one variant.
"""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import quote

from msgspec import Meta, Struct

from services.contracts.catalogue.compliance import Manufacturer
from services.shared.store.ids import Timestamp

SKU_CHARS_MAX: Final = 100  # as in WooCommerce
SKU_BYTES_MAX: Final = 128  # of UTF-8: 42 Chinese characters. Each parcel, return and form of an order names its SKUs
_UNPRINTABLE: Final = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufffe\uffff"  # XML forbids the last two
# Browsers remove "." and ".." from an address, so these two cannot be names.
SKU_PATTERN: Final = rf"\A(?!\.\.?\Z)(?!\s)[^{_UNPRINTABLE}]+(?<!\s)\Z"
LINE_PATTERN: Final = rf"\A[^{_UNPRINTABLE}]*\Z"  # a line of text, which may be empty
TEXT_CHARS_MAX: Final = 255  # of a name, a tag, an option and the like; as in Shopify
ITEM_NAME_CHARS_MAX: Final = 300  # of a product's name together with the options of a variant
DESCRIPTION_CHARS_MAX: Final = 100_000  # Shopify allows 64 KB
SAFETY_CHARS_MAX: Final = 4000  # of the warnings of a product: a printed page
VARIANTS_MAX: Final = 250  # of a product. Adjustments of the stock of all of them fill one transaction
IMAGES_MAX: Final = 250  # of a product; as in Shopify
TAGS_MAX: Final = 250  # of a product; as in Shopify
OPTIONS_MAX: Final = 10  # of a product. Shopify allows 3
PRODUCT_CATEGORIES_MAX: Final = 100  # of a product: more than any menu shows
PRICE_MAX: Final = 10**12  # minor units: ten billion euros
QUANTITY_MAX: Final = 1_000_000  # of one variant, in a cart or an order
IMAGE_BYTES_MAX: Final = 8 * 1024 * 1024  # of an upload: enough for a photo from a phone

Sku = Annotated[
    str,
    Meta(
        max_length=SKU_CHARS_MAX,
        pattern=SKU_PATTERN,
        description=f"Up to {SKU_CHARS_MAX} printable characters and {SKU_BYTES_MAX} bytes of UTF-8, without a blank "
        "at either end.",
        examples=["mug-blue"],
    ),
]


def escaped(name: str) -> str:
    """Return a SKU or a handle as a part of a path: `A/B 1` gives `A%2FB%201`."""
    return quote(name, safe="")


def sku_start(text: str, room: int) -> str:
    """Return as much of the beginning of a text as leaves room in a SKU for `room` more ASCII characters."""
    return text[: SKU_CHARS_MAX - room].encode()[: SKU_BYTES_MAX - room].decode(errors="ignore")


class CategoryBody(Struct, frozen=True):
    """A category. `parent_id` is 0 at the top of the tree. `path` has the names from the top down to its own."""

    id: int
    name: str
    parent_id: int
    path: tuple[str, ...]


class PictureBody(Struct, frozen=True):
    """An image of a product. Its files are at `/v1/pictures/{hash}/{size}`. `alt` says in words what it shows."""

    hash: str
    alt: str


class VariantBody(Struct, frozen=True):
    """A variant of a product.

    - `options`: a value for each option of the product. It is empty if the option does not apply.
    - `former_price`: the price to show crossed out, or 0. A shop in the EU shows `prior_price` in its place: the lowest
      price of the 30 days before the reduction, or 0 if that is unknown or not above the price.
    - `net_quantity`: such as "750 ml", for the price per kg, litre or metre. Empty for goods sold by the piece.
    - `customer_limit`: 0 if the general limits of the shop apply.
    - `picture`: the hash of one of the product's images, or empty.
    - `available`: how many units can be sold, or null if the stock is not counted.
    - `needs_shipping`: false for a service or a download."""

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
    """A product with its variants. Customers get only the active variants. `handle` is its name in addresses.
    `description` is clean HTML. `options` are the names of that in which the variants differ, such as "Size".
    `manufacturer` is that of its brand. `safety_information` is plain text."""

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


class SkuBody(Struct, frozen=True, omit_defaults=True):
    """One variant together with its product. `name` includes its options. `category` is the name of the product's first
    category, or empty. If there is no `customer_limit`, the general limits of the shop apply. `picture` is the hash of
    its image, if it has one. `weight_g` is in grams."""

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
    """The stock of a variant, for customers: how many units can be sold, or null if the stock is not counted."""

    sku: str
    available: int | None


class AdjustmentBody(Struct, frozen=True):
    """A change of the stock on hand that staff made. `user_id` is the member of staff, or 0 for a command of the
    operator."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_at: Timestamp
