"""The store's records of products and their stock, and their keys. A record is JSON, with its format version in `v`.

| key, after `orders/` | holds |
|---|---|
| `product/{id}` | `Product`, with its variants |
| `product-changed` | nothing. Each write of a product writes it, so that the search knows whether it is fresh |
| `handle/{handle}` | the id of the product with this handle |
| `former-handle/{handle}` | the id of the product that had this handle last, here or before its import |
| `item/{sku in lower case}/{sku}` | `Item`: all that a sale needs to know of a variant |
| `category/{id}` | `Category` |
| `picture/{hash}/small`, `picture/{hash}/large` | a WebP file |
| `picture/{hash}/of/{id}` | nothing: the products that show this image |
| `units/{sku}/on_hand`, `…/reserved`, `…/total` | integers: the counters of the stock. See `stock.py` |
| `units/{sku}/shrinkage` | an integer: the units that stock counts have removed. Each of their corrections writes it |
| `stock/{sku}/adjustment/{inverted id}` | `Adjustment`: a change of `on_hand` that staff made; the newest comes first |

In a key, a SKU has `%2F` for a slash and `%25` for a percent sign. Products and items are never deleted.

A price is an integer of minor units (cents), with a currency. There are no floats.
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

TaxClass = Annotated[
    str,
    Meta(
        max_length=32,
        pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z",
        description="A name that the shop chooses. Its table has a tax rate for each country and class.",
        examples=["standard", "reduced"],
    ),
]
Currency = Annotated[str, Meta(pattern=r"\A[A-Z]{3}\Z", description="ISO 4217, three letters.", examples=["EUR"])]
Price = Annotated[int, Meta(ge=0, le=PRICE_MAX)]

PRODUCTS: Final = b"orders/product/"
PRODUCTS_CHANGED: Final = b"orders/product-changed"  # it comes just before `PRODUCTS`, so one watch has both
HANDLES: Final = b"orders/handle/"
FORMER_HANDLES: Final = b"orders/former-handle/"
ITEMS: Final = b"orders/item/"
CATEGORIES: Final = b"orders/category/"
PICTURES: Final = b"orders/picture/"
STOCK: Final = b"orders/stock/"
UNITS: Final = b"orders/units/"

_OPTIONS_CHARS_MAX: Final = 200  # in the name of an item. The rest is left for the product's name


class PriceHistory(Struct, frozen=True, omit_defaults=True):
    """What the shop knows about the earlier prices of a variant. `catalogue/prior_prices.py` has the rules.

    - `since_ms`: when the present price began. `known_from_ms`: prices before this moment are unknown.
    - `past`: prices with the moment at which each ended, ascending in both.
    - `lowest`: the lowest known price of the 30 days before the last change, or before a progressive reduction began.
    - `is_complete`: all prices of those 30 days are known. Otherwise `confirmed` is what staff have confirmed, or 0.
    """

    since_ms: int
    known_from_ms: int = 0
    past: tuple[tuple[int, int], ...] = ()
    lowest: int | None = None
    is_complete: bool = False
    confirmed: int = 0


class Variant(Struct, frozen=True, omit_defaults=True):
    """A form in which a product is sold, such as one size of it.

    - `options`: a value for each option of the product. It is empty if the option does not apply.
    - `former_price`: the price to show crossed out, or 0. A shop in the EU shows `prior_price` in its place.
    - `tax_class`: which of a country's tax rates applies. `weight_g`: the weight of one unit, in grams.
    - `customer_limit`: how many units a customer may have in one order, and in all unpaid orders together. With 0 the
      shop's general limits apply (`limits.py`).
    - `is_counted`: false if the variant is never sold out. Then orders leave its stock alone.
    - `picture`: the hash of one of the product's images, or empty.
    - `needs_shipping`: false for a service or a download. Then it adds nothing to the shipping costs.
    - `net_quantity`: such as "750 ml", or empty. `history`: None if no earlier price is known.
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
        """The lowest price of the 30 days before the reduction, or 0 if it is unknown or not above the price."""
        if self.history is None or not self.is_reduced:
            return 0
        prior = (self.history.lowest or 0) if self.history.is_complete else self.history.confirmed
        return prior if prior > self.price else 0

    @property
    def price_to_confirm(self) -> int:
        """The `prior_price` after a confirmation by staff, or 0 if there is nothing to confirm."""
        history = self.history or PriceHistory(0)
        claimed = self.former_price if history.lowest is None else min(self.former_price, history.lowest)
        return claimed if claimed > self.price and not (history.is_complete or history.confirmed) else 0


class ProductImage(Struct, frozen=True, omit_defaults=True):
    """An image of a product. `source` is the address or the name of the file that it was imported from, or empty."""

    hash: str
    alt: str = ""
    source: str = ""


