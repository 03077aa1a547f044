"""The staff search index, which holds each order's searchable text (`search_terms.py`) and pending actions.

| key, after `orders/` | value |
|---|---|
| `order-index/{lowest id}` | `Block`: entries for a few hundred orders, up to the next block's lowest id |
| `order-index-position` | `Position`: how much of the event log has been indexed |

Rules:

1. Indexing is asynchronous and adds no writes to a sale. Orders that appear in the event log are reindexed in batches,
   so every change to an order's address, shipments or pending actions must emit an event.
2. Blocks and the position are written in one compare-and-set, so any number of processes can compete.
3. Workers catch up every second. Each search also catches up first, so it sees all earlier changes.
4. The text is encrypted with the shop's key. Erasing an order's address removes all personal data from its entry.
5. Processes that search cache the blocks and reload only the changed ones. They do so at least every `KEPT_S`, so that
   erased data also disappears from memory.
6. If the position is missing or events were lost, all entries are rebuilt. Searches use the old ones in the meantime.
7. A damaged record affects only its own order, whose entry is emptied so that it retains no personal data. The order is
   logged, the owner is alerted, and the auditor reports it.
"""

from __future__ import annotations

import asyncio
import bisect
import time
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.orders import PaymentFlow, WaitsFor
from services.contracts.states import OrderState, PaymentState
from services.orders.records.damage import report_damage
from services.orders.records.orders import (
    Order,
    ReturnWait,
    ShipTo,
    address_key,
    decode_grant,
    decode_order,
    decode_payment,
    decode_shipment,
    open_return_key,
    order_key,
    part_key,
)
from services.orders.records.public_events import EVENT_LOG, parse_order_ids
from services.orders.records.texts import decrypt_strings
from services.orders.rules.refund_parts import GrantTotals
from services.orders.staff.search_terms import FORM, Terms, forms_of_words, line_of
from services.shared.events.envelope import sequence_of
from services.shared.store.ids import ID_MAX
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import CACHE_TTL_S, SHOP, personal_data
from services.shared.store.records import encode, read_ranges, read_values, record_of, revision_of
from services.shared.store.sealing import DECODE_ERRORS, Personal

BLOCKS: Final = b"orders/order-index/"
POSITION_KEY: Final = b"orders/order-index-position"
_ORDERS: Final = b"orders/order/"

# The flags in an entry's `marks` byte. They are persisted and must never change.
BITS: Final = {
    WaitsFor.TRANSFER: 1,
    WaitsFor.CAPTURE: 2,
    WaitsFor.SHIPMENT: 4,
    WaitsFor.DELIVERY: 8,
    WaitsFor.RETURN_DECISION: 16,
    WaitsFor.RETURN_GOODS: 32,
    WaitsFor.CANCELLATION: 128,
}
HAS_PERSON: Final = 64
# `bytes.translate` tables that map a byte to 1 if the flag is set.
_WITH_BIT: Final = {work: bytes(bool(mark & bit) for mark in range(256)) for work, bit in BITS.items()}
_OF_RETURNS: Final = {ReturnWait.DECISION: WaitsFor.RETURN_DECISION, ReturnWait.GOODS: WaitsFor.RETURN_GOODS}

# Blocks split at twice this size. This is a trade-off: each change rewrites a block, and a search lists all block keys.
BLOCK_BYTES: Final = 24 * 1024
_ENTRY_BYTES: Final = 16  # per-entry overhead in addition to the line
# These keep a transaction below 1 MiB, even with the longest lines and largest blocks.
_ORDERS_AT_ONCE: Final = 200
_BLOCKS_AT_ONCE: Final = 6
_PARTS_AT_ONCE: Final = 100  # up to 70 KB each
_STEPS_MAX: Final = 25  # per `catch_up`: about 5,000 new orders, or one second
_EVERY_S: Final = 1.0
_SEARCHED_AT_ONCE_S: Final = 0.005  # how long to search before yielding to other requests
_SAMPLE_BLOCKS: Final = 8

log = structlog.get_logger("services.orders")


