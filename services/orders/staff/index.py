"""The staff search index, which holds each order's searchable text (`search_terms.py`) and pending actions.

| key, after `orders/` | value |
|---|---|
| `order-index/{lowest id}` | `Block`: entries for a few hundred orders, up to the next block's lowest id |
| `order-index-position` | `Position`: how much of the event log has been indexed, and which blocks changed recently |

Rules:

1. Indexing is asynchronous and adds no writes to a sale. Orders that appear in the event log are reindexed in batches,
   so every change to an order's address, shipments or pending actions must emit an event.
2. Blocks and the position are written in one compare-and-set, so any number of processes can compete.
3. Workers catch up every second. Each search also catches up first, so it sees all earlier changes.
4. The text is encrypted with the shop's key. Erasing an order's address removes all personal data from its entry.
5. Each searching process caches the blocks and reloads only the changed ones. It does so every `CACHE_TTL_S`, so that
   erased data also disappears from memory.
6. If the position is missing or damaged, or events were lost, all entries are rebuilt. Searches use the old ones in the
   meantime.
7. A damaged record affects only its own order, whose entry is emptied so that it retains no personal data. The order is
   logged, the owner is alerted, and the auditor reports it.
8. Listing the blocks makes the store read the whole index. A process therefore follows the others' writes through
   `RecentWrites`, and lists the blocks only when it starts or has fallen too far behind.
"""

from __future__ import annotations

import asyncio
import bisect
import time
from array import array
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.orders import PaymentFlow, WaitsFor
from services.contracts.states import OrderState, PaymentState
from services.orders.records.damage import decode_intact, report_damage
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
from services.orders.staff.search_terms import FORMAT_VERSION, index_line
from services.shared.events.envelope import sequence_of
from services.shared.search_terms import Terms, word_forms
from services.shared.serving.background import keep_index_current
from services.shared.store.ids import ID_MAX
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import CACHE_TTL_S, SHOP, personal_data
from services.shared.store.records import encode, read_ranges, read_values, record_of, revision_of
from services.shared.store.sealing import DECODE_ERRORS, Personal

BLOCKS: Final = b"orders/order-index/"
POSITION_KEY: Final = b"orders/order-index-position"
_ORDERS: Final = b"orders/order/"

# The flags in an entry's `marks` byte. They are persisted and must never change.
ACTION_BITS: Final = {
    WaitsFor.TRANSFER: 1,
    WaitsFor.CAPTURE: 2,
    WaitsFor.SHIPMENT: 4,
    WaitsFor.DELIVERY: 8,
    WaitsFor.RETURN_DECISION: 16,
    WaitsFor.RETURN_GOODS: 32,
    WaitsFor.CANCELLATION: 128,
}
HAS_PERSONAL_DATA: Final = 64
# `bytes.translate` tables that map a byte to 1 if the flag is set.
_BIT_TABLES: Final = {action: bytes(bool(mark & bit) for mark in range(256)) for action, bit in ACTION_BITS.items()}
_RETURN_ACTIONS: Final = {ReturnWait.DECISION: WaitsFor.RETURN_DECISION, ReturnWait.GOODS: WaitsFor.RETURN_GOODS}

# Blocks split at twice this size. This is a trade-off: each change rewrites a block, and a search visits every block.
BLOCK_BYTES: Final = 24 * 1024
_ENTRY_BYTES: Final = 16  # per-entry overhead in addition to the line
# These keep a transaction below 1 MiB, even with the longest lines and largest blocks.
_ORDERS_PER_STEP: Final = 200
_BLOCKS_PER_STEP: Final = 6
_SHIPMENTS_PER_READ: Final = 100  # up to 400 KB each
_STEPS_MAX: Final = 25  # per `catch_up`: about 5,000 new orders, or one second
_INDEXING_INTERVAL_S: Final = 1.0
_TIME_SLICE_S: Final = 0.005  # how long to search before yielding to other requests
_SAMPLE_BLOCKS: Final = 8
_RECENT_BLOCKS_MAX: Final = 200  # about 40,000 orders; adds 6 KB to each step, which is small next to a block


class Block(Struct, frozen=True, tag_field="v", tag=1):
    """The entries for a range of orders, oldest first. Each is an id, one byte of `marks` and one line of `text`."""

    ids: list[int]
    marks: bytes
    text: Personal[str]


