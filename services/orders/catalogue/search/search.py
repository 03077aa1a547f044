"""Sorted, paginated product listings, filtered by text, category, price and stock.

Each process loads all products into an in-memory index (`index.py`) at startup and keeps it current with a watch. The
store holds no index records, and search adds no cost to a sale.

Loading takes two passes: a quick one for listings and a slow one for text. In the meantime, a query with
`allow_partial` sees the products loaded so far, and matches names only.

All other results are up to date. Every product write also touches `PRODUCTS_CHANGED`, and a search waits for the index
to reach that key's revision. For anonymous requests, the revision may be a second old.

Stock is not indexed, because it changes with every sale. Each page reads the stock of its own products, up to
`VARIANTS_READ_MAX` variants. A page that hits this limit is short, and its cursor resumes where it stopped.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Annotated, Final

import msgspec
import structlog
from msgspec import Meta
from pyroaring import BitMap

import kvstore
from services.contracts.catalogue.product_lists import (
    SEARCH_CHARS_MAX,
    CategoryCount,
    ProductList,
    ProductSummary,
    SitemapPart,
    Sort,
)
from services.contracts.home import CATEGORY_TILES_MAX, CategoryTile
from services.orders.catalogue.categories import Categories, Tree
from services.orders.catalogue.search.index import Entry, Position, Results, SearchIndex, boundary_candidates
from services.orders.catalogue.search.words import Analyser
from services.orders.records.products import (
    PRODUCTS,
    PRODUCTS_CHANGED,
    Currency,
    Item,
    Price,
    Product,
    available_units,
    build_item,
    decode_product,
    on_hand_key,
    product_key,
)
from services.shared.api.paging import PageQuery, encode_cursor, key_after_cursor
from services.shared.problems import Problem, parameter_problem
from services.shared.store.ids import Id
from services.shared.store.records import body_of, revision_of

log = structlog.get_logger()

VARIANTS_READ_MAX: Final = 1000  # per page; fits in one request and covers 24 products of 40 variants
_SITEMAP_PART_SIZE: Final = 1000  # products per sitemap file; kept small because the endpoint is public
INDEX_TIMEOUT_S: Final = 5.0  # shorter than the caller's timeout
_PARTIAL_TIMEOUT_S: Final = 1.0  # long enough to index a small shop, which then never shows partial results
_MENU_CHILDREN_MAX: Final = 200  # per parent; omitted categories can still be found by searching
_BOUNDARY_ITEMS_MAX: Final = 60  # three for each of 20 (currency, tax class) pairs; each reads up to 400 KB
_COVER_CANDIDATES: Final = 20  # products examined to find a category's cover image
_TIME_SLICE_S: Final = 0.002  # how long to index before yielding to other requests
_WATCH_TIMEOUT_S: Final = 3600.0  # the watch survives outages up to this long, which avoids a rebuild
_RETRY_DELAY_S: Final = 0.5  # roughly the duration of an election

SearchText = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=SEARCH_CHARS_MAX,
        examples=["blue mugs"],
        description="Words, word prefixes, a SKU or a barcode. Every word must appear in the product's name, "
        "description, brand, tags, categories, option values or SKUs. Inflection, case, accents and "
        "hyphens are ignored.",
    ),
]
InStock = Annotated[bool, Meta(description="If true, list only available products. If false, only sold-out ones.")]
IsActive = Annotated[bool, Meta(description="For staff. Customers see only active products.")]
AllowPartial = Annotated[bool, Meta(description="Allow partial results while the search index is loading.")]
IncludeSimilar = Annotated[bool, Meta(description="If few products match `q`, append the most similar ones.")]
SoldOutLast = Annotated[
    bool,
    Meta(
        description="List sold-out products last. Applies to the first 1,000 variants. "
        "Ignored if `q` or `in_stock` is set."
    ),
]
Stock = dict[int, int | None]  # sellable units by product id, or None if stock is not tracked


class ProductsQuery(PageQuery, frozen=True):
    """Search filters, all of which must match.

    A category includes its subcategories. At least one variant must be within the price range. Prices are in minor
    units, so combine them with `currency`.
    """

    q: SearchText | None = None
    category: Id | None = None
    currency: Currency | None = None
    min_price: Price | None = None
    max_price: Price | None = None
    in_stock: InStock | None = None
    is_active: IsActive | None = None
    sort: Sort = Sort.RELEVANCE
    allow_partial: AllowPartial = False
    include_similar: IncludeSimilar = False
    sold_out_last: SoldOutLast = False


class ProductSearch:
    """Product search. One instance per process, with `run` as a background task. `language` selects the stemmer.

    `ready` is set when the index is first complete, and is never cleared. All processes may rebuild simultaneously, for
    example after a restore, and the shop would stop selling if they all reported not ready.
    """

    def __init__(self, store: kvstore.Client, categories: Categories, language: str) -> None:
        self._store = store
        self._categories = categories
        self._analyser = Analyser(language)
        self._index = SearchIndex(self._analyser)
        self._revision = -1  # the last revision applied to the index, or -1 while loading
        self._progress = asyncio.Condition()
        self.ready = asyncio.Event()
        self._slice_deadline_s = 0.0
        self._tree: Tree | None = None  # the tree whose names are indexed

    async def page(self, query: ProductsQuery, *, is_staff: bool) -> ProductList:
        """Return a page of matching products. Customers see only active products.

        Raises `Problem`: `invalid_parameter` for a bad cursor, `search_not_ready`.
        """
        after = _decode_cursor(query.starting_after)
        tree, [change_marker] = await self._categories.tree_and_records([PRODUCTS_CHANGED])
        is_partial = not await self._wait_for_index(query, revision_of(change_marker))
        if query.q is not None:
            self._index_categories(tree)
        index = self._index
        results = self._find(query, is_staff)
        menu = list(self._menu(tree, results.slots, query.category))
        if query.category is not None:
            results = results._replace(slots=results.slots & self._in_category(tree, query.category))
        similar_count = len(results.demoted)
        stock: Stock = {}
        if query.sold_out_last and query.q is None and query.in_stock is None:
            results = await self._demote_sold_out(results, query, stock)
        ordered = index.iter_sorted(results, query.sort, after)
        candidates, has_more = _take_within_budget(
            islice(ordered, query.limit + 1) if query.in_stock is None else ordered
        )
        await self._read_stock([entry for _, entry in candidates], stock)
        summaries: list[ProductSummary] = []
        for position, entry in candidates:
            available, is_similar = stock[entry.id], bool(query.q) and position.relevance < 0
            if query.in_stock in (None, available != 0):
                if len(summaries) == query.limit:
                    has_more = True
                    break
                summaries.append(body_of(ProductSummary, entry, available=available, is_similar=is_similar))
            after = position
        if is_partial and not summaries:  # an empty page would wrongly imply that nothing matches
            raise _not_ready_error()
        cursor = encode_cursor(msgspec.msgpack.encode(after)) if has_more else None
        count = len(results.slots) if query.in_stock is None and not is_partial else None
        is_approximate = 0 < similar_count == len(results.slots)
        return ProductList(summaries, has_more, cursor, count, menu, is_approximate, similar_count if count else 0)

    async def _demote_sold_out(self, results: Results, query: ProductsQuery, stock: Stock) -> Results:
        """Rank the sold-out products among the first `VARIANTS_READ_MAX` variants last, reading stock as needed."""
        index = self._index
        after = _decode_cursor(query.starting_after)

        def list_entries(start: Position | None, size: int | None) -> list[Entry]:
            ordered = index.iter_sorted(index.demote(results.slots, ()), query.sort, start)
            return [entry for _, entry in _take_within_budget(islice(ordered, size))[0]]

        for start, size in ((after, query.limit * 5 // 4), (after, query.limit * 3), (None, None)):
            await self._read_stock(list_entries(start, size), stock)
            if len(stock) == len(results.slots) or sum(units != 0 for units in stock.values()) > query.limit:
                break
        candidate_ids = stock if after is None else (entry.id for entry in list_entries(None, None))
        return index.demote(results.slots, (product_id for product_id in candidate_ids if stock.get(product_id) == 0))

    async def _read_stock(self, entries: list[Entry], stock: Stock) -> None:
        entries = [entry for entry in entries if entry.id not in stock]
        keys = [on_hand_key(sku) for entry in entries for sku in entry.counted_skus or ()]
        records: list[kvstore.Record | None] = []
        for start in range(0, len(keys), VARIANTS_READ_MAX):
            records += await self._store.get_many(keys[start : start + VARIANTS_READ_MAX])
        levels = iter(records)
        stock.update((entry.id, _available(entry, levels)) for entry in entries)

    async def featured(
        self, product_ids: Sequence[int], category_ids: Sequence[int]
    ) -> tuple[list[ProductSummary], list[CategoryTile]]:
        """Return summaries and tiles for the home page, skipping inactive products and unknown categories.

        `category_ids` defaults to the first non-empty top-level categories. Products may be missing during startup.
        """
        tree, [change_marker] = await self._categories.tree_and_records([PRODUCTS_CHANGED])
        if self._revision >= 0:
            await self._wait_for_revision(revision_of(change_marker))
        index = self._index
        tiles = []

        def newest_pictures(slots: BitMap) -> list[str]:
            newest = islice(index.iter_sorted(Results(slots, {}), Sort.NEWEST, None), _COVER_CANDIDATES)
            return [entry.picture for _, entry in newest if entry.picture]

        entries = index.for_sale(product_ids)
        used_images = {entry.picture for entry in entries}.union(newest_pictures(index.active))
        for category_id in category_ids or [
            top.id for top in islice(self._menu(tree, index.active, None), CATEGORY_TILES_MAX)
        ]:
            if category_id in tree.by_id:
                pictures = newest_pictures(index.active & self._in_category(tree, category_id))
                # Prefer an image not yet on the home page, then the oldest, which is unlikely to be a new arrival.
                used_images.add(cover := min(reversed(pictures), key=used_images.__contains__, default=""))
                tiles.append(CategoryTile(category_id, tree.by_id[category_id].name, cover))
        stock: Stock = {}
        await self._read_stock(entries, stock)
        return [body_of(ProductSummary, entry, available=stock[entry.id], is_similar=False) for entry in entries], tiles

    async def _wait_for_index(self, query: ProductsQuery, revision: int) -> bool:
        """Wait until the index can serve a query. Return False if it can only give partial results."""

        def is_loaded() -> bool:
            return self._revision >= 0 and not (query.q and self._index.unanalysed)

        await self._wait_until(is_loaded, _PARTIAL_TIMEOUT_S if query.allow_partial else INDEX_TIMEOUT_S)
        if self._revision >= 0:
            await self._wait_for_revision(revision)
        if not (is_loaded() or query.allow_partial):
            raise _not_ready_error()
        return is_loaded()

    async def fresh_index(self) -> SearchIndex:
        """Return the index once it has caught up. Raises `Problem` `search_not_ready`."""
        await self._wait_for_revision(revision_of(await self._store.get(PRODUCTS_CHANGED)))
        return self._index

    async def index_if_fresh(self) -> SearchIndex | None:
        revision = revision_of(await self._store.get(PRODUCTS_CHANGED))
        await self._wait_until(lambda: self._revision >= revision, _PARTIAL_TIMEOUT_S)
        return self._index if self._revision >= revision else None

    async def sitemap(self, part: int) -> SitemapPart:
        """Return one part of the sitemap, numbered from 1. Raises `Problem`: `not_found`, `search_not_ready`."""
        await self.fresh_index()
        parts = math.ceil(len(self._index.all) / _SITEMAP_PART_SIZE) or 1
        if not 1 <= part <= parts:
            raise Problem("not_found", f"The sitemap part must be between 1 and {parts}")
        entries = self._index.by_age((part - 1) * _SITEMAP_PART_SIZE, part * _SITEMAP_PART_SIZE)
        return SitemapPart([entry.handle for entry in entries if entry.is_active], parts)

    async def boundary_items(self) -> list[Item]:
        """Return the cheapest, most expensive and heaviest active item per currency and tax class.

        This does not wait for the index to catch up. Raises `KvError`.
        """
        ids = dict(islice(self._index.boundaries(), _BOUNDARY_ITEMS_MAX))
        products = filter(None, map(_try_decode, await self._store.get_many(map(product_key, set(ids.values())))))
        boundary_variants = {
            key: (product, variant)
            for product in products
            for key, variant in boundary_candidates(product).items()
            if key in ids
        }
        return [build_item(*pair) for pair in boundary_variants.values()]

    def _find(self, query: ProductsQuery, is_staff: bool) -> Results:
        """Apply every filter except category and stock."""
        index = self._index
        slots = (index.all if is_staff else index.active).copy()
        if query.is_active is not None:
            slots = slots & index.active if query.is_active else slots - index.active
        if query.currency is not None:
            slots &= index.currencies.lookup([query.currency])
        if query.min_price is not None or query.max_price is not None:
            slots &= index.prices.lookup(index.prices.between(query.min_price, query.max_price))
        if query.q is None:
            return Results(slots, {0: slots})
        if index.unanalysed:
            return index.find_in_names(query.q, slots)
        return index.find(query.q, slots, include_similar=query.include_similar)

    def _index_categories(self, tree: Tree) -> None:
        if tree is self._tree:
            return
        self._tree = tree
        names = {id_: " ".join(node.name for node in tree.path(id_)) for id_ in tree.by_id}
        self._index.set_category_names({alias: name for id_, name in names.items() for alias in tree.aliases(id_)})

    def _in_category(self, tree: Tree, category_id: int) -> BitMap:
        return self._index.categories.lookup(tree.subtree(category_id) if category_id in tree.by_id else ())

    def _menu(self, tree: Tree, slots: BitMap, selected_id: int | None) -> Iterator[CategoryCount]:
        expanded = {category.id for category in tree.path(selected_id or 0)}

        def walk(parent_id: int, depth: int) -> Iterator[CategoryCount]:
            listed_count = 0
            for child in tree.children(parent_id):
                if child in expanded or listed_count < _MENU_CHILDREN_MAX:
                    count = slots.intersection_cardinality(self._in_category(tree, child))
                    if count or child in expanded:
                        listed_count += 1
                        yield CategoryCount(child, tree.by_id[child].name, depth, count)
                if child in expanded:
                    yield from walk(child, depth + 1)

        return walk(0, 0)

    async def run(self) -> None:
        """Load the index and apply product changes, rebuilding it after a store error."""
        while True:
            try:
                revision = await self._load_listings()
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._analyse(revision))
                    await self._follow()
            except* kvstore.KvError as errors:  # the history may have been compacted, or the store restored
                log.warning("search indexing failed, rebuilding the index", error=str(errors.exceptions[0]))
            self._index = SearchIndex(self._analyser)
            self._tree = None
            self._revision = -1
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _load_listings(self) -> int:
        """Add all products to the empty index, and return the revision at which they were read."""
        revision = (await self._store.range(PRODUCTS_CHANGED)).revision
        await self._read_all(revision, self._index.add)
        await self._advance(revision)
        return revision

    async def _analyse(self, revision: int) -> None:
        for sort in Sort:  # so that no later request has to sort all products
            await self._yield_if_due()
            self._index.sorted_by(sort)
        await self._read_all(revision, self._index.analyse)
        self.ready.set()
        await self._advance(0)  # wake waiting searches without changing the revision

    async def _read_all(self, revision: int, callback: Callable[[Product], None]) -> None:
        if revision:  # 0 means an empty store, but `scan` would treat it as "latest"
            async for record in self._store.scan(prefix=PRODUCTS, revision=revision):
                if product := _try_decode(record):
                    callback(product)
                await self._yield_if_due()

    async def _follow(self) -> None:
        start = PRODUCTS_CHANGED
        end = kvstore.prefix_end(PRODUCTS)
        first = self._revision + 1
        async with self._store.watch(start, end, from_revision=first, prev=True, timeout=_WATCH_TIMEOUT_S) as watch:
            async for events in watch.revisions():
                for event in events:
                    if event.key.startswith(PRODUCTS):
                        self._index.change(_try_decode(event.prev), _try_decode(event.record))
                        await self._yield_if_due()
                await self._advance(events[0].revision)

    async def _yield_if_due(self) -> None:
        if time.monotonic() > self._slice_deadline_s:
            await asyncio.sleep(0)
            self._slice_deadline_s = time.monotonic() + _TIME_SLICE_S

    async def _advance(self, revision: int) -> None:
        async with self._progress:
            self._revision = max(self._revision, revision)
            self._progress.notify_all()

    async def _wait_for_revision(self, revision: int) -> None:
        await self._wait_until(lambda: self._revision >= revision, INDEX_TIMEOUT_S)
        if self._revision < revision:
            raise _not_ready_error()

    async def _wait_until(self, predicate: Callable[[], bool], timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), self._progress:
                await self._progress.wait_for(predicate)


def _available(entry: Entry, levels: Iterator[kvstore.Record | None]) -> int | None:
    """Consume the product's records from `levels`, and return its sellable units, or None if they are not tracked."""
    return None if entry.counted_skus is None else sum(map(available_units, islice(levels, len(entry.counted_skus))))


def _not_ready_error() -> Problem:
    return Problem("search_not_ready", "The search index is still loading: try again")


def _try_decode(record: kvstore.Record | None) -> Product | None:
    """Decode a product. Return None for a damaged record, so that it cannot break every listing."""
    if record is None:
        return None
    try:
        return decode_product(record.value)
    except msgspec.DecodeError as error:
        log.error("skipping a damaged product in the search index", key=repr(record.key), error=str(error))
        return None


def _take_within_budget(ordered: Iterator[tuple[Position, Entry]]) -> tuple[list[tuple[Position, Entry]], bool]:
    """Return the leading products that fit within `VARIANTS_READ_MAX`, and whether more remain."""
    taken: list[tuple[Position, Entry]] = []
    variant_count = 0
    for position, entry in ordered:
        variant_count += entry.variants
        if taken and variant_count > VARIANTS_READ_MAX:
            return taken, True
        taken.append((position, entry))
    return taken, False


def _decode_cursor(cursor: str | None) -> Position | None:
    if cursor is None:
        return None
    try:
        return msgspec.msgpack.decode(key_after_cursor(cursor)[:-1], type=Position)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise parameter_problem("starting_after", "invalid_cursor", "Use the next_cursor of a previous page") from None
