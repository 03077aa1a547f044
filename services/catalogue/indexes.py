"""The indexes of products. One transaction writes a product's record and its index entries.

| index | finds |
|---|---|
| `sku/{sku in small letters}/{sku}` | a product, however its SKU is typed: `Mug-1`, `mug-1` and `MUG-1` are one |
| `product-word/{word}/{sku}` | the products with a word in their SKU or name (`words.py`) |
| `product-category/{category}/{sku}` | the products of a category |

`product_operations` is the only way to write a product. It puts the new index entries and deletes the old ones. The
transaction compares the revision of the record that was read. So the indexes always agree with the records.

**If you change the rules of the indexes or of words**, raise `INDEX_VERSION`, and keep the old rules in `index_keys`. A
product's record names the version of its index entries, so the old entries can be found and deleted. Each process of
the order service calls `reindex` when it starts, which writes the products again with the new rules. Until that is
done, a search may miss some products.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

import msgspec

import kvstore
from services.catalogue.records import PRODUCTS, Product, decode_product, product_key
from services.catalogue.words import WORD_CHARS_MAX, words_of, words_of_name
from services.store.records import encode

INDEX_VERSION: Final = 3

# A SKU has at most 32 words. A Chinese name of 200 characters has 200 words. A change may add 256 entries and delete
# 256 others. Together with the record that is well within the 1,024 operations of a transaction.
WORDS_MAX: Final = 256

_READ_AT_ONCE: Final = 64  # the largest products have a description of 8 KB, so this is 600 KB of a result's 1 MiB

CATEGORIES: Final = b"product-category/"
WORDS: Final = b"product-word/"
SKUS: Final = b"sku/"


def product_words(product: Product, index_version: int = INDEX_VERSION) -> tuple[str, ...]:
    """Return the words by which a product is found."""
    return tuple(dict.fromkeys((*words_of(product.sku), *words_of_name(product.name, index_version))))[:WORDS_MAX]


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
    """Return the prefix of the index entries of a SKU, whatever its capitals. Each entry ends with the SKU as the shop
    typed it. There may be several: older versions allowed products whose SKUs differ only in their capitals."""
    return skus_from(sku) + b"/"


def index_keys(product: Product) -> frozenset[bytes]:
    """Return the keys of the product's index entries, by the rules of the version that its record names."""
    sku = product.sku.encode()
    words = (
        _words_of_version_1(product) if product.index_version == 1 else product_words(product, product.index_version)
    )
    keys = {b"%b%b/%b" % (WORDS, word.encode(), sku) for word in words}
    if product.index_version > 1:
        keys.add(spellings_of(product.sku) + sku)
    if product.category:
        keys.add(category_of(product.category) + sku)
    return frozenset(keys)


def product_operations(product: Product, before: Product | None) -> list[kvstore.Operation]:
    """Return the writes that create a product, or that replace `before` by it. Its `created_ms` must not be 0."""
    assert product.created_ms > 0
    product = msgspec.structs.replace(product, index_version=INDEX_VERSION)
    keys = index_keys(product)
    held = index_keys(before) if before is not None and before.created_ms > 0 else frozenset()
    return [
        kvstore.Put(product_key(product.sku), encode(product)),
        *(kvstore.Put(key, b"") for key in sorted(keys - held)),
        *(kvstore.Delete(key) for key in sorted(held - keys)),
    ]


async def reindex(store: kvstore.Client) -> int:
    """Write the products again whose index entries follow older rules. Return how many there were. If somebody else
    changes a product at the same moment, skip it: their change writes the new entries."""
    count, start = 0, PRODUCTS
    while True:  # in pages: a scan reads at one revision, and the store may forget that one before the end
        page = await store.range(start, kvstore.prefix_end(PRODUCTS), limit=_READ_AT_ONCE)
        for record in page.records:
            before = decode_product(record.value)
            if before.index_version < INDEX_VERSION:
                product = msgspec.structs.replace(before, created_ms=before.created_ms or before.updated_ms)
                as_read = kvstore.unchanged(record.key, record.mod_revision)
                await store.txn([as_read], product_operations(product, before))
                count += 1
        if not page.more:
            return count
        start = page.records[-1].key + b"\0"


_WORD_OF_VERSION_1: Final = re.compile(r"[^\W_]+")


def _words_of_version_1(product: Product) -> tuple[str, ...]:
    decomposed = unicodedata.normalize("NFKD", f"{product.sku} {product.name}")
    plain = "".join(character for character in decomposed if not unicodedata.combining(character)).casefold()
    return tuple(dict.fromkeys(word[:WORD_CHARS_MAX] for word in _WORD_OF_VERSION_1.findall(plain)))[:64]
