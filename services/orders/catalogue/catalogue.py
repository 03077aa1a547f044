"""The catalogue: it reads and writes products and their stock, and caches product records for placing orders.

`records.py` describes the records, `indexes.py` the indexes, and `search.py` makes lists of products.

The cache may be stale, and that does no harm. The transaction that uses a cached record compares its revision. If the
record has changed, the transaction fails, and the caller reads the product again.

Stock is never cached and never compared. It changes only by `Add`, so two customers who buy the same product do not
make each other's transactions fail.

Prices and stock are money. So a change takes effect only while the member of staff is signed in, and the same
transaction writes it into the audit log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec
from cachetools import FIFOCache
from msgspec import Struct

import kvstore
from services.contracts.catalogue import AdjustmentBody
from services.contracts.currencies import MINOR_DIGITS
from services.orders.catalogue.indexes import product_operations, spellings_of
from services.orders.catalogue.records import (
    STOCK_MAX,
    Adjustment,
    Product,
    adjustment_key,
    adjustments_of,
    allocated_key,
    decode_adjustment,
    decode_product,
    hash_in,
    on_hand_key,
    picture_hash_key,
    product_key,
    reserved_key,
)
from services.orders.order.public_events import EVENT_LOG, stock_changed
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog, Change, StaffRequest, difference
from services.shared.store.idempotency import Answer, Attempt, IdempotentRequest
from services.shared.store.ids import Ids, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import body_of, encode, read_keys, read_ranges, record_of, revision_of
from services.shared.web.paging import Page, PageQuery, page_of

_CACHED_MAX: Final = 10_000  # about 10 MB; fewer products than that are bought often
# An attempt fails only if somebody else changed the same product. If 16 fail in a row, something writes it in a loop.
PUT_ATTEMPTS: Final = 16
# The fields whose changes are in the audit log.
_RECORDED: Final = (
    "name", "price", "currency", "description", "category", "is_active", "customer_limit", "changed_by", "tax_class",
    "weight_g",
)  # fmt: skip


class StoredProduct(Struct, frozen=True):
    """A product record, with the keys and the comparison that an order of it needs. They are made once for
    each record, and not for each order. In the cache the product has no description: no order needs it, and it would
    take most of the memory. `stock_margin` is explained in `orders/checkout/unpaid_limits.py`."""

    product: Product
    revision: int
    on_hand_key: bytes
    reserved_key: bytes
    unchanged: kvstore.Compare
    stock_margin: int = 0


class StockLevel(Struct, frozen=True):
    """The stock of a product. `is_active` says whether the product is for sale. `revisions` are the revisions of the
    three numbers, in the same order."""

    on_hand: int
    reserved: int
    allocated: int
    is_active: bool
    revisions: tuple[int, ...]


class Written(Struct, frozen=True):
    """A product that was just written, whether it is new, and the hash of its picture if it has one."""

    stored: StoredProduct
    is_new: bool
    picture: str


class Catalogue:
    """One per process. `changes` counts how often the process has tried to write a product."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._audit = AuditLog(store, Service.ORDERS)
        self._cached: FIFOCache[str, StoredProduct] = FIFOCache(_CACHED_MAX)
        self._spellings: FIFOCache[str, str] = FIFOCache(_CACHED_MAX)
        self._ids = Ids()
        self.changes = 0

    # --- products -----------------------------------------------------------------------------------------------------

    async def put(self, product: Product, check: Callable[[int], None], by: StaffRequest) -> Written:
        """Create or replace a product and its index entries. It keeps its picture.

        `check` is called with the revision of the present record, or 0 if there is none. It may raise, and only this
        revision is replaced. The SKU keeps the spelling in which it was typed first, and the product keeps its time of
        creation. Raises `Problem`: `invalid_body`, `contended`, `invalid_token`."""
        found: kvstore.Record | None = None
        product = msgspec.structs.replace(product, changed_by=by.user_id)
        for _ in range(PUT_ATTEMPTS):
            if found is None:  # the SKU may exist with other capitals, perhaps only since the last attempt
                product = msgspec.structs.replace(product, sku=await self.canonical_sku(product.sku))
                found = await self._store.get(product_key(product.sku))
            key = product_key(product.sku)
            revision = revision_of(found)
            check(revision)
            before = decode_product(found.value) if found is not None else None
            if product.currency not in MINOR_DIGITS and (before is None or before.currency != product.currency):
                raise field_problem("/currency", "invalid_value", f"ISO 4217 has no currency {product.currency} today")
            compare = [*by.signed_in, kvstore.unchanged(key, revision)]
            if before is not None:
                product = msgspec.structs.replace(product, created_ms=before.created_ms)
            else:
                # The key of this spelling may be in the index: it is left there if somebody deletes a product by hand.
                compare += no_other_key(spellings_of(product.sku), product.sku)
            was, now_is = difference(before, product, _RECORDED)
            entry = await self._audit.puts_by(by, Change(target=target_of(product.sku), before=was, after=now_is))
            operations = [*product_operations(product, before), *entry, kvstore.Range(picture_hash_key(product.sku))]
            try:
                result = await self._store.txn(compare, operations, [*by.marks, kvstore.Range(key)])
            finally:  # a write without an answer may also have taken effect
                self.changes += 1
            if result.succeeded:
                picture = hash_in(record_of(result.ranges[0]))
                return Written(self._keep(product, result.revision), before is None, picture)
            [newer] = by.check(result.ranges)
            found = record_of(newer)
        raise Problem("contended", "Somebody else kept changing the product: try again")

    async def read(self, sku: str) -> StoredProduct | None:
        """Return the product as it is now, with all its fields, or None if there is no such product."""
        record = await self._store.get(product_key(sku))
        if record is None:
            self._cached.pop(sku, None)
            canonical = await self.canonical_sku(sku)
            return None if canonical == sku else await self.read(canonical)
        return self._keep(decode_product(record.value), record.mod_revision)

    async def canonical_sku(self, sku: str) -> str:
        """Return the SKU as the shop typed it first. `sku` may have other capitals. If there is no such product, return
        `sku` itself."""
        return sku if sku in self._cached else (await self.canonical_skus([sku]))[0]

    async def canonical_skus(self, skus: Sequence[str]) -> list[str]:
        """Return the `canonical_sku` of each of at most 500 SKUs. It is at most one read of the store."""
        known = {sku: sku if sku in self._cached else self._spellings.get(sku, "") for sku in skus}
        unknown = [sku for sku, canonical in known.items() if not canonical]
        reads: list[kvstore.Range] = []
        for sku in unknown:
            others = spellings_of(sku)
            reads.append(kvstore.Range(product_key(sku), keys_only=True))
            reads.append(kvstore.Range(others, kvstore.prefix_end(others), limit=1, keys_only=True))
        found = await read_ranges(self._store, reads)
        for sku, exact, alike in zip(unknown, found[::2], found[1::2], strict=True):
            if exact or alike:  # products are never deleted, so this stays true
                known[sku] = self._spellings[sku] = sku if exact else alike[0].key.rpartition(b"/")[2].decode()
        return [known[sku] or sku for sku in skus]

    def cached(self, sku: str) -> StoredProduct | None:
        """Return the product from the cache, perhaps stale, or None if it is not cached."""
        return self._cached.get(sku)

    def forget(self, skus: Iterable[str]) -> None:
        """Remove products from the cache."""
        for sku in skus:
            self._cached.pop(sku, None)

    async def load(self, skus: list[str]) -> None:
        """Read products into the cache, in one round trip. A product that does not exist is not in the cache then."""
        for sku, record in zip(skus, await read_keys(self._store, map(product_key, skus)), strict=True):
            self.learn(sku, record)

    def learn(self, sku: str, record: kvstore.Record | None) -> None:
        """Update the cache with the product's record, or with None if there is none."""
        if record is not None:
            self._keep(decode_product(record.value), record.mod_revision)
        else:
            self._cached.pop(sku, None)

    def learn_stock_margin(self, sku: str, stock_margin: int) -> None:
        """Update `stock_margin` of a cached product."""
        stored = self._cached.get(sku)
        if stored is not None and stored.stock_margin != stock_margin:
            self._cached[sku] = msgspec.structs.replace(stored, stock_margin=stock_margin)

    def _keep(self, product: Product, revision: int) -> StoredProduct:
        """Put the product into the cache, without its description. Return it with all its fields."""
        key, before = product_key(product.sku), self._cached.get(product.sku)
        stored = StoredProduct(
            product,
            revision,
            on_hand_key(product.sku),
            reserved_key(product.sku),
            kvstore.unchanged(key, revision),
            0 if before is None or product.customer_limit else before.stock_margin,
        )
        kept = msgspec.structs.replace(product, description="") if product.description else product
        self._cached[product.sku] = msgspec.structs.replace(stored, product=kept)
        return stored

    # --- stock --------------------------------------------------------------------------------------------------------

    async def stock(self, sku: str) -> StockLevel | None:
        """Return the stock of a product, or None if there is no such product."""
        return (await self.stocks([sku])).get(sku)

    async def stocks(self, skus: Sequence[str]) -> dict[str, StockLevel]:
        """Return the stock of those products that exist, by SKU and in the given order. It is one read of the store."""
        kinds = (product_key, on_hand_key, reserved_key, allocated_key)
        records = await read_keys(self._store, (key_of(sku) for sku in skus for key_of in kinds))
        levels = {}
        for at, sku in enumerate(skus):
            product, *numbers = records[at * len(kinds) : (at + 1) * len(kinds)]
            if product is not None:
                on_hand, reserved, allocated = (int(number.value) if number else 0 for number in numbers)
                is_active = decode_product(product.value).is_active
                levels[sku] = StockLevel(on_hand, reserved, allocated, is_active, tuple(map(revision_of, numbers)))
        return levels

    async def adjust(self, command: IdempotentRequest, sku: str, delta: int, reason: str, user_id: int) -> Answer:
        """Add `delta` to the stock on hand, and write down why. Raises `Problem`: `not_found`, `insufficient_stock`,
        `stock_too_large`."""
        key = product_key(sku)

        def refused(refusal: kvstore.Refused) -> Problem:
            if refusal.code != "out_of_range":
                raise refusal
            return _out_of_range(sku, delta)

        async def prepare(found: Sequence[kvstore.RangeResult]) -> Attempt:
            if found and not found[0].records:
                raise no_product(sku)
            adjustment = Adjustment(self._ids.next(), sku, delta, reason, user_id, now_ms())
            return Attempt(
                Answer(201, encode(body_of(AdjustmentBody, adjustment))),
                compare=[
                    kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.GREATER, 0),
                    kvstore.absent(adjustment_key(sku, adjustment.id)),
                ],
                success=adjustment_operations(adjustment),
                reads=[kvstore.Range(key)],
                refused=refused,
                change=Change(target=target_of(sku), after={"adjustment": adjustment.id, "delta": delta}),
            )

        return await command.run(self._store, prepare)

    async def adjustments(self, sku: str, query: PageQuery) -> Page[AdjustmentBody] | None:
        """Return a page of the product's adjustments, the newest first, or None if there is no such product."""
        if await self._store.get(product_key(sku)) is None:
            return None

        page = await page_of(self._store, adjustments_of(sku), query)
        return page.showing(body_of(AdjustmentBody, decode_adjustment(record.value)) for record in page.data)


