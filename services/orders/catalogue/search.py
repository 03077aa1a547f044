"""The search for products: by category, words, SKU, price and stock.

One index gives the candidates: that of `sku_prefix` if the query has one, otherwise that of the longest word of `q`,
otherwise that of `category`. A query without these three reads all products. A page has the order of its index: by SKU,
or by word and then SKU.

Then the record of each candidate is read, and all conditions are checked against it. So a product that changes during
the search is never shown for a condition that it no longer meets.

A request has a bounded cost. A page ends after `EXAMINED_MAX` records. It may have fewer products than were asked for,
or none. Its cursor continues after the last record.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

import kvstore
from services.orders.catalogue.indexes import category_of, product_words, skus_from, words_from
from services.orders.catalogue.records import (
    AMOUNT_MAX,
    PRODUCTS,
    SKU_PATTERN,
    Product,
    decode_product,
    on_hand_key,
    product_key,
)
from services.orders.catalogue.words import words_of
from services.shared.store.records import read_keys, read_values
from services.shared.web.paging import Page, PageQuery, after_cursor, cursor_of

# The largest products have a description of 8 KB, so one batch is at most 600 KB of a result's 1 MiB.
_BATCH_RECORDS: Final = 64
EXAMINED_MAX: Final = 512  # records read for one page: eight batches, 10 to 13 ms with a store on the same machine

Category = Annotated[str, Meta(max_length=64, pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z", examples=["kitchen"])]
Currency = Annotated[str, Meta(pattern=r"\A[A-Z]{3}\Z", description="ISO 4217, three letters.", examples=["EUR"])]
Price = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
Words = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=100,
        examples=["blue mug"],
        description="Words to look for. Each must be the beginning of a word of the name or the SKU. Capitals, accents "
        "and apostrophes do not matter. In scripts without blanks between words, it may be any part of the name.",
    ),
]
SkuPrefix = Annotated[
    str, Meta(pattern=SKU_PATTERN, description="The beginning of the SKU. Capitals and small letters are the same.")
]
InStock = Annotated[bool, Meta(description="True finds products that can be sold now, false the others.")]
IsActive = Annotated[bool, Meta(description="For staff. Customers see only active products.")]


class ProductsQuery(PageQuery, frozen=True):
    """The conditions of a search. A product must meet all that are given. Prices are in minor units of a currency, so
    give `currency` with them."""

    category: Category | None = None
    q: Words | None = None
    sku_prefix: SkuPrefix | None = None
    currency: Currency | None = None
    min_price: Price | None = None
    max_price: Price | None = None
    in_stock: InStock | None = None
    is_active: IsActive | None = None


class ProductSearch:
    """Finds products. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def page(self, query: ProductsQuery, *, is_staff: bool) -> Page[Product]:
        """Return a page of the products that meet the query. Customers get only active products. Raises `Problem`
        `invalid_parameter` if the cursor is not valid."""
        wanted = _Criteria(query, is_staff)
        if wanted.finds_nothing:
            return Page([], False, None)
        start = wanted.prefix + after_cursor(query.starting_after)
        end = kvstore.prefix_end(wanted.prefix)
        shown: list[Product] = []
        last_shown = b""
        examined = 0
        while True:
            # Most products are active, so the first batch is often enough for the page.
            room = _BATCH_RECORDS if examined else min(_BATCH_RECORDS, query.limit + 1)
            found = await self._store.range(
                start, end, limit=min(room, EXAMINED_MAX - examined), keys_only=not wanted.reads_all_products
            )
            products = await self._products(found.records, wanted)
            for record in found.records:
                product = products.get(wanted.sku(record.key))
                if product is None or not wanted.shows(product, record.key):
                    continue
                if len(shown) == query.limit:
                    return Page(shown, True, cursor_of(last_shown[len(wanted.prefix) :]))
                shown.append(product)
                last_shown = record.key
            if not found.more:
                return Page(shown, False, None)
            examined += len(found.records)
            last = found.records[-1].key
            if examined >= EXAMINED_MAX:
                return Page(shown, True, cursor_of(last[len(wanted.prefix) :]))
            start = last + b"\0"

    async def _products(self, records: tuple[kvstore.Record, ...], wanted: _Criteria) -> dict[str, Product]:
        """Return the products of some index entries, or of product records, by SKU. Leave out the products that do not
        meet the condition on stock."""
        if wanted.reads_all_products:
            products = [decode_product(record.value) for record in records]
        else:
            skus = dict.fromkeys(wanted.sku(record.key) for record in records)
            products = await read_values(self._store, map(product_key, skus), decode_product)
        if wanted.in_stock is None:
            return {product.sku: product for product in products}
        levels = await read_keys(self._store, (on_hand_key(product.sku) for product in products))
        available = [level is not None and int(level.value) > 0 for level in levels]
        return {
            product.sku: product
            for product, is_there in zip(products, available, strict=True)
            if is_there is wanted.in_stock
        }  # fmt: skip


class _Criteria:
    """A query, and the index that gives its candidates: all keys with `prefix`."""

    def __init__(self, query: ProductsQuery, is_staff: bool) -> None:
        self._query = query
        self._is_staff = is_staff
        self._words = words_of(query.q or "")
        self._word = ""
        self.finds_nothing = query.q is not None and not self._words  # `q` has only signs, and no word
        self.in_stock = query.in_stock
        self.reads_all_products = False
        if query.sku_prefix is not None:
            self.prefix = skus_from(query.sku_prefix)
        elif self._words:
            self._word = max(self._words, key=len)  # usually the word that the fewest products have
            self.prefix = words_from(self._word)
        elif query.category is not None:
            self.prefix = category_of(query.category)
        else:
            self.prefix = PRODUCTS
            self.reads_all_products = True

    def sku(self, key: bytes) -> str:
        """Return the SKU of an index entry, or of a product's record: each key ends with it."""
        return key.rpartition(b"/")[2].decode()

    def shows(self, product: Product, key: bytes) -> bool:
        """Return whether the page shows the product for this key of the index."""
        query = self._query
        return (
            (product.is_active or self._is_staff)
            and query.is_active in (None, product.is_active)
            and query.category in (None, product.category)
            and query.currency in (None, product.currency)
            and (query.min_price is None or product.price >= query.min_price)
            and (query.max_price is None or product.price <= query.max_price)
            and (not self._words or self._has_words(product, key))
        )

    def _has_words(self, product: Product, key: bytes) -> bool:
        words = product_words(product)
        if not all(any(word.startswith(prefix) for word in words) for prefix in self._words):
            return False
        if not self._word:
            return True
        # The search for "cup" finds a product with the words "cup" and "cupboard" twice. Show it for the first one
        # only.
        first = min((word for word in words if word.startswith(self._word)), key=str.encode)
        return key == words_from(first) + b"/" + product.sku.encode()
