"""Stock counts: the warehouse reports how many units are on the shelf, and the shop corrects its records.

The shelf includes the units of unshipped orders, so a count is compared with the `total` counter (`records/stock.py`)
and the difference becomes an adjustment. For example, with 7 mugs on hand and 3 sold, a count of 9 is an adjustment of
-1 and leaves 6 on hand.

- The difference is applied with `Add`, so a concurrent sale, shipment, cancellation or return neither conflicts nor is
  lost. Two counts of the same SKU do conflict, because both would apply the same difference. If `expected` is given,
  any other change to `total` conflicts too.
- If orders hold more units than were counted, `on_hand` goes negative and the owner is alerted. If it were clamped to
  0, cancelling such an order would put non-existent units on sale.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

import kvstore
from services.contracts.catalogue.products import Sku
from services.orders.catalogue.writes import adjustment_operations
from services.orders.records.alerts import AlertKind, put_alert
from services.orders.records.products import Adjustment, adjustment_key, item_key, on_hand_key, shrinkage_key, total_key
from services.shared.http.bodies import RequestBody
from services.shared.problems import field_problem
from services.shared.store.audit_log import Change
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import IdGenerator, now_ms
from services.shared.store.records import encode, revision_of

UNITS_MAX: Final = 1_000_000_000  # per count or adjustment; anything larger is a typo
COUNTS_MAX: Final = 100  # each takes up to 8 of the 1,024 operations that every cluster version accepts
COUNT_REASON: Final = "stock count"
_KEY_FUNCS: Final = (item_key, on_hand_key, total_key, shrinkage_key)


class CountInput(RequestBody, frozen=True):
    """A physical count of one SKU.

    `on_shelf` includes reserved and sold units until their shipment is recorded. `expected` is the sum of `on_hand`,
    `reserved` and `allocated` before the count. If it is given and no longer matches, the request is rejected.
    """

    sku: Sku
    on_shelf: Annotated[int, Meta(ge=0, le=UNITS_MAX, examples=[10])]
    expected: int | None = None


class CountBody(Struct, frozen=True):
    """The result of a count. `delta` is the correction, and `on_hand` is the resulting sellable stock, which is
    negative if orders hold more units than are on the shelf."""

    sku: str
    delta: int
    on_hand: int


class CountsBody(Struct, frozen=True):
    """The results, in the order of the request."""

    counts: list[CountBody]


class CountWrite(Struct, frozen=True):
    """The transaction that applies counts. `change` is its audit entry."""

    results: list[CountBody]
    compare: list[kvstore.Compare]
    operations: list[kvstore.Operation]
    change: Change


class StockCounts:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._ids = IdGenerator()

    async def apply(
        self, command: IdempotentRequest, counts: Sequence[CountInput], reason: str, user_id: int
    ) -> Response:
        """Apply the counts atomically. SKUs must be distinct and canonical.

        Raises `Problem`: `unknown_product`, `stock_changed`.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            write = await self.prepare(counts, reason, user_id)
            response = Response(200, encode(CountsBody(write.results)))
            return Attempt(response, write.compare, write.operations, change=write.change)

        return await command.run(self._store, prepare)

    async def prepare(self, counts: Sequence[CountInput], reason: str, user_id: int) -> CountWrite:
        """Build the transaction for up to `COUNTS_MAX` counts. Raises the same problems as `apply`."""
        records = await self._store.get_many(key(count.sku) for count in counts for key in _KEY_FUNCS)
        results = []
        adjustments = []
        compare: list[kvstore.Compare] = []
        for index, count in enumerate(counts):
            sku, (item, *counters) = count.sku, records[index * len(_KEY_FUNCS) : (index + 1) * len(_KEY_FUNCS)]
            if item is None:
                detail = f"There is no product {sku}: correct or remove this SKU"
                raise field_problem(f"/counts/{index}/sku", "unknown_product", detail, problem="unknown_product")
            on_hand, total = (int(counter.value) if counter else 0 for counter in counters[:2])
            if count.expected not in (None, total):
                detail = f"The recorded stock of {sku} has changed to {total}: count it again"
                raise field_problem(f"/counts/{index}/expected", "stock_changed", detail, problem="stock_changed")
            if count.expected is not None:
                compare.append(kvstore.unchanged(total_key(sku), revision_of(counters[1])))
            if delta := count.on_shelf - total:
                adjustments.append(Adjustment(self._ids.next(), sku, delta, reason, user_id, now_ms()))
                compare.append(kvstore.absent(adjustment_key(sku, adjustments[-1].id)))
                compare.append(kvstore.unchanged(shrinkage_key(sku), revision_of(counters[2])))
            results.append(CountBody(sku, delta, on_hand + delta))
        writes = adjustment_operations(*adjustments, allow_negative=True) if adjustments else []
        writes += (kvstore.Add(shrinkage_key(adjustment.sku), max(0, -adjustment.delta)) for adjustment in adjustments)
        if any(result.on_hand < 0 for result in results):
            writes.append(put_alert(AlertKind.STOCK_SHORT))
        else:  # if a concurrent sale causes a shortage, the retry raises the alert
            compare += (_has_on_hand(adj.sku, -adj.delta) for adj in adjustments if adj.delta < 0)
        change = Change(target="stock", after={"deltas": {adj.sku: adj.delta for adj in adjustments}})
        return CountWrite(results, compare, writes, change)


def _has_on_hand(sku: str, units: int) -> kvstore.Compare:
    return kvstore.Compare(on_hand_key(sku), kvstore.Target.NUMBER, kvstore.Relation.GREATER, units - 1)
