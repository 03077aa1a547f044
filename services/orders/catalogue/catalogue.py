"""Reads and writes products and their stock, and caches items for order placement.

`records/products.py` defines the records, `inputs.py` validates a product, and `writes.py` builds its transaction.

A stale cache entry is harmless: any transaction that relies on one compares its revision, and the caller reloads the
item if the comparison fails.

Stock is never cached or compared during a sale. It changes only through `Add`, so concurrent purchases of the same
product do not conflict.

A price or stock change commits only if the staff session is still valid, and is audited in the same transaction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

from cachetools import FIFOCache
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts import events
from services.contracts.catalogue.products import AdjustmentBody
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.inputs import ProductInput, build_product
from services.orders.catalogue.resizing import ResizedImage
from services.orders.catalogue.writes import EMPTY, ProductWrite, StoredProduct, adjustment_operations, product_write
from services.orders.records.products import (
    DISCARD_REASON,
    STOCK_MAX,
    Adjustment,
    Item,
    Product,
    adjustment_key,
    adjustments_prefix,
    decode_adjustment,
    decode_item,
    decode_product,
    former_handle_key,
    handle_key,
    image_file_key,
    item_key,
    item_prefix,
    on_hand_key,
    product_key,
    reserved_key,
    total_key,
    unescape_sku,
)
from services.orders.records.stock import read_in_flight
from services.shared.api.etags import etag
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import UPDATE_ATTEMPTS_MAX, AuditLog, Change, StaffRequest
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import IdGenerator, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import body_of, encode, read_ranges, record_of, revision_of

_CACHE_SIZE: Final = 10_000  # about 10 MB; enough for all frequently bought variants
_HANDLE_SUFFIX_MAX: Final = 5  # duplicate names get `mug`, `mug-2` … `mug-5`, then the product id as a suffix
# The records that make up a `StockLevel`. Its `version` starts with their revisions.
_PUBLIC_KEYS: Final = (item_key, on_hand_key)
_STAFF_KEYS: Final = (*_PUBLIC_KEYS, reserved_key, total_key)


class StoredItem(Struct, frozen=True):
    """An item with its stock key and revision check, precomputed to save work on each order."""

    item: Item
    on_hand_key: bytes
    unchanged: kvstore.Compare


class StockLevel(Struct, frozen=True):
    """An item's stock.

    `version` changes whenever the item or any quantity does. `reserved` and `allocated` are loaded only for staff.
    """

    item: Item
    version: tuple[int, ...]
    on_hand: int
    reserved: int = 0
    allocated: int = 0

    @property
    def available(self) -> int | None:
        """The number of sellable units, or None if stock is not tracked."""
        return max(0, self.on_hand) if self.item.is_counted else None


class Catalogue:
    """Access to products and stock. One instance per process.

    `staff` is the staff request behind a change, or None for an operator command, which is not audited.
    """

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._audit = AuditLog(store, Service.ORDERS)
        self._item_cache: FIFOCache[str, StoredItem] = FIFOCache(_CACHE_SIZE)
        self._ids_by_handle: FIFOCache[str, int] = FIFOCache(_CACHE_SIZE)
        self._ids = IdGenerator()
        self.categories = Categories(store)

    async def product(self, product_id: int) -> StoredProduct | None:
        record = await self._store.get(product_key(product_id))
        return None if record is None else StoredProduct(decode_product(record.value), record.mod_revision)

    async def by_handle(self, handle: str) -> StoredProduct | None:
        """Return the product with this handle, falling back to the handle's previous owner, or None."""
        cached_id = self._ids_by_handle.get(handle, 0)  # usually correct, which saves a second read
        keys = [handle_key(handle), former_handle_key(handle), product_key(cached_id)]
        current, former, prefetched = await self._store.get_many(keys)
        if (record := current or former) is None:
            return None
        product_id = self._ids_by_handle[handle] = int(record.value)
        if product_id != cached_id or prefetched is None:
            return await self.product(product_id)
        return StoredProduct(decode_product(prefetched.value), prefetched.mod_revision)

    async def by_sku(self, sku: str) -> StoredProduct | None:
        """Return the product that owns this SKU (case-sensitive), or None."""
        record = await self._store.get(item_key(sku))
        stored = None if record is None else await self.product(decode_item(record.value).product_id)
        return stored if stored is not None and any(variant.sku == sku for variant in stored.product.variants) else None

    async def canonical_sku(self, sku: str) -> str:
        """Return the stored SKU that matches `sku` ignoring case, or `sku` itself if there is no unique match."""
        return (await self.canonical_skus([sku]))[0]

    async def canonical_skus(self, skus: Sequence[str]) -> list[str]:
        """Return the `canonical_sku` for each SKU, in at most one round trip per 1,000."""
        uncached = [sku for sku in skus if sku not in self._item_cache]
        prefixes = map(item_prefix, uncached)
        reads = [kvstore.Range(prefix, kvstore.prefix_end(prefix), limit=2, keys_only=True) for prefix in prefixes]
        results = zip(uncached, await read_ranges(self._store, reads), strict=True)
        canonical = {
            sku: unescape_sku(matches[0].key.rpartition(b"/")[2]) for sku, matches in results if len(matches) == 1
        }
        return [canonical.get(sku, sku) for sku in skus]

    async def canonical_sku_with_check(self, sku: str) -> tuple[str, kvstore.Compare]:
        """Return the `canonical_sku`, and a comparison that fails if another case variant of it is added."""
        start = item_prefix(sku)
        end = kvstore.prefix_end(start)
        matches = await self._store.range(start, end, limit=2, keys_only=True)
        canonical = unescape_sku(matches.records[0].key.removeprefix(start)) if matches.count == 1 else sku
        return canonical, kvstore.Compare(start, kvstore.Target.COUNT, kvstore.Relation.EQUAL, matches.count, end)

    async def save(
        self,
        data: ProductInput,
        before: StoredProduct | None,
        staff: StaffRequest | None,
        *,
        stock: Mapping[str, int] = EMPTY,
        reason: str = "",
    ) -> StoredProduct:
        return await self.commit(await self.prepare(data, before, staff, stock=stock, reason=reason), staff)

    async def prepare(
        self,
        data: ProductInput,
        before: StoredProduct | None,
        staff: StaffRequest | None,
        *,
        stock: Mapping[str, int] = EMPTY,
        reason: str = "",
        files: Sequence[ResizedImage] = (),
        stock_guards: Sequence[kvstore.Compare] = (),
        is_imported: bool = False,
    ) -> ProductWrite:
        """Validate a product and build its transaction without committing it.

        `stock` maps SKUs to on-hand adjustments, which are recorded with `reason` and guarded by `stock_guards`.
        `files` are images that may not be stored yet. Raises `Problem`: `invalid_body`, `handle_taken`, `sku_taken`,
        `product_too_large`, `invalid_release`, `unusable_value`.
        """
        old = before.product if before else None
        now = now_ms()
        user_id = staff.user_id if staff else 0
        product = build_product(data, old, self._ids.next(), now, user_id, is_imported=is_imported)
        assert stock.keys() <= {variant.sku for variant in product.variants}
        if old is None or old.handle != product.handle:
            product = replace(product, handle=await self._unique_handle(product, is_explicit=bool(data.handle)))
        await self._check_images(product, old, files)
        reused_revisions = await self._reused_item_revisions(product, old)
        discarded_skus = _discarded_skus(data, old, reused_revisions)
        deltas = Counter(stock)
        guards = {guard.key: guard for guard in stock_guards}
        for sku, record in zip(
            discarded_skus, await self._store.get_many(map(on_hand_key, discarded_skus)), strict=True
        ):
            deltas[sku] -= int(record.value) if record else 0
            guards.setdefault(on_hand_key(sku), kvstore.unchanged(on_hand_key(sku), revision_of(record)))
        adjustments = [
            Adjustment(self._ids.next(), sku, delta, reason if sku in stock else DISCARD_REASON, user_id, now)
            for sku, delta in deltas.items()
            if delta
        ]
        return product_write(
            product,
            before,
            adjustments=adjustments,
            stock_guards=list(guards.values()),
            files=files,
            reused_revisions=reused_revisions,
            discarded_skus=discarded_skus,
        )

    async def commit(self, write: ProductWrite, staff: StaffRequest | None) -> StoredProduct:
        """Commit a prepared write and return the stored product.

        Raises `Problem`: `contended`, `product_too_large`, `insufficient_stock`, `stock_too_large`, `invalid_token`.
        """
        compare = write.compare
        operations = write.operations
        if staff is not None:
            compare = [*compare, *staff.session_guards]
        if staff is not None and operations:
            operations = [*operations, *await self._audit.staff_puts(staff, write.change)]
        read = kvstore.Range(product_key(write.product.id), keys_only=True)  # gives the revision even without a write
        try:
            result = await self._store.txn(
                compare, [*operations, read], staff.revocation_reads if staff is not None else ()
            )
        except (kvstore.Refused, kvstore.Unavailable) as error:
            raise translate_write_error(write, error) from None
        if not result.succeeded:
            if staff is not None:
                staff.check(result.ranges)
            raise _conflict_error()
        self.forget(variant.sku for variant in write.product.variants)
        stored = StoredProduct(write.product, result.ranges[-1].records[0].mod_revision)
        return await self.commit(write.follow_up(stored), staff) if write.follow_up else stored

    async def change(self, prepare: Callable[[], Awaitable[ProductWrite]], staff: StaffRequest | None) -> StoredProduct:
        """Commit the write that `prepare` returns, retrying on conflict.

        `prepare` must re-read the product on each call. Raises the same problems as `prepare` and `commit`.
        """
        for _ in range(UPDATE_ATTEMPTS_MAX):
            write = await prepare()
            try:
                return await self.commit(write, staff)
            except Problem as problem:
                if problem.code != "contended":
                    raise
        raise _conflict_error()

    async def _unique_handle(self, product: Product, *, is_explicit: bool) -> str:
        """Return an available handle, adding a numeric suffix if necessary unless the handle was set explicitly."""
        numbers = () if is_explicit else (*range(2, _HANDLE_SUFFIX_MAX + 1), product.id)
        handles = [product.handle, *(f"{product.handle}-{number}" for number in numbers)]
        for handle, record in zip(handles, await self._store.get_many(map(handle_key, handles)), strict=True):
            if record is None or int(record.value) == product.id:  # after a stale read, we may already own it
                return handle
        detail = f"Another product already uses the handle {product.handle}"
        raise field_problem("/handle", "handle_taken", detail, problem="handle_taken")

    async def _reused_item_revisions(self, product: Product, old: Product | None) -> dict[str, int]:
        """Return the revisions of the existing items that new variants reuse. Raises `Problem` `sku_taken`."""
        old_skus = {variant.sku for variant in old.variants} if old else set()
        new_skus = {variant.sku: index for index, variant in enumerate(product.variants) if variant.sku not in old_skus}
        revisions = {}
        for record in filter(None, await self._store.get_many(map(item_key, new_skus))):
            item = decode_item(record.value)
            if not item.is_removed and item.product_id != product.id:
                detail = f"The SKU {item.sku} belongs to another product: {item.name}"
                raise field_problem(f"/variants/{new_skus[item.sku]}/sku", "sku_taken", detail, problem="sku_taken")
            revisions[item.sku] = record.mod_revision
        return revisions

    async def _check_images(self, product: Product, old: Product | None, files: Sequence[ResizedImage]) -> None:
        known_hashes = {image.hash for image in files} | {image.hash for image in (old.pictures if old else ())}
        new_hashes = {
            image.hash: index for index, image in enumerate(product.pictures) if image.hash not in known_hashes
        }
        reads = [kvstore.Range(image_file_key(image_hash, "small"), keys_only=True) for image_hash in new_hashes]
        for index, records in zip(new_hashes.values(), await read_ranges(self._store, reads), strict=True):
            if not records:
                raise field_problem(f"/pictures/{index}/hash", "not_found", "Unknown image: upload it first")

    def cached(self, sku: str) -> StoredItem | None:
        """Return the cached item, which may be stale, or None on a cache miss."""
        return self._item_cache.get(sku)

    def forget(self, skus: Iterable[str]) -> None:
        for sku in skus:
            self._item_cache.pop(sku, None)

    async def load(self, skus: list[str]) -> None:
        """Load items into the cache in one round trip, evicting any that do not exist."""
        for sku, record in zip(skus, await self._store.get_many(map(item_key, skus)), strict=True):
            if record is None:
                self._item_cache.pop(sku, None)
                continue
            item = decode_item(record.value)
            unchanged = kvstore.unchanged(record.key, record.mod_revision)
            self._item_cache[sku] = StoredItem(item, on_hand_key(sku), unchanged)

    async def stocks(self, skus: Sequence[str], *, for_staff: bool) -> dict[str, StockLevel]:
        """Return a consistent snapshot of the stock of up to 250 SKUs, in the given order.

        Unknown SKUs are omitted. This takes one read, and `for_staff` also reads the orders in flight.
        """
        if not skus:
            return {}
        key_funcs = _STAFF_KEYS if for_staff else _PUBLIC_KEYS
        result = await self._store.txn(success=[kvstore.Range(key_func(sku)) for sku in skus for key_func in key_funcs])
        in_flight = await read_in_flight(self._store, result.revision) if for_staff else EMPTY
        records = list(map(record_of, result.ranges))
        levels = {}
        for index, sku in enumerate(skus):
            stored, *counters = sku_records = records[index * len(key_funcs) : (index + 1) * len(key_funcs)]
            if stored is None:
                continue
            item, version = decode_item(stored.value), tuple(map(revision_of, sku_records))
            on_hand, *others = (int(counter.value) if counter else 0 for counter in counters)
            if for_staff:
                reserved = others[0] + in_flight[sku]
                total = others[1]
                levels[sku] = StockLevel(item, (*version, reserved), on_hand, reserved, total - on_hand - reserved)
            else:
                levels[sku] = StockLevel(item, version, on_hand)
        return levels

    async def adjust(self, command: IdempotentRequest, sku: str, delta: int, reason: str, user_id: int) -> Response:
        """Add `delta` to the stock on hand and record the reason.

        Raises `Problem`: `not_found`, `insufficient_stock`, `stock_too_large`, `precondition_failed`.
        """

        def to_problem(error: kvstore.Refused) -> Problem:
            if error.code != "out_of_range":
                raise error
            return _out_of_range_error(sku, delta)

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            record = await self._store.get(item_key(sku))
            if record is None:
                raise product_not_found(sku)
            guards: list[kvstore.Compare] = []
            if command.check_match is not None:
                version = (await self.stocks([sku], for_staff=True))[sku].version
                command.check_match((etag(*version), etag(*version[: len(_PUBLIC_KEYS)])))
                guards += (kvstore.unchanged(key(sku), rev) for key, rev in zip(_STAFF_KEYS, version, strict=False))
            adjustment = Adjustment(self._ids.next(), sku, delta, reason, user_id, now_ms())
            target = events.product(decode_item(record.value).product_id)
            return Attempt(
                Response(201, encode(body_of(AdjustmentBody, adjustment))),
                compare=[kvstore.absent(adjustment_key(sku, adjustment.id)), *guards],
                success=adjustment_operations(adjustment),
                on_refused=to_problem,
                change=Change(target=target, after={"sku": sku, "adjustment": adjustment.id, "delta": delta}),
            )

        return await command.run(self._store, prepare)

    async def adjustments(self, sku: str, query: PageQuery) -> Page[AdjustmentBody] | None:
        """Return a page of the item's adjustments, newest first, or None if the item does not exist."""
        if await self._store.get(item_key(sku)) is None:
            return None

        page = await read_page(self._store, adjustments_prefix(sku), query)
        return page.with_items(body_of(AdjustmentBody, decode_adjustment(record.value)) for record in page.data)