class RecentWrites(Struct, frozen=True):
    """Every block written after the revision `since`, by lowest id.

    `latest` were written together with the position, so they have its revision. `earlier` holds (lowest id, revision)
    for the others, oldest first.
    """

    since: int
    earlier: list[tuple[int, int]]
    latest: list[int]

    def revisions(self, position_revision: int) -> dict[int, int]:
        return dict(self.earlier) | dict.fromkeys(self.latest, position_revision)

    def followed_by(self, lowest_ids: Collection[int], position_revision: int) -> RecentWrites:
        """Return the value for the next position, which is written together with these blocks."""
        earlier = [(id_, rev) for id_, rev in self.revisions(position_revision).items() if id_ not in lowest_ids]
        since = max((revision for _, revision in earlier[:-_RECENT_BLOCKS_MAX]), default=self.since)
        return RecentWrites(since, earlier[-_RECENT_BLOCKS_MAX:], list(lowest_ids))


class Position(Struct, frozen=True, tag_field="v", tag=1):
    """Indexing progress.

    `event` is the key of the last indexed log record, without the log's prefix. During a rebuild, `next_order` is the
    order key to resume from. `form` is the index format version. `recent` is None if 3.1.0 wrote the position.
    """

    event: str
    next_order: str
    form: int
    recent: RecentWrites | None = None


decode_position: Final = msgspec.json.Decoder(Position).decode
_Entry = tuple[int, str]  # (flags, line)


def block_key(lowest_id: int) -> bytes:
    return b"%b%016d" % (BLOCKS, lowest_id)


class _CachedBlock(NamedTuple):
    """A decrypted block in memory. `counts` follows the order of `ACTION_BITS`."""

    revision: int
    ids: Sequence[int]
    marks: bytes
    lines: bytes
    counts: tuple[int, ...]


class Snapshot(NamedTuple):
    """A point-in-time view of the index. Unless `is_complete`, some orders or recent changes are missing."""

    lowest_ids: Sequence[int]
    blocks: Sequence[_CachedBlock]
    is_complete: bool

    def counts(self) -> dict[WaitsFor, int]:
        sums = map(sum, zip((0,) * len(ACTION_BITS), *(block.counts for block in self.blocks), strict=True))
        return dict(zip(ACTION_BITS, sums, strict=True))

    def waits_for(self, order_id: int, action: WaitsFor) -> bool:
        if not self.blocks:
            return False
        block = self.blocks[bisect.bisect(self.lowest_ids, order_id) - 1]
        index = bisect.bisect(block.ids, order_id) - 1
        return index >= 0 and block.ids[index] == order_id and bool(block.marks[index] & ACTION_BITS[action])

    async def find(
        self, text: str | None, action: WaitsFor | None, id_range: range, limit: int, *, oldest_first: bool
    ) -> list[int]:
        """Return up to `limit` ids in `id_range` whose orders match `text` and are waiting for `action`."""
        terms = None if text is None else Terms(text, [block.lines for block in self.blocks[-_SAMPLE_BLOCKS:]])
        first = max(0, bisect.bisect(self.lowest_ids, id_range.start) - 1)
        blocks = self.blocks[first : bisect.bisect_left(self.lowest_ids, id_range.stop)]
        if action is not None:
            column = list(ACTION_BITS).index(action)
            blocks = [block for block in blocks if block.counts[column]]
        step = 1 if oldest_first else -1
        matches: list[int] = []
        slice_started_at = time.perf_counter()
        for block in blocks[::step]:
            indexes = range(len(block.ids)) if terms is None else terms.matching_lines(block.lines)
            ids = [block.ids[index] for index in indexes if action is None or block.marks[index] & ACTION_BITS[action]]
            matches += [order_id for order_id in ids[::step] if order_id in id_range]
            if len(matches) >= limit:
                break
            if time.perf_counter() - slice_started_at > _TIME_SLICE_S:
                await asyncio.sleep(0)
                slice_started_at = time.perf_counter()
        return matches[:limit]

    async def has_match(self, text: str) -> bool:
        return bool(await self.find(text, None, range(ID_MAX + 1), 1, oldest_first=False))

    async def fallback_queries(self, text: str) -> list[str]:
        """Return looser queries to try when nothing matches `text`, such as "smith" for "Mrs Smith".

        Words that match no order are dropped. If the rest still do not match together, each query drops one more word.
        """
        matching_words: list[str] = []
        for forms in word_forms(text):
            longest = ""
            for form in forms:
                if not await self.has_match(form):
                    break
                longest = form
            matching_words += filter(None, [longest])
        if len(matching_words) == 1 or (matching_words and await self.has_match(" ".join(matching_words))):
            return [" ".join(matching_words)]
        return [" ".join(matching_words[:index] + matching_words[index + 1 :]) for index in range(len(matching_words))]