class Block(Struct, frozen=True, tag_field="v", tag=1):
    """The entries for a range of orders, oldest first. Each is an id, one byte of `marks` and one line of `text`."""

    ids: list[int]
    marks: bytes
    text: Personal[str]


class Position(Struct, frozen=True, tag_field="v", tag=1):
    """Indexing progress.

    `event` is the key of the last indexed log record, without the log's prefix. During a rebuild, `next_order` is the
    order key to resume from. `form` is the index format version.
    """

    event: str
    next_order: str
    form: int


decode_position: Final = msgspec.json.Decoder(Position).decode
_Entry = tuple[int, str]  # (flags, line)


def block_key(lowest_id: int) -> bytes:
    return b"%b%016d" % (BLOCKS, lowest_id)


class _Kept(NamedTuple):
    """A decrypted block in memory. `counts` follows the order of `BITS`."""

    revision: int
    ids: Sequence[int]
    marks: bytes
    lines: bytes
    counts: tuple[int, ...]


class Snapshot(NamedTuple):
    """A point-in-time view of the index. Unless `is_complete`, some orders or recent changes are missing."""

    lowest_ids: Sequence[int]
    blocks: Sequence[_Kept]
    is_complete: bool

    def counts(self) -> dict[WaitsFor, int]:
        """Return the number of orders waiting for each action."""
        sums = map(sum, zip((0,) * len(BITS), *(block.counts for block in self.blocks), strict=True))
        return dict(zip(BITS, sums, strict=True))

    def waits_for(self, order_id: int, work: WaitsFor) -> bool:
        if not self.blocks:
            return False
        block = self.blocks[bisect.bisect(self.lowest_ids, order_id) - 1]
        place = bisect.bisect(block.ids, order_id) - 1
        return place >= 0 and block.ids[place] == order_id and bool(block.marks[place] & BITS[work])

    async def find(
        self, typed: str | None, work: WaitsFor | None, among: range, limit: int, *, oldest_first: bool
    ) -> list[int]:
        """Return up to `limit` ids in `id_range` whose orders match `text` and are waiting for `action`."""
        terms = None if typed is None else Terms(typed, [block.lines for block in self.blocks[-_SAMPLE_BLOCKS:]])
        first = max(0, bisect.bisect(self.lowest_ids, among.start) - 1)
        blocks = self.blocks[first : bisect.bisect_left(self.lowest_ids, among.stop)]
        if work is not None:
            column = list(BITS).index(work)
            blocks = [block for block in blocks if block.counts[column]]
        step = 1 if oldest_first else -1
        found: list[int] = []
        began_s = time.perf_counter()
        for block in blocks[::step]:
            places = range(len(block.ids)) if terms is None else terms.places_in(block.lines)
            ids = [block.ids[place] for place in places if work is None or block.marks[place] & BITS[work]]
            found += [order_id for order_id in ids[::step] if order_id in among]
            if len(found) >= limit:
                break
            if time.perf_counter() - began_s > _SEARCHED_AT_ONCE_S:
                await asyncio.sleep(0)
                began_s = time.perf_counter()
        return found[:limit]

    async def has(self, typed: str) -> bool:
        """Return whether any order matches `text`."""
        return bool(await self.find(typed, None, range(ID_MAX + 1), 1, oldest_first=False))

    async def nearest(self, typed: str) -> list[str]:
        """Return looser queries to try when nothing matches `text`, such as "smith" for "Mrs Smith".

        Words that match no order are dropped. If the rest still do not match together, each query drops one more word.
        """
        known: list[str] = []
        for forms in forms_of_words(typed):
            longest = ""
            for form in forms:
                if not await self.has(form):
                    break
                longest = form
            known += filter(None, [longest])
        if len(known) == 1 or (known and await self.has(" ".join(known))):
            return [" ".join(known)]
        return [" ".join(known[:place] + known[place + 1 :]) for place in range(len(known))]


