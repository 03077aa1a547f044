"""Works out what an import changes in a product's stock.

A quantity is applied only if the stock is unchanged since the file was exported, or since the last import set it if the
file is not an export. For example, if the file says 10 and 3 units are sold after the first import, importing it again
leaves the stock at 7. Shelf counts are applied by the same code as any other (`stock_counts.py`).

A new variant starts without stock, even if it reuses the SKU of a removed one (`discarded_stock.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

import kvstore
from services.orders.catalogue.import_export.entries import Entry, VariantEntry
from services.orders.catalogue.import_export.merging import MergedProduct
from services.orders.catalogue.stock_counts import CountInput
from services.orders.records.products import adjustments_prefix, decode_adjustment, on_hand_key, total_key
from services.shared.store.records import read_ranges, revision_of

ADJUSTMENT_REASON: Final = "Import"


class StockChanges(Struct, frozen=True):
    """The changes to a product's stock. `levels` maps each SKU to its old and new quantity on hand.

    A changed SKU is either in `shelf_counts` or in `deltas`, which are written with the product under `guards`.
    """

    levels: dict[str, tuple[int, int]]
    shelf_counts: list[CountInput] = []
    deltas: dict[str, int] = {}
    guards: list[kvstore.Compare] = []
    newly_tracked: set[str] = set()


class _VariantStock(Struct, frozen=True):
    """A variant in the file, and its stored stock. `total` includes unshipped orders, and is read only for a count."""

    sku: str
    variant: VariantEntry
    on_hand_record: kvstore.Record | None
    total_record: kvstore.Record | None
    is_new: bool

    @property
    def stored_on_hand(self) -> int:
        return int(self.on_hand_record.value) if self.on_hand_record else 0

    @property
    def on_hand(self) -> int:
        return 0 if self.is_new else self.stored_on_hand

    @property
    def total(self) -> int:
        discarded = self.stored_on_hand - self.on_hand
        return int(self.total_record.value) - discarded if self.total_record else 0

    @property
    def target(self) -> int:
        """The quantity on hand that the file asks for."""
        if self.variant.on_shelf is not None:
            return self.on_hand + self.variant.on_shelf - self.total
        if self.variant.stock is None:
            return self.on_hand
        if self.variant.stock == 0 and self.on_hand < 0:  # a quantity of 0 does not clear a shortfall
            return self.on_hand
        return self.variant.stock

    def is_outdated(self, adjustment: kvstore.Record | None) -> bool:
        """Return whether the stock has changed since the file's figure was true, given its latest adjustment."""
        is_count = self.variant.on_shelf is not None  # which sales do not affect
        revision = revision_of(self.total_record if is_count else self.on_hand_record)
        if self.variant.stock_revisions is not None:
            on_hand_revision, total_revision = self.variant.stock_revisions
            return revision != (total_revision if is_count else on_hand_revision)
        if is_count:
            is_adjusted = 0 < self.variant.stock_revision < revision_of(adjustment)
            return is_adjusted or self.variant.expected_on_shelf not in (None, max(0, self.total))
        is_set_by_import = (
            adjustment is not None
            and adjustment.mod_revision == revision
            and decode_adjustment(adjustment.value).reason == ADJUSTMENT_REASON
        )
        return not is_set_by_import and revision != self.variant.stock_revision


async def plan_stock_changes(store: kvstore.Client, entry: Entry, product: MergedProduct) -> StockChanges:
    """Return the file's changes to the stock, skipping outdated quantities and counts with a warning."""
    stocks = await _read_stock(store, product)
    differing = [stock for stock in stocks if stock.target != stock.on_hand]
    outdated_skus = await _outdated_skus(store, differing)
    changes = StockChanges({stock.sku: (stock.on_hand, stock.on_hand) for stock in stocks})
    for stock in differing:
        row = stock.variant.row
        on_shelf = stock.variant.on_shelf
        if stock.sku in outdated_skus:
            if on_shelf is None:
                entry.warn(row, "stock_kept", str(stock.target), "stock", str(stock.on_hand))
            else:
                entry.warn(row, "stock_kept", str(on_shelf), "on_shelf", str(stock.total))
            continue
        changes.levels[stock.sku] = (stock.on_hand, stock.target)
        if stock.variant.defaults.get("is_counted"):  # a new quantity in a file without a tracker column
            changes.newly_tracked.add(stock.sku)
        if on_shelf is None:
            changes.deltas[stock.sku] = stock.target - stock.on_hand
            changes.guards.append(kvstore.unchanged(on_hand_key(stock.sku), revision_of(stock.on_hand_record)))
        else:
            changes.shelf_counts.append(CountInput(stock.sku, on_shelf, stock.total))
            if stock.target < 0 and stock.on_hand_record is not None:
                entry.warn(row, "count_too_low", str(on_shelf))
    untracked_skus = {variant.sku for variant in product.data.variants if not variant.is_counted}
    for stock in stocks:
        if (
            stock.sku in untracked_skus
            and stock.sku not in changes.newly_tracked
            and _is_meant_to_limit(stock, product)
        ):
            column = "stock" if stock.variant.on_shelf is None else "on_shelf"
            entry.warn(stock.variant.row, "stock_untracked", str(stock.target), column)
    return changes


def _is_meant_to_limit(stock: _VariantStock, product: MergedProduct) -> bool:
    """Return whether someone typed a quantity. Exports carry one for untracked variants too, which is not news."""
    variant = stock.variant
    if "is_counted" in variant.fields or (variant.stock is None and variant.on_shelf is None):
        return False
    is_edited = variant.stock_revisions is not None or variant.on_shelf is not None
    is_changed = stock.sku in product.old_skus and stock.target != stock.on_hand
    return is_edited or is_changed or bool(variant.defaults.get("is_counted"))


async def _read_stock(store: kvstore.Client, product: MergedProduct) -> list[_VariantStock]:
    records = await store.get_many(map(on_hand_key, product.variants))
    counted_skus = [sku for sku, variant in product.variants.items() if variant.on_shelf is not None]
    totals = dict(zip(counted_skus, await store.get_many(map(total_key, counted_skus)), strict=True))
    return [
        _VariantStock(sku, variant, record, totals.get(sku), is_new=sku not in product.old_skus)
        for (sku, variant), record in zip(product.variants.items(), records, strict=True)
    ]


async def _outdated_skus(store: kvstore.Client, stocks: Sequence[_VariantStock]) -> set[str]:
    """Return the SKUs whose figure in the file is outdated. A new or never stocked variant accepts any figure."""
    stocked = [stock for stock in stocks if stock.on_hand_record is not None and not stock.is_new]
    prefixes = (adjustments_prefix(stock.sku) for stock in stocked)
    latest_adjustments = await read_ranges(
        store, [kvstore.Range(prefix, kvstore.prefix_end(prefix), limit=1) for prefix in prefixes]
    )
    return {
        stock.sku
        for stock, adjustments in zip(stocked, latest_adjustments, strict=True)
        if stock.is_outdated(adjustments[0] if adjustments else None)
    }