class OrderIndex:
    """Maintains and reads the index. One instance per process. All methods but the two loops can raise `KvError`."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._personal_data = personal_data(store, Service.ORDERS)
        self._lock = asyncio.Lock()
        self._listed_revision = -1  # the position revision at which `_revisions` is valid
        self._revisions: dict[int, int] = {}  # block revisions by lowest id
        self._lowest_ids = [0]  # sorted; includes the first block even before it is written
        self._cache: dict[int, _CachedBlock] = {}

    async def catch_up(self) -> bool:
        """Index all changes so far. Return False if a backlog remains and another call is needed."""
        async with self._lock:
            return await self._catch_up()

    async def snapshot(self) -> Snapshot:
        async with self._lock:
            is_complete = await self._catch_up()
            await self._load()
            return Snapshot(list(self._cache), list(self._cache.values()), is_complete)

    async def run_indexer(self) -> None:
        """Catch up every second until cancelled, backing off if another process is already indexing."""

        async def write() -> bool:
            async with self._lock:
                return await self._catch_up(stop_on_conflict=True)

        await keep_index_current(write, _INDEXING_INTERVAL_S)

    async def run_cache_refresh(self) -> None:

        async def load() -> bool:
            async with self._lock:
                await self._load()
            return True

        await keep_index_current(load, CACHE_TTL_S)

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _intact_position(self, position_read: kvstore.RangeResult) -> Position | None:
        """Return the position, or None if it is missing or damaged."""
        positions = await decode_intact(self._store, position_read.records, decode_position)
        return positions[0] if positions else None

    async def _recent_writes(self, position_read: kvstore.RangeResult) -> RecentWrites | None:
        """Return the position's recent writes, or None if they are unknown or a restore may have undone later ones."""
        position = await self._intact_position(position_read)
        if position is None or position_read.is_from_backup(record_of(position_read)):
            return None
        return position.recent

    async def _list_blocks(self, position: kvstore.RangeResult) -> None:
        """Refresh `_revisions` as of the revision at which `position` was read."""
        revision = revision_of(record_of(position))
        if revision and revision == self._listed_revision:  # a missing position says nothing about the blocks
            return
        recent = await self._recent_writes(position)
        if recent is not None and recent.since <= self._listed_revision < revision:
            self._update_blocks(recent.revisions(revision), revision)
            return
        records = self._store.scan(prefix=BLOCKS, revision=position.revision, keys_only=True)
        self._revisions = {int(record.key[len(BLOCKS) :]): record.mod_revision async for record in records}
        self._lowest_ids = sorted({0, *self._revisions})
        self._listed_revision = revision

    def _update_blocks(self, revisions: Mapping[int, int], position_revision: int) -> None:
        for lowest_id in revisions:
            if lowest_id != 0 and lowest_id not in self._revisions:
                bisect.insort(self._lowest_ids, lowest_id)
        self._revisions.update(revisions)
        self._listed_revision = position_revision

    async def _load(self) -> None:
        position = await self._store.range(POSITION_KEY)
        await self._list_blocks(position)
        cache = self._cache
        changed_ids = [id_ for id_, rev in self._revisions.items() if id_ not in cache or cache[id_].revision != rev]
        for start in range(0, len(changed_ids), 2 * _BLOCKS_PER_STEP):
            batch = changed_ids[start : start + 2 * _BLOCKS_PER_STEP]
            for lowest_id, block in (await self._read_blocks(batch, position.revision)).items():
                counts = tuple(block.marks.translate(table).count(1) for table in _BIT_TABLES.values())
                ids = array("q", block.ids)
                cache[lowest_id] = _CachedBlock(
                    self._revisions[lowest_id], ids, block.marks, block.text.encode(), counts
                )
        self._cache = {lowest_id: cache[lowest_id] for lowest_id in sorted(self._revisions)}

    async def _read_blocks(self, lowest_ids: Collection[int], revision: int) -> dict[int, Block]:
        results = await read_ranges(
            self._store, [kvstore.Range(block_key(id_), revision=revision) for id_ in lowest_ids]
        )
        return {
            lowest_id: await self._personal_data.decode(Block, records[0].value) if records else Block([], b"", "")
            for lowest_id, records in zip(lowest_ids, results, strict=True)
        }

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _catch_up(self, *, stop_on_conflict: bool = False) -> bool:
        target = None
        for _ in range(_STEPS_MAX):
            reads = [kvstore.Range(POSITION_KEY), kvstore.Range(EVENT_LOG.swept_key), EVENT_LOG.newest]
            position_read, sweep_read, newest_read = (await self._store.txn(success=reads)).ranges
            if await EVENT_LOG.quarantine_stray(self._store, newest_read.records):
                continue
            last_swept = sequence_of(sweep_read.records[0].text).rpartition("-")[0] if sweep_read.records else ""
            last = _event_position(newest_read.records[0]) if newest_read.records else last_swept
            target = last if target is None else target
            position = await self._intact_position(position_read)
            rebuild_start = Position(last, _ORDERS.decode(), FORMAT_VERSION)
            if position is None or position.form != FORMAT_VERSION or position.event < last_swept:
                position = rebuild_start
            if position.next_order or position.event < target:
                position = await self._step(position_read, position, rebuild_start)
            if position is None:
                if stop_on_conflict:
                    return True
            elif not position.next_order and position.event >= target:
                return True
        return False

    async def _step(
        self, position_read: kvstore.RangeResult, position: Position, rebuild_start: Position
    ) -> Position | None:
        """Index one batch of orders. Return the new position, or None if another process won the race."""
        await self._list_blocks(position_read)
        block_ids: dict[int, int] = {}  # by order id
        touched_blocks: set[int] = set()
        for next_position, ids in await self._next_orders(position, rebuild_start, position_read.revision):
            position = next_position
            for order_id in ids:
                block_ids[order_id] = self._lowest_ids[bisect.bisect(self._lowest_ids, order_id) - 1]
                touched_blocks.add(block_ids[order_id])
            if len(block_ids) >= _ORDERS_PER_STEP or len(touched_blocks) >= _BLOCKS_PER_STEP:
                break
        changes: defaultdict[int, dict[int, _Entry]] = defaultdict(dict)
        for order_id, entry in (await self._readable_entries(list(block_ids))).items():
            changes[block_ids[order_id]][order_id] = entry
        encoded_blocks: dict[int, bytes] = {}
        for block_id, block in (await self._read_blocks(changes, position_read.revision)).items():
            before = dict(zip(block.ids, zip(block.marks, block.text.split("\n")[:-1], strict=True), strict=True))
            if not changes[block_id].items() <= before.items():
                for lowest_id, part in _split(block_id, before | changes[block_id]).items():
                    encoded_blocks[lowest_id] = await self._personal_data.encode(part, SHOP)
        recent = await self._recent_writes(position_read) or RecentWrites(position_read.revision, [], [])
        position = replace(position, recent=recent.followed_by(encoded_blocks, self._listed_revision))
        puts: list[kvstore.Operation] = [kvstore.Put(block_key(id_), value) for id_, value in encoded_blocks.items()]
        # Use the reserve, so that erased data leaves the index even when the store is full.
        puts += [kvstore.Put(POSITION_KEY, encode(position)), use_reserve(Service.ORDERS)]
        result = await self._store.txn([kvstore.unchanged(POSITION_KEY, self._listed_revision)], puts)
        if not result.succeeded:
            return None
        self._update_blocks(dict.fromkeys(encoded_blocks, result.revision), result.revision)
        return position

    async def _next_orders(
        self, position: Position, rebuild_start: Position, revision: int
    ) -> list[tuple[Position, Collection[int]]]:
        """Return the next orders to index in small groups, each with the position that follows it."""
        if position.next_order:
            start = position.next_order.encode()
            end = kvstore.prefix_end(_ORDERS)
            page = await self._store.range(start, end, limit=_ORDERS_PER_STEP, keys_only=True)
            ids = [int(record.key[len(_ORDERS) :]) for record in page.records]
            steps: list[tuple[Position, Collection[int]]] = [
                (replace(position, next_order=f"{order_key(order_id).decode()}\0"), (order_id,)) for order_id in ids
            ]
            return steps if page.more else [*steps, (replace(position, next_order=""), ())]
        start = kvstore.key_after(EVENT_LOG.prefix + position.event.encode())
        page = await self._store.range(start, EVENT_LOG.end, limit=2 * _ORDERS_PER_STEP, revision=revision)
        steps = []
        if not await EVENT_LOG.quarantine_stray(self._store, page.records):
            for record in page.records:
                if (order_ids := parse_order_ids(record)) is None:  # a damaged event could concern any order
                    return [(rebuild_start, ())]
                steps.append((Position(_event_position(record), "", FORMAT_VERSION), order_ids))
        return steps

    async def _readable_entries(self, ids: Sequence[int]) -> dict[int, _Entry]:
        """Build the entries for these orders, bisecting to isolate damaged orders, whose entries are left empty."""
        try:
            return await self._build_entries(ids)
        except DECODE_ERRORS:
            if half := len(ids) // 2:
                return await self._readable_entries(ids[:half]) | await self._readable_entries(ids[half:])
            await report_damage(self._store, order_key(ids[0]))
            return {ids[0]: (0, "")}

    async def _build_entries(self, ids: Collection[int]) -> dict[int, _Entry]:
        """Build the entries for these orders. A concurrent change is picked up through its own event."""
        orders = await read_values(self._store, map(order_key, ids), decode_order)
        addresses = await self._store.get_many([address_key(order.id) for order in orders])
        marks = await self._action_flags(orders)

        tracking: defaultdict[int, list[str]] = defaultdict(list)
        keys = [part_key("shipment", order.id, number + 1) for order in orders for number in range(order.shipments)]
        for start in range(0, len(keys), _SHIPMENTS_PER_READ):
            shipments = await read_values(self._store, keys[start : start + _SHIPMENTS_PER_READ], decode_shipment)
            decrypted = await decrypt_strings(self._store, encode([shipment.tracking for shipment in shipments]))
            for shipment, number in zip(shipments, msgspec.json.decode(decrypted, type=list[str]), strict=True):
                tracking[shipment.order_id].append(number)

        entries = {}
        for order, address in zip(orders, addresses, strict=True):
            ship_to = None if address is None else await self._personal_data.decode(ShipTo, address.value)
            mark = marks[order.id] | (0 if ship_to is None else HAS_PERSONAL_DATA)
            entries[order.id] = mark, index_line(order, ship_to, tracking.get(order.id, ()))
        return entries

    async def _action_flags(self, orders: Sequence[Order]) -> dict[int, int]:
        """Return the `ACTION_BITS` of each order's pending actions, by order id."""
        marks = {order.id: sum(ACTION_BITS[action] for action in _pending_actions(order)) for order in orders}

        for order in orders:
            if (order.grants or order.disputes.taken) and marks[order.id] & ACTION_BITS[WaitsFor.SHIPMENT]:
                keys = [part_key("grant", order.id, number + 1) for number in range(order.grants)]
                granted = GrantTotals(order, await read_values(self._store, keys, decode_grant))
                if not any(map(granted.shippable, order.lines)):
                    marks[order.id] -= ACTION_BITS[WaitsFor.SHIPMENT]
                if any(granted.shippable(line) < line.open for line in order.lines) and not order.has_open_dispute:
                    marks[order.id] |= ACTION_BITS[WaitsFor.CANCELLATION]
            if order.needs_attention and order.holds:
                marks[order.id] &= ~ACTION_BITS[WaitsFor.SHIPMENT]

        unpaid_orders = [order for order in orders if order.state is OrderState.PENDING_PAYMENT and order.live_payment]
        keys = [
            part_key("payment", order.id, order.live_payment) for order in unpaid_orders if not order.waits_for_stock
        ]
        for payment in await read_values(self._store, keys, decode_payment):
            if payment.flow is PaymentFlow.TRANSFER and payment.state is PaymentState.REQUIRES_ACTION:
                marks[payment.order_id] |= ACTION_BITS[WaitsFor.TRANSFER]

        waits = [(wait, order.id) for order in orders if order.returns for wait in ReturnWait]
        records = await self._store.get_many([open_return_key(*pair) for pair in waits])
        for (wait, order_id), record in zip(waits, records, strict=True):
            if record is not None:
                marks[order_id] |= ACTION_BITS[_RETURN_ACTIONS[wait]]
        return marks


def _pending_actions(order: Order) -> Iterable[WaitsFor]:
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


def _event_position(event: kvstore.Record) -> str:
    return event.key[len(EVENT_LOG.prefix) :].decode()


def _split(lowest_id: int, entries: Mapping[int, _Entry]) -> dict[int, Block]:
    """Pack entries into a block, splitting it if it is too large. Return the blocks by lowest id."""
    ids = sorted(entries)
    sizes = [len(entries[order_id][1].encode()) + _ENTRY_BYTES for order_id in ids]
    groups: dict[int, list[int]] = {lowest_id: ids}
    if sum(sizes) > 2 * BLOCK_BYTES:
        groups[lowest_id] = []
        block_bytes = 0
        for order_id, size in zip(ids, sizes, strict=True):
            if block_bytes >= BLOCK_BYTES:
                lowest_id = order_id
                groups[order_id] = []
                block_bytes = 0
            groups[lowest_id].append(order_id)
            block_bytes += size
    return {
        lowest: Block(
            group, bytes([entries[id_][0] for id_ in group]), "".join([f"{entries[id_][1]}\n" for id_ in group])
        )
        for lowest, group in groups.items()
    }
