"""The store's records of products and their stock, and their keys. A record is JSON, with its format version in `v`.

| key, after `orders/` | holds |
|---|---|
| `product/{sku}` | `Product` |
| `product-category/…`, `product-word/…`, `sku/…` | nothing: the indexes of products; see `indexes.py` |
| `picture/…` | the pictures of products; see `pictures.py` |
| `stock/{sku}/on_hand` | an integer: pieces that can be sold |
| `stock/{sku}/reserved` | an integer: pieces of orders that are not paid yet |
| `stock/{sku}/allocated` | an integer: pieces of paid orders that are not shipped yet |
| `stock/{sku}/adjustment/{inverted id}` | `Adjustment`: a change of `on_hand` that staff made; the newest comes first |

A price is an integer of minor units (cents), with a currency. There are no floats.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

import kvstore
from services.contracts.catalogue import ONE_SKU
from services.contracts.prices import STANDARD_CLASS
from services.shared.store.ids import ID_MAX

SKU_PATTERN: Final = rf"\A{ONE_SKU}\Z"
Sku = Annotated[
    str,
    Meta(
        pattern=SKU_PATTERN,
        description="Up to 64 letters (A to Z), digits, dots, hyphens and underscores. It begins with a letter or a "
        "digit. Capitals and small letters are the same.",
        examples=["mug-blue"],
    ),
]
TaxClass = Annotated[
    str,
    Meta(
        max_length=32,
        pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z",
        description="A name that the shop chooses. Its table has a tax rate for each country and class.",
        examples=["standard", "reduced"],
    ),
]
AMOUNT_MAX: Final = 10**12  # minor units: ten billion euros
STOCK_MAX: Final = 2**53 - 1


PRODUCTS: Final = b"orders/product/"
PICTURES: Final = b"orders/picture/"


class Product(Struct, frozen=True, tag_field="v", tag=1):
    """A product.

    - `is_active`: false if the product is archived. Then only staff see it, and nobody can order it.
    - `category`: empty if the product is in no category.
    - `customer_limit`: how many pieces a customer may have in one order, and in all unpaid orders together. With 0 the
      shop's general limits apply (`limits.py`).
    - `tax_class`: which of a country's tax rates applies. `weight_g`: the weight of one piece, in grams.
    - `changed_by`: the member of staff who wrote the record. It is 0 if a command of the operator did.
      Only changes of staff are in the audit log.
    """

    sku: str
    name: str
    price: int
    currency: str
    updated_ms: int
    description: str = ""
    category: str = ""
    is_active: bool = True
    created_ms: int = 0
    customer_limit: int = 0
    changed_by: int = 0
    tax_class: str = STANDARD_CLASS
    weight_g: int = 0


class Adjustment(Struct, frozen=True, tag_field="v", tag=1):
    """A change of the stock on hand that staff made. `user_id` is 0 if a command of the operator made it."""

    id: int
    sku: str
    delta: int
    reason: str
    user_id: int
    created_ms: int


decode_product = msgspec.json.Decoder(Product).decode
decode_adjustment = msgspec.json.Decoder(Adjustment).decode


def product_key(sku: str) -> bytes:
    return PRODUCTS + sku.encode()


def picture_hash_key(sku: str) -> bytes:
    return PICTURES + b"product/" + sku.encode()


def hash_in(record: kvstore.Record | None) -> str:
    """Return the hash in the record at a `picture_hash_key`, or an empty text if there is no record."""
    return record.value.decode() if record is not None else ""


def on_hand_key(sku: str) -> bytes:
    return b"orders/stock/" + sku.encode() + b"/on_hand"


def reserved_key(sku: str) -> bytes:
    return b"orders/stock/" + sku.encode() + b"/reserved"


def adjustments_of(sku: str) -> bytes:
    return b"orders/stock/%b/adjustment/" % sku.encode()


def adjustment_key(sku: str, adjustment_id: int) -> bytes:
    return b"%b%016d" % (adjustments_of(sku), ID_MAX - adjustment_id)


def allocated_key(sku: str) -> bytes:
    return b"orders/stock/" + sku.encode() + b"/allocated"
