"""The catalogue: it reads and writes products and their stock, and caches items for placing orders.

`records/products.py` describes the records, `inputs.py` has the rules of a product, and `writes.py` its transaction.

The cache may be stale, and that does no harm. The transaction that uses a cached record compares its revision. If the
record has changed, the transaction fails, and the caller reads the item again.

Stock is never cached, and a sale never compares it. It changes only by `Add`, so two customers who buy the same product
do not conflict.

A change of prices or stock commits only if the staff session is still valid, and the same transaction writes it into
the audit log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

from cachetools import FIFOCache
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts import events
from services.contracts.catalogue.products import AdjustmentBody
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.inputs import ProductInput, product_of
from services.orders.catalogue.resizing import ResizedImage
from services.orders.catalogue.writes import NOTHING, ProductWrite, StoredProduct, adjustment_operations, product_write
from services.orders.records.products import (
    STOCK_MAX,
    Adjustment,
    Item,
    Product,
    adjustment_key,
    adjustments_of,
    decode_adjustment,
    decode_item,
    decode_product,
    former_handle_key,
    handle_key,
    image_file_key,
    item_key,
    on_hand_key,
    product_key,
    reserved_key,
    sku_in,
    spellings_of,
    total_key,
)
from services.orders.records.stock import read_in_flight
from services.shared.api.etags import etag
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import PUT_ATTEMPTS, AuditLog, Change, StaffRequest
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import Ids, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import StaleReads, body_of, encode, read_ranges, record_of, revision_of

_CACHED_MAX: Final = 10_000  # about 10 MB; fewer variants than that are bought often
_NUMBERED_MAX: Final = 5  # products with the same name get the handles `mug`, `mug-2` … `mug-5`, and then their id
# The records from which a `StockLevel` is read. Its `version` begins with their revisions.
_PUBLIC_KEYS: Final = (item_key, on_hand_key)
_STAFF_KEYS: Final = (*_PUBLIC_KEYS, reserved_key, total_key)


class StoredItem(Struct, frozen=True):
    """An item, with the key and the comparison that an order of it needs. They are made once for each record, and not
    for each order."""

    item: Item
    on_hand_key: bytes
    unchanged: kvstore.Compare


class StockLevel(Struct, frozen=True):
    """The stock of an item. `version` changes with the item and with each figure. `reserved` and `allocated` are read
    only for staff."""

    item: Item
    version: tuple[int, ...]
    on_hand: int
    reserved: int = 0
    allocated: int = 0

    @property
    def available(self) -> int | None:
        """How many units can be sold, or None if the stock is not counted."""
        return max(0, self.on_hand) if self.item.is_counted else None


class Catalogue:
    """One per process. In all methods, `by` is None for a command of the operator, which is not in the audit log."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._reads = StaleReads(store)
        self._audit = AuditLog(store, Service.ORDERS)
        self._cached: FIFOCache[str, StoredItem] = FIFOCache(_CACHED_MAX)
        self._id_of_handle: FIFOCache[str, int] = FIFOCache(_CACHED_MAX)
        self._ids = Ids()
        self.categories = Categories(store)

    # --- reading products ---------------------------------------------------------------------------------------------

    async def product(self, product_id: int) -> StoredProduct | None:
        """Return the product as it is now, or None if there is no such product."""
        record = await self._store.get(product_key(product_id))
        return None if record is None else StoredProduct(decode_product(record.value), record.mod_revision)

    async def by_handle(self, handle: str, *, may_be_stale: bool = False) -> StoredProduct | None:
        """Return the product that has this handle, or else the one that had it last, or None."""
        guess = self._id_of_handle.get(handle, 0)  # usually right, which saves the second read
        keys = [handle_key(handle), former_handle_key(handle), product_key(guess)]
        present, former, guessed = await self._reads.get_many(keys, may_be_stale=may_be_stale)
        if (record := present or former) is None:
            return None
        product_id = self._id_of_handle[handle] = int(record.value)
        if product_id != guess or guessed is None:
            return await self.product(product_id)
        return StoredProduct(decode_product(guessed.value), guessed.mod_revision)

    async def by_sku(self, sku: str) -> StoredProduct | None:
        """Return the product that has a variant with exactly this SKU, or None."""
        record = await self._store.get(item_key(sku))
        stored = None if record is None else await self.product(decode_item(record.value).product_id)
        return stored if stored is not None and any(one.sku == sku for one in stored.product.variants) else None

    async def canonical_sku(self, sku: str) -> str:
        """Return the SKU as the shop has it. If the shop lacks `sku`, but has exactly one that differs only in its
        capitals, return that one. Otherwise return `sku` itself."""
        return (await self.canonical_skus([sku]))[0]

    async def canonical_skus(self, skus: Sequence[str]) -> list[str]:
        """Return the `canonical_sku` of each of at most 1,000 SKUs. It is at most one read of the store."""
        unknown = [sku for sku in skus if sku not in self._cached]
        prefixes = map(spellings_of, unknown)
        reads = [kvstore.Range(one, kvstore.prefix_end(one), limit=2, keys_only=True) for one in prefixes]
        found = zip(unknown, await read_ranges(self._store, reads), strict=True)
        spelt = {sku: sku_in(alike[0].key.rpartition(b"/")[2]) for sku, alike in found if len(alike) == 1}
        return [spelt.get(sku, sku) for sku in skus]

    async def spelling(self, sku: str) -> tuple[str, kvstore.Compare]:
        """Return the `canonical_sku`, and a comparison that fails if the shop gets another spelling of it meanwhile."""
        start = spellings_of(sku)
        end = kvstore.prefix_end(start)
        found = await self._store.range(start, end, limit=2, keys_only=True)
        own = sku_in(found.records[0].key.removeprefix(start)) if found.count == 1 else sku
        return own, kvstore.Compare(start, kvstore.Target.COUNT, kvstore.Relation.EQUAL, found.count, end)

    # --- writing products ---------------------------------------------------------------------------------------------

    async def save(
        self,
        given: ProductInput,
        before: StoredProduct | None,
        by: StaffRequest | None,
        *,
        stock: Mapping[str, int] = NOTHING,
        reason: str = "",
    ) -> StoredProduct:
        """Create a product, or replace `before`. This is `prepare` and then `commit`."""
        return await self.commit(await self.prepare(given, before, by, stock=stock, reason=reason), by)

    async def prepare(
        self,
        given: ProductInput,
        before: StoredProduct | None,
        by: StaffRequest | None,
        *,
        stock: Mapping[str, int] = NOTHING,
        reason: str = "",
        files: Sequence[ResizedImage] = (),
        stock_unchanged: Sequence[kvstore.Compare] = (),
        is_imported: bool = False,
    ) -> ProductWrite:
        """Check a product, and return the transaction that writes it. This changes nothing. `stock` is added to the
        stock on hand, by SKU, with this `reason`, if `stock_unchanged` holds. `files` are images that the store may
        lack. Raises `Problem`: `invalid_body`, `handle_taken`, `sku_taken`, `product_too_large`."""
        old, now, user_id = before.product if before else None, now_ms(), by.user_id if by else 0
        product = product_of(given, old, self._ids.next(), now, user_id, is_imported=is_imported)
        assert stock.keys() <= {one.sku for one in product.variants}
        if old is None or old.handle != product.handle:
            product = replace(product, handle=await self._free_handle(product, is_chosen=bool(given.handle)))
        await self._check_images(product, old, files)
        added = [
            Adjustment(self._ids.next(), sku, delta, reason, user_id, now) for sku, delta in stock.items() if delta
        ]
        removed = await self._removed_items(product, old)
        return product_write(
            product, before, adjustments=added, stock_unchanged=stock_unchanged, files=files, removed=removed
        )

    async def commit(self, write: ProductWrite, by: StaffRequest | None) -> StoredProduct:
        """Carry out a write, and return the product. Raises `Problem`: `contended` if something has changed
        meanwhile, `product_too_large`, `insufficient_stock`, `stock_too_large`, `invalid_token`."""
        compare, operations = write.compare, write.operations
        if by is not None:
            compare = [*compare, *by.signed_in]
        if by is not None and operations:
            operations = [*operations, *await self._audit.puts_by(by, write.change)]
        read = kvstore.Range(product_key(write.product.id), keys_only=True)  # for its revision, if it is not written
        try:
            result = await self._store.txn(compare, [*operations, read], by.marks if by is not None else ())
        except kvstore.Refused as refusal:
            raise refusal_of(write, refusal) from None
        if not result.succeeded:
            if by is not None:
                by.check(result.ranges)
            raise _contended()
        self.forget(one.sku for one in write.product.variants)
        stored = StoredProduct(write.product, result.ranges[-1].records[0].mod_revision)
        return await self.commit(write.then(stored), by) if write.then else stored

    async def change(self, prepare: Callable[[], Awaitable[ProductWrite]], by: StaffRequest | None) -> StoredProduct:
        """Commit the write that `prepare` returns. After a conflict, call `prepare` again, which has to read
        the product again. Raises `Problem`: those of `prepare` and `commit`."""
        for _ in range(PUT_ATTEMPTS):
            write = await prepare()
            try:
                return await self.commit(write, by)
            except Problem as problem:
                if problem.code != "contended":
                    raise
        raise _contended()

    async def _free_handle(self, product: Product, *, is_chosen: bool) -> str:
        """Return the product's handle if it is free. If staff have not chosen it, a number may make it free."""
        numbers = () if is_chosen else (*range(2, _NUMBERED_MAX + 1), product.id)
        handles = [product.handle, *(f"{product.handle}-{number}" for number in numbers)]
        for handle, record in zip(handles, await self._store.get_many(map(handle_key, handles)), strict=True):
            if record is None or int(record.value) == product.id:  # if it is its own, the product was read too early
                return handle
        detail = f"Another product has the handle {product.handle}"
        raise field_problem("/handle", "handle_taken", detail, problem="handle_taken")

    async def _removed_items(self, product: Product, old: Product | None) -> dict[str, int]:
        """Return the revisions of the items that the product takes over. Raises `Problem` `sku_taken`."""
        held = {one.sku for one in old.variants} if old else set()
        new = {one.sku: at for at, one in enumerate(product.variants) if one.sku not in held}
        revisions = {}
        for record in filter(None, await self._store.get_many(map(item_key, new))):
            item = decode_item(record.value)
            if not item.is_removed and item.product_id != product.id:
                detail = f"The SKU {item.sku} belongs to another product: {item.name}"
                raise field_problem(f"/variants/{new[item.sku]}/sku", "sku_taken", detail, problem="sku_taken")
            revisions[item.sku] = record.mod_revision
        return revisions

    async def _check_images(self, product: Product, old: Product | None, files: Sequence[ResizedImage]) -> None:
        known = {one.hash for one in files} | {one.hash for one in (old.pictures if old else ())}
        new = {one.hash: at for at, one in enumerate(product.pictures) if one.hash not in known}
        reads = [kvstore.Range(image_file_key(name, "small"), keys_only=True) for name in new]
        for at, found in zip(new.values(), await read_ranges(self._store, reads), strict=True):
            if not found:
                raise field_problem(f"/pictures/{at}/hash", "not_found", "The shop has no such image: upload it")

    # --- the cache of items -------------------------------------------------------------------------------------------

    def cached(self, sku: str) -> StoredItem | None:
        """Return the item from the cache, perhaps stale, or None if it is not cached."""
        return self._cached.get(sku)

    def forget(self, skus: Iterable[str]) -> None:
        """Remove items from the cache."""
        for sku in skus:
            self._cached.pop(sku, None)

    async def load(self, skus: list[str]) -> None:
        """Read items into the cache, in one round trip. An item that does not exist is not in the cache then."""
        for sku, record in zip(skus, await self._store.get_many(map(item_key, skus)), strict=True):
            if record is None:
                self._cached.pop(sku, None)
                continue
            item = decode_item(record.value)
            unchanged = kvstore.unchanged(record.key, record.mod_revision)
            self._cached[sku] = StoredItem(item, on_hand_key(sku), unchanged)

    # --- stock --------------------------------------------------------------------------------------------------------

    async def stocks(self, skus: Sequence[str], *, for_staff: bool) -> dict[str, StockLevel]:
        """Return the stock of those items that exist, by SKU and in the given order. All figures are of one revision.
        It takes at most 250 SKUs, and one read of the store. For staff, it also reads the orders in flight."""
        if not skus:
            return {}
        kinds = _STAFF_KEYS if for_staff else _PUBLIC_KEYS
        found = await self._store.txn(success=[kvstore.Range(key_of(sku)) for sku in skus for key_of in kinds])
        in_flight = await read_in_flight(self._store, found.revision) if for_staff else NOTHING
        records, levels = list(map(record_of, found.ranges)), {}
        for at, sku in enumerate(skus):
            stored, *counters = own = records[at * len(kinds) : (at + 1) * len(kinds)]
            if stored is None:
                continue
            item, version = decode_item(stored.value), tuple(map(revision_of, own))
            on_hand, *others = (int(counter.value) if counter else 0 for counter in counters)
            if for_staff:
                reserved, total = others[0] + in_flight[sku], others[1]
                levels[sku] = StockLevel(item, (*version, reserved), on_hand, reserved, total - on_hand - reserved)
            else:
                levels[sku] = StockLevel(item, version, on_hand)
        return levels

    async def adjust(self, command: IdempotentRequest, sku: str, delta: int, reason: str, user_id: int) -> Response:
        """Add `delta` to the stock on hand, and write down why. Raises `Problem`: `not_found`, `insufficient_stock`,
        `stock_too_large`, `precondition_failed`."""

        def refused(refusal: kvstore.Refused) -> Problem:
            if refusal.code != "out_of_range":
                raise refusal
            return _out_of_range(sku, delta)

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            record = await self._store.get(item_key(sku))
            if record is None:
                raise no_product(sku)
            unchanged: list[kvstore.Compare] = []
            if command.check_match is not None:
                version = (await self.stocks([sku], for_staff=True))[sku].version
                command.check_match((etag(*version), etag(*version[: len(_PUBLIC_KEYS)])))
                unchanged += (kvstore.unchanged(key(sku), at) for key, at in zip(_STAFF_KEYS, version, strict=False))
            adjustment = Adjustment(self._ids.next(), sku, delta, reason, user_id, now_ms())
            target = events.product(decode_item(record.value).product_id)
            return Attempt(
                Response(201, encode(body_of(AdjustmentBody, adjustment))),
                compare=[kvstore.absent(adjustment_key(sku, adjustment.id)), *unchanged],
                success=adjustment_operations(adjustment),
                refused=refused,
                change=Change(target=target, after={"sku": sku, "adjustment": adjustment.id, "delta": delta}),
            )

        return await command.run(self._store, prepare)

    async def adjustments(self, sku: str, query: PageQuery) -> Page[AdjustmentBody] | None:
        """Return a page of the item's adjustments, the newest first, or None if there is no such item."""
        if await self._store.get(item_key(sku)) is None:
            return None

        page = await read_page(self._store, adjustments_of(sku), query)
        return page.with_items(body_of(AdjustmentBody, decode_adjustment(record.value)) for record in page.data)


def refusal_of(write: ProductWrite, refusal: kvstore.Refused) -> Exception:
    """Return the problem for a write that the store has refused, or the refusal itself if the write is not to blame."""
    if refusal.code == "out_of_range" and isinstance(add := write.operations[refusal.operation[0]], kvstore.Add):
        return _out_of_range(sku_in(add.key.split(b"/")[-2]), add.delta)
    if refusal.code in ("request_too_large", "too_many_operations"):
        return Problem("product_too_large", "Too many variants and images change at once: do it in two steps")
    return refusal


def _contended() -> Problem:
    return Problem("contended", "Somebody else kept changing the product: try again")


def no_product(sku: str) -> Problem:
    return Problem("not_found", f"There is no product {sku[:100]!r}")


def _out_of_range(sku: str, delta: int) -> Problem:
    if delta < 0:
        detail = f"There are fewer than {-delta} units of {sku} on hand"
        return field_problem("/delta", "insufficient_stock", detail, problem="insufficient_stock")
    detail = f"The stock of {sku} would be above {STOCK_MAX}"
    return field_problem("/delta", "stock_too_large", detail, problem="stock_too_large")
