"""The list of categories. A category exists while a product is in it, so the list comes from the index of categories.

The index is read in batches. After each batch, the rest of its last category is skipped, if one product of it was
enough to list it. The index also has archived products. So for customers, the products are read until one is active.

A request has a bounded cost. If it meets thousands of archived products, its page may have fewer categories than were
asked for, or none. Its cursor continues after the last of these products.

A shop asks for the first page whenever somebody opens its front page. So each process keeps that page for a moment.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, NamedTuple

import kvstore
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.indexes import CATEGORIES
from services.orders.catalogue.records import decode_product, product_key
from services.shared.store.records import read_values
from services.shared.web.paging import Page, PageQuery, after_cursor, cursor_of

KEPT_S: Final = 5.0  # a change through another process shows after this time. Nobody waits for a new category so soon
_BATCH_RECORDS: Final = 64  # the largest products have a description of 8 KB, so this is 600 KB of a result's 1 MiB
# Each category of a page may need a batch. These batches come on top, for 1,024 archived products.
_MORE_BATCHES: Final = 16


class _Kept(NamedTuple):
    """A first page. Its reading began at `read_s`, when the process had changed products `changes` times."""

    page: Page[str]
    read_s: float
    changes: int


class Categories:
    """One per process."""

    def __init__(
        self, store: kvstore.Client, catalogue: Catalogue, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._clock_s = clock_s
        self._kept: dict[tuple[int, bool], _Kept] = {}  # by `limit` and `is_staff`: at most 200 pages of 10 KB

    async def page(self, query: PageQuery, *, is_staff: bool) -> Page[str]:
        """Return a sorted page of the names of categories. Customers get only categories with an active product. Raises
        `Problem` `invalid_parameter` if the cursor is not valid."""
        if query.starting_after is not None:
            return await self._read(query, is_staff)
        now_s, changes = self._clock_s(), self._catalogue.changes
        kept = self._kept.get((query.limit, is_staff))
        if kept is None or kept.changes != changes or now_s - kept.read_s >= KEPT_S:
            kept = self._kept[query.limit, is_staff] = _Kept(await self._read(query, is_staff), now_s, changes)
        return kept.page

    async def _read(self, query: PageQuery, is_staff: bool) -> Page[str]:
        names: list[str] = []  # in the order of the index, where "tea-pots/" comes before "tea/"
        start, end = CATEGORIES + after_cursor(query.starting_after), kvstore.prefix_end(CATEGORIES)
        last = b""
        for _ in range(query.limit + _MORE_BATCHES):
            found = await self._store.range(start, end, limit=_BATCH_RECORDS, keys_only=True)
            skus: dict[str, list[str]] = {}
            for record in found.records:
                last = record.key.removeprefix(CATEGORIES)
                name, _, sku = last.decode().partition("/")
                skus.setdefault(name, []).append(sku)
            names += skus if is_staff else await self._with_active_product(skus)
            if len(names) > query.limit:
                return Page(sorted(names[: query.limit]), True, cursor_of(_end_of(names[query.limit - 1])))
            if not found.more:
                return Page(sorted(names), False, None)
            if names and names[-1] == next(reversed(skus)):
                last = _end_of(names[-1])
            start = CATEGORIES + last + b"\0"
        return Page(sorted(names), True, cursor_of(last))

    async def _with_active_product(self, skus: dict[str, list[str]]) -> list[str]:
        """Return the categories in which one of the given products is active."""
        # Most products are active, so the first one of each category is usually enough.
        active = await self._categories_of_active([own[0] for own in skus.values()])
        others = [sku for name, own in skus.items() if name not in active for sku in own[1:]]
        active |= await self._categories_of_active(others)
        return [name for name in skus if name in active]

    async def _categories_of_active(self, skus: list[str]) -> set[str]:
        products = await read_values(self._store, map(product_key, skus), decode_product)
        return {product.category for product in products if product.is_active}


def _end_of(name: str) -> bytes:
    """Return a place in the index behind all products of a category, without the prefix of the index."""
    return name.encode() + b"/\xff"