class OrderIndex:
    """Maintains and reads the index. One instance per process. All methods but the two loops can raise `KvError`."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._personal = personal_data(store, Service.ORDERS)
        self._lock = asyncio.Lock()
        self._listed_at = -1  # the position revision at which `_revisions` is valid
        self._revisions: dict[int, int] = {}  # block revisions by lowest id
        self._kept: dict[int, _Kept] = {}

    async def catch_up(self) -> bool:
        """Index all changes so far. Return False if a backlog remains and another call is needed."""
        async with self._lock:
            return await self._catch_up()

    async def snapshot(self) -> Snapshot:
        """Catch up, and return the index."""
        async with self._lock:
            is_complete = await self._catch_up()
            await self._load()
            return Snapshot(list(self._kept), list(self._kept.values()), is_complete)

    async def keep_writing(self) -> None:
        """Catch up every second until cancelled, backing off if another process is already indexing."""

        async def write() -> bool:
            async with self._lock:
                return await self._catch_up(gives_way=True)

        await _repeat(write, _EVERY_S)

    async def keep_reading(self) -> None:
        """Refresh the cached blocks periodically until cancelled."""

        async def load() -> bool:
            async with self._lock:
                await self._load()
            return True

        await _repeat(load, CACHE_TTL_S)

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _list_blocks(self, position: kvstore.RangeResult) -> None:
        """Refresh `_revisions` as of the revision at which `position` was read."""
        revision = revision_of(record_of(position))
        if revision != self._listed_at or not revision:  # a missing position says nothing about the blocks
            records = self._store.scan(prefix=BLOCKS, revision=position.revision, keys_only=True)
            self._revisions = {int(record.key[len(BLOCKS) :]): record.mod_revision async for record in records}
            self._listed_at = revision

    async def _load(self) -> None:
        position = await self._store.range(POSITION_KEY)
        await self._list_blocks(position)
        kept = self._kept
        changed = [one for one, at in self._revisions.items() if one not in kept or kept[one].revision != at]
        for start in range(0, len(changed), 2 * _BLOCKS_AT_ONCE):
            some = changed[start : start + 2 * _BLOCKS_AT_ONCE]
            for lowest_id, block in (await self._read_blocks(some, position.revision)).items():
                counts = tuple(block.marks.translate(table).count(1) for table in _WITH_BIT.values())
                ids = array("q", block.ids)
                kept[lowest_id] = _Kept(self._revisions[lowest_id], ids, block.marks, block.text.encode(), counts)
        self._kept = {lowest_id: kept[lowest_id] for lowest_id in sorted(self._revisions)}

    async def _read_blocks(self, lowest_ids: Collection[int], revision: int) -> dict[int, Block]:
        found = await read_ranges(self._store, [kvstore.Range(block_key(one), revision=revision) for one in lowest_ids])
        return {
            lowest_id: await self._personal.decode(Block, records[0].value) if records else Block([], b"", "")
            for lowest_id, records in zip(lowest_ids, found, strict=True)
        }

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _catch_up(self, *, gives_way: bool = False) -> bool:
        goal = None
        for _ in range(_STEPS_MAX):
            reads = [kvstore.Range(POSITION_KEY), kvstore.Range(EVENT_LOG.swept_key), EVENT_LOG.newest]
            stored, swept, newest = (await self._store.txn(success=reads)).ranges
            if await EVENT_LOG.quarantine_stray(self._store, newest.records):
                continue
            last_swept = sequence_of(swept.records[0].text).rpartition("-")[0] if swept.records else ""
            last = _place_of(newest.records[0]) if newest.records else last_swept
            goal = last if goal is None else goal
            position = decode_position(stored.records[0].value) if stored.records else None
            afresh = Position(last, _ORDERS.decode(), FORM)
            if position is None or position.form != FORM or position.event < last_swept:
                position = afresh
            if position.next_order or position.event < goal:
                position = await self._step(stored, position, afresh)
            if position is None:
                if gives_way:
                    return True
            elif not position.next_order and position.event >= goal:
                return True
        return False

    async def _step(self, stored: kvstore.RangeResult, position: Position, afresh: Position) -> Position | None:
        """Index one batch of orders. Return the new position, or None if another process won the race."""
        await self._list_blocks(stored)
        lowest_ids = sorted({0, *self._revisions})
        homes: dict[int, int] = {}  # by order id
        touched: set[int] = set()
        for following, ids in await self._next_orders(position, afresh, stored.revision):
            position = following
            for order_id in ids:
                homes[order_id] = lowest_ids[bisect.bisect(lowest_ids, order_id) - 1]
                touched.add(homes[order_id])
            if len(homes) >= _ORDERS_AT_ONCE or len(touched) >= _BLOCKS_AT_ONCE:
                break
        changes: defaultdict[int, dict[int, _Entry]] = defaultdict(dict)
        for order_id, entry in (await self._readable_entries(list(homes))).items():
            changes[homes[order_id]][order_id] = entry
        written: dict[int, bytes] = {}
        for home, block in (await self._read_blocks(changes, stored.revision)).items():
            before = dict(zip(block.ids, zip(block.marks, block.text.split("\n")[:-1], strict=True), strict=True))
            if not changes[home].items() <= before.items():
                for lowest_id, part in _split(home, before | changes[home]).items():
                    written[lowest_id] = await self._personal.encode(part, SHOP)
        puts: list[kvstore.Operation] = [kvstore.Put(block_key(one), value) for one, value in written.items()]
        # Use the reserve, so that erased data leaves the index even when the store is full.
        puts += [kvstore.Put(POSITION_KEY, encode(position)), use_reserve(Service.ORDERS)]
        result = await self._store.txn([kvstore.unchanged(POSITION_KEY, self._listed_at)], puts)
        if not result.succeeded:
            return None
        self._revisions |= dict.fromkeys(written, result.revision)
        self._listed_at = result.revision
        return position

    async def _next_orders(
        self, position: Position, afresh: Position, revision: int
    ) -> list[tuple[Position, Collection[int]]]:
        """Return the next orders to index in small groups, each with the position that follows it."""
        if position.next_order:
            start, end = position.next_order.encode(), kvstore.prefix_end(_ORDERS)
            page = await self._store.range(start, end, limit=_ORDERS_AT_ONCE, revision=revision, keys_only=True)
            ids = [int(record.key[len(_ORDERS) :]) for record in page.records]
            steps: list[tuple[Position, Collection[int]]] = [
                (replace(position, next_order=f"{order_key(one).decode()}\0"), (one,)) for one in ids
            ]
            return steps if page.more else [*steps, (replace(position, next_order=""), ())]
        start = kvstore.key_after(EVENT_LOG.prefix + position.event.encode())
        page = await self._store.range(start, EVENT_LOG.end, limit=2 * _ORDERS_AT_ONCE, revision=revision)
        steps = []
        if not await EVENT_LOG.quarantine_stray(self._store, page.records):
            for record in page.records:
                if (named := parse_order_ids(record)) is None:  # a damaged event could concern any order
                    return [(afresh, ())]
                steps.append((Position(_place_of(record), "", FORM), named))
        return steps

    async def _readable_entries(self, ids: Sequence[int]) -> dict[int, _Entry]:
        """Build the entries for these orders, bisecting to isolate damaged orders, whose entries are left empty."""
        try:
            return await self._entries(ids)
        except DECODE_ERRORS:
            if half := len(ids) // 2:
                return await self._readable_entries(ids[:half]) | await self._readable_entries(ids[half:])
            await report_damage(self._store, order_key(ids[0]))
            return {ids[0]: (0, "")}

    async def _entries(self, ids: Collection[int]) -> dict[int, _Entry]:
        """Build the entries for these orders. A concurrent change is picked up through its own event."""
        orders = await read_values(self._store, map(order_key, ids), decode_order)
        addresses = await self._store.get_many([address_key(order.id) for order in orders])
        marks = {order.id: sum(BITS[work] for work in _work_of(order)) for order in orders}

        for order in orders:
            if (order.grants or order.disputes.taken) and marks[order.id] & BITS[WaitsFor.SHIPMENT]:
                keys = [part_key("grant", order.id, number + 1) for number in range(order.grants)]
                granted = GrantTotals(order, await read_values(self._store, keys, decode_grant))
                if not any(map(granted.shippable, order.lines)):
                    marks[order.id] -= BITS[WaitsFor.SHIPMENT]
                if any(granted.shippable(line) < line.open for line in order.lines) and not order.has_open_dispute:
                    marks[order.id] |= BITS[WaitsFor.CANCELLATION]
            if order.needs_attention and order.holds:
                marks[order.id] &= ~BITS[WaitsFor.SHIPMENT]

        paying = [order for order in orders if order.state is OrderState.PENDING_PAYMENT and order.live_payment]
        keys = [part_key("payment", order.id, order.live_payment) for order in paying if not order.waits_for_stock]
        for payment in await read_values(self._store, keys, decode_payment):
            if payment.flow is PaymentFlow.TRANSFER and payment.state is PaymentState.REQUIRES_ACTION:
                marks[payment.order_id] |= BITS[WaitsFor.TRANSFER]

        waits = [(wait, order.id) for order in orders if order.returns for wait in ReturnWait]
        found = await self._store.get_many([open_return_key(*one) for one in waits])
        for (wait, order_id), record in zip(waits, found, strict=True):
            if record is not None:
                marks[order_id] |= BITS[_OF_RETURNS[wait]]

        tracking: defaultdict[int, list[str]] = defaultdict(list)
        keys = [part_key("shipment", order.id, number + 1) for order in orders for number in range(order.shipments)]
        for start in range(0, len(keys), _PARTS_AT_ONCE):
            shipments = await read_values(self._store, keys[start : start + _PARTS_AT_ONCE], decode_shipment)
            opened = await decrypt_strings(self._store, encode([shipment.tracking for shipment in shipments]))
            for shipment, number in zip(shipments, msgspec.json.decode(opened, type=list[str]), strict=True):
                tracking[shipment.order_id].append(number)

        entries = {}
        for order, address in zip(orders, addresses, strict=True):
            ship_to = None if address is None else await self._personal.decode(ShipTo, address.value)
            mark = marks[order.id] | (0 if ship_to is None else HAS_PERSON)
            entries[order.id] = mark, line_of(order, ship_to, tracking.get(order.id, ()))
        return entries


def _work_of(order: Order) -> Iterable[WaitsFor]:
    """Yield the pending actions that can be derived from the order record alone."""
    if order.state is not OrderState.CONFIRMED:
        return
    is_paid = order.captured >= order.total or order.captured >= order.owed  # `owed` is slower to compute
    if not is_paid:
        yield WaitsFor.CAPTURE
    if (is_paid or order.is_due_on_delivery) and any(line.open for line in order.lines):
        yield WaitsFor.SHIPMENT
    if order.shipments and any(line.shipped > line.delivered for line in order.lines):
        yield WaitsFor.DELIVERY


def _place_of(event: kvstore.Record) -> str:
    return event.key[len(EVENT_LOG.prefix) :].decode()


def _split(lowest_id: int, entries: Mapping[int, _Entry]) -> dict[int, Block]:
    """Pack entries into a block, splitting it if it is too large. Return the blocks by lowest id."""
    ids = sorted(entries)
    sizes = [len(entries[order_id][1].encode()) + _ENTRY_BYTES for order_id in ids]
    groups: dict[int, list[int]] = {lowest_id: ids}
    if sum(sizes) > 2 * BLOCK_BYTES:
        groups[lowest_id], filled = [], 0
        for order_id, size in zip(ids, sizes, strict=True):
            if filled >= BLOCK_BYTES:
                lowest_id, groups[order_id], filled = order_id, [], 0
            groups[lowest_id].append(order_id)
            filled += size
    return {
        lowest: Block(
            group, bytes([entries[one][0] for one in group]), "".join([f"{entries[one][1]}\n" for one in group])
        )
        for lowest, group in groups.items()
    }


async def _repeat(work: Callable[[], Awaitable[bool]], every_s: float) -> None:
    """Run `work` periodically, repeating it immediately while it returns False."""
    while True:
        await asyncio.sleep(every_s)
        try:
            while not await work():
                pass
        except kvstore.KvError as error:
            log.warning("store unavailable, cannot update the order index", code=error.code)
        except Exception as error:  # a damaged block must not stop the service
            log.error("failed to update the order index", exc_info=error)
            await asyncio.sleep(CACHE_TTL_S)