def target_of(sku: str) -> str:
    """Return the name of a product in the audit log."""
    return f"products/{sku}"


def no_other_key(start: bytes, sku: str) -> list[kvstore.Compare]:
    """Return comparisons that hold if no key begins with `start`, except perhaps the key `start + sku`."""
    own = start + sku.encode()
    ranges = ((start, own), (own + b"\0", kvstore.prefix_end(start)))
    return [kvstore.Compare(one, kvstore.Target.COUNT, kvstore.Relation.EQUAL, 0, end) for one, end in ranges]


def adjustment_operations(first: Adjustment, *more: Adjustment) -> list[kvstore.Operation]:
    """Return the writes of one or more adjustments of one product. The store refuses them with `out_of_range` if the
    stock on hand would be below 0 or above `STOCK_MAX`."""
    adjustments = (first, *more)
    assert all(one.sku == first.sku for one in adjustments)
    # A transaction may write a key only once, so there is one `Add` for all.
    change = kvstore.Add(on_hand_key(first.sku), sum(one.delta for one in adjustments), min=0, max=STOCK_MAX)
    events = EVENT_LOG.append(*(stock_changed(one.sku, one.delta, adjustment_id=one.id) for one in adjustments))
    return [change, events, *(kvstore.Put(adjustment_key(one.sku, one.id), encode(one)) for one in adjustments)]


def no_product(sku: str) -> Problem:
    return Problem("not_found", f"There is no product {sku[:100]!r}")


def _out_of_range(sku: str, delta: int) -> Problem:
    if delta < 0:
        detail = f"There are fewer than {-delta} pieces of {sku} on hand"
        return field_problem("/delta", "insufficient_stock", detail, problem="insufficient_stock")
    detail = f"The stock of {sku} would be above {STOCK_MAX}"
    return field_problem("/delta", "stock_too_large", detail, problem="stock_too_large")