class Product(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A product: what has a page.

    - `handle`: its name in addresses, and in the files of an import. No other product has it.
    - `description`: clean HTML (`descriptions.py`).
    - `category_ids`: may name categories that were deleted since. Readers ignore those.
    - `options`: the names of that in which the variants differ. Without options there is one variant.
    - `is_active`: false for a draft or an archived product. Then only staff see it, and nobody can order it.
    - `changed_by`: the member of staff who wrote the record. It is 0 if a command of the operator did.
      Only changes of staff are in the audit log.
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


class Item(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """The one record that a sale reads and compares for a SKU. `item_of` makes it from the product.

    If the product no longer has the variant, the item stays with `is_removed`, because orders and stock still name the
    SKU. Any product may then take the SKU, and gets its stock."""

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


class Category(Struct, frozen=True, tag_field="v", tag=1):
    """A category. `parent_id` is 0 at the top of the tree."""

    id: int
    name: str
    parent_id: int = 0


class Adjustment(Struct, frozen=True, tag_field="v", tag=1):
    """A change of the stock on hand that staff made. `user_id` is 0 if a command of the operator made it."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_ms: int


decode_product = msgspec.json.Decoder(Product).decode
decode_item = msgspec.json.Decoder(Item).decode
decode_category = msgspec.json.Decoder(Category).decode
decode_adjustment = msgspec.json.Decoder(Adjustment).decode


def item_of(product: Product, variant: Variant) -> Item:
    """Return the item of a variant. Its name is such as "Hoodie (Blue, M, Logo: No)". A bare yes or no would tell the
    packer nothing. A long name is cut before its options."""
    named = zip(product.options, variant.options, strict=False)
    values = ", ".join(f"{name}: {one}" if one.lower() in ("yes", "no") else one for name, one in named if one)
    options = f" ({_cut(values, _OPTIONS_CHARS_MAX)})" if values else ""
    return Item(
        sku=variant.sku,
        product_id=product.id,
        name=_cut(product.name, ITEM_NAME_CHARS_MAX - len(options)) + options,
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
    )


def _cut(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else text[: chars_max - 1] + "…"


def product_key(product_id: int) -> bytes:
    return b"%b%016d" % (PRODUCTS, product_id)


def handle_key(handle: str) -> bytes:
    return HANDLES + handle.encode()


def former_handle_key(handle: str) -> bytes:
    return FORMER_HANDLES + handle.encode()


def category_key(category_id: int) -> bytes:
    return b"%b%016d" % (CATEGORIES, category_id)


def _in_key(sku: str) -> bytes:
    return sku.replace("%", "%25").replace("/", "%2F").encode()


def sku_in(part: bytes) -> str:
    """Return the SKU that a part of a key stands for."""
    return unquote(part.decode(errors="replace"))


def spellings_of(sku: str) -> bytes:
    """Return the prefix of the items whose SKUs differ from this one at most in their capitals."""
    return ITEMS + _in_key(sku.lower()) + b"/"


def item_key(sku: str) -> bytes:
    return spellings_of(sku) + _in_key(sku)


def image_records_of(image_hash: str) -> bytes:
    """Return the prefix of all records of an image."""
    return b"%b%b/" % (PICTURES, image_hash.encode())


def image_file_key(image_hash: str, size: str) -> bytes:
    return image_records_of(image_hash) + size.encode()


def image_users_of(image_hash: str) -> bytes:
    """Return the prefix of the index of the products that show an image."""
    return image_records_of(image_hash) + b"of/"


def image_user_key(image_hash: str, product_id: int) -> bytes:
    return b"%b%016d" % (image_users_of(image_hash), product_id)


def available_in(on_hand: kvstore.Record | None) -> int:
    """Return the units that can be sold. The counter is negative if a stock count found fewer than orders hold."""
    return max(0, int(on_hand.value)) if on_hand else 0


def shrinkage_key(sku: str) -> bytes:
    return UNITS + _in_key(sku) + b"/shrinkage"


def on_hand_key(sku: str) -> bytes:
    return UNITS + _in_key(sku) + b"/on_hand"


def reserved_key(sku: str) -> bytes:
    return UNITS + _in_key(sku) + b"/reserved"


def total_key(sku: str) -> bytes:
    return UNITS + _in_key(sku) + b"/total"


def adjustments_of(sku: str) -> bytes:
    return STOCK + _in_key(sku) + b"/adjustment/"


def adjustment_key(sku: str, adjustment_id: int) -> bytes:
    return b"%b%016d" % (adjustments_of(sku), ID_MAX - adjustment_id)