def _discarded_skus(data: ProductInput, old: Product | None, reused_skus: Iterable[str]) -> list[str]:
    """Return the SKUs in `discard_stock`, except those that have never existed. Raises `Problem` `invalid_body`."""
    existing_skus = {*reused_skus, *(variant.sku for variant in (old.variants if old else ()))}
    own_skus = existing_skus.union(variant.sku for variant in data.variants)
    for index, sku in enumerate(data.discard_stock):
        if sku not in own_skus:
            raise field_problem(f"/discard_stock/{index}", "not_combinable", f"{sku} is not a SKU of this product")
    return sorted(existing_skus.intersection(data.discard_stock))


def translate_write_error(write: ProductWrite, error: kvstore.Refused | kvstore.Unavailable) -> Exception:
    """Return the `Problem` for a rejected write, or `error` itself if the write did not cause it."""
    if error.code in ("request_too_large", "too_many_operations", "upgrade_pending"):
        return Problem("product_too_large", "Too many variant and image changes: save them in two steps")
    if isinstance(error, kvstore.Unavailable):
        return error
    if error.code == "out_of_range" and isinstance(add := write.operations[error.operation[0]], kvstore.Add):
        return _out_of_range_error(unescape_sku(add.key.split(b"/")[-2]), add.delta)
    return error


def _conflict_error() -> Problem:
    return Problem("contended", "The product was modified concurrently: try again")


def product_not_found(sku: str) -> Problem:
    return Problem("not_found", f"There is no product {sku[:100]!r}")


def _out_of_range_error(sku: str, delta: int) -> Problem:
    if delta < 0:
        detail = f"There are fewer than {-delta} units of {sku} on hand"
        return field_problem("/delta", "insufficient_stock", detail, problem="insufficient_stock")
    detail = f"The stock of {sku} would exceed {STOCK_MAX}"
    return field_problem("/delta", "stock_too_large", detail, problem="stock_too_large")
