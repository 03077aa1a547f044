"""The indexes of products. One transaction writes a product's record and its index entries.

| index | finds |
|---|---|
| `sku/{sku in small letters}/{sku}` | a product, however its SKU is typed: `Mug-1`, `mug-1` and `MUG-1` are one |
| `product-word/{word}/{sku}` | the products with a word in their SKU or name (`words.py`) |
| `product-category/{category}/{sku}` | the products of a category |

`product_operations` is the only way to write a product. It puts the new index entries and deletes the old ones. The
transaction compares the revision of the record that was read. So the indexes always agree with the records.

The old entries are computed from the old record. So if you change the rules of the indexes or of words, a shop with
products needs new indexes.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.catalogue.records import Product, product_key
from services.orders.catalogue.words import words_of, words_of_name
from services.orders.order.public_events import EVENT_LOG, of_product
from services.shared.store.records import encode

# A SKU has at most 32 words. A Chinese name of 200 characters has 200 words. A change may add 256 entries and delete
# 256 others. Together with the record that is well within the 1,024 operations of a transaction.
WORDS_MAX: Final = 256


CATEGORIES: Final = b"orders/product-category/"
WORDS: Final = b"orders/product-word/"
SKUS: Final = b"orders/sku/"


def product_words(product: Product) -> tuple[str, ...]:
    """Return the words by which a product is found."""
    return tuple(dict.fromkeys((*words_of(product.sku), *words_of_name(product.name))))[:WORDS_MAX]


def category_of(category: str) -> bytes:
    """Return the prefix of the index entries of a category."""
    return b"%b%b/" % (CATEGORIES, category.encode())


def words_from(prefix: str) -> bytes:
    """Return the prefix of the index entries of all words that begin with `prefix`."""
    return WORDS + prefix.encode()


def skus_from(prefix: str) -> bytes:
    """Return the prefix of the index entries of all SKUs that begin with `prefix`, whatever their capitals."""
    return SKUS + prefix.lower().encode()


def spellings_of(sku: str) -> bytes:
    """Return the prefix of the index entry of a SKU, whatever its capitals. The entry ends with the SKU as the shop
    typed it."""
    return skus_from(sku) + b"/"


def index_keys(product: Product) -> frozenset[bytes]:
    """Return the keys of the product's index entries."""
    sku = product.sku.encode()
    keys = {
        spellings_of(product.sku) + sku,
        *(b"%b%b/%b" % (WORDS, word.encode(), sku) for word in product_words(product)),
    }
    if product.category:
        keys.add(category_of(product.category) + sku)
    return frozenset(keys)


def product_operations(product: Product, before: Product | None) -> list[kvstore.Operation]:
    """Return the writes that create a product, or that replace `before` by it. Its `created_ms` must not be 0."""
    assert product.created_ms > 0
    keys = index_keys(product)
    held = index_keys(before) if before is not None else frozenset()
    return [
        kvstore.Put(product_key(product.sku), encode(product)),
        *(kvstore.Put(key, b"") for key in sorted(keys - held)),
        *(kvstore.Delete(key) for key in sorted(held - keys)),
        EVENT_LOG.append(of_product(product.sku, is_new=before is None)),
    ]
