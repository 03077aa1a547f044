"""Compares a later state of the store with the restored one, and copies what the restore has lost.

Rules:

1. It writes only below `orders/lost/`, and needs no master key, because personal data is copied encrypted.
2. An order is copied only if it has events or documents that the shop knows nothing of. Copying a state again, or
   an earlier state of the same history, therefore changes nothing, even after staff have marked the order as done.
3. Those events and documents are written last, so that a repetition completes an interrupted copy.
4. The contact of an order that was erased in the later state is not copied.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

import kvstore
from services.orders.records import lost_period
from services.orders.records.invoices import (
    DOCUMENTS,
    SETTINGS_KEY,
    buyer_key,
    decode_document,
    decode_settings,
    documents_prefix,
)
from services.orders.records.lost_period import EVENT_KIND, ORDER_NAME, LaterData, LostContact, read_lost_events
from services.orders.records.orders import (
    DECODERS,
    EventRecord,
    Order,
    address_key,
    decode_event,
    decode_order,
    first_events,
    order_events_prefix,
    order_key,
    part_prefix,
)
from services.orders.records.public_events import EVENT_LOG
from services.shared.events.log import event_time_ms
from services.shared.store.ids import order_number
from services.shared.store.owners import Service
from services.shared.store.personal_data import decode_shop_keys, shop_keys_key
from services.shared.store.records import encode, read_values

_ORDERS: Final = b"orders/order/"
_PAGE_SIZE: Final = 1000
_CONCURRENCY: Final = 50  # orders; the shop stays closed during the copy, and each takes about 20 requests
_WRITES_MAX: Final = 500  # half of the 1,024 operations that every cluster version accepts
_WRITE_BYTES_MAX: Final = 512 * 1024  # leaves room in the transaction for one more record of the largest size


async def is_same_shop(later: kvstore.Client, store: kvstore.Client) -> bool:
    """Return whether two stores have the same shop keys, which are created once. Raises `KvError`."""
    key = shop_keys_key(Service.ORDERS)
    stored = [await read_values(client, [key], decode_shop_keys) for client in (later, store)]
    return all(stored) and stored[0][0].created_ms == stored[1][0].created_ms


async def copy_lost_period(later: kvstore.Client, store: kvstore.Client, report: Callable[[str], None]) -> None:
    """Copy what `later` knows about orders and `store` does not, and `report` the progress. Raises `KvError`."""
    report("Comparing the orders with their later state.")
    changed = {int(key.removeprefix(_ORDERS)) async for key in _changed_keys(later, store, _ORDERS)}
    # A document is issued after the update that requires it, and the restore point may lie in between.
    changed |= {int(key.split(b"/")[2]) async for key in _changed_keys(later, store, DOCUMENTS)}
    copied = 0
    order_ids = sorted(changed)
    for start in range(0, len(order_ids), _CONCURRENCY):
        if start and start % _PAGE_SIZE == 0:
            report(f"Examined {start} of the {len(order_ids)} orders that differ.")
        batch = order_ids[start : start + _CONCURRENCY]
        copies = await asyncio.gather(*(_intact_order_writes(later, store, order_id, report) for order_id in batch))
        await _write(store, chain.from_iterable(copies))
        copied += sum(map(bool, copies))
    await _record_end(later, store)
    report(f"Orders added to the review of the restore: {copied}.")


async def _changed_keys(later: kvstore.Client, store: kvstore.Client, prefix: bytes) -> AsyncIterator[bytes]:
    """Yield the keys whose values differ. Revisions cannot tell, because a store that was rolled back reuses them."""
    start = prefix
    while records := (await later.range(start, kvstore.prefix_end(prefix), limit=_PAGE_SIZE)).records:
        for record, current in zip(records, await store.get_many(record.key for record in records), strict=True):
            if current is None or current.value != record.value:
                yield record.key
        start = kvstore.key_after(records[-1].key)


async def _intact_order_writes(
    later: kvstore.Client, store: kvstore.Client, order_id: int, report: Callable[[str], None]
) -> list[kvstore.Put]:
    try:
        return await _order_writes(later, store, order_id)
    except msgspec.DecodeError as error:
        report(f"Skipping order {order_number(order_id)}, because a record of it is damaged: {error}")
        return []


async def _order_writes(later: kvstore.Client, store: kvstore.Client, order_id: int) -> list[kvstore.Put]:
    """Return the writes that copy one order, in the order of rule 3. Raises `msgspec.DecodeError`."""
    orders = await read_values(later, [order_key(order_id)], decode_order)
    if not orders:
        raise msgspec.DecodeError("a document has no order")
    order = orders[0]
    known_events = set(map(_identity, await _read_events(store, order_id) + await read_lost_events(store, order_id)))
    events = [event for event in await _read_events(later, order_id) if _identity(event) not in known_events]
    documents = await _read_values(later, documents_prefix(order_id))
    known_documents = await _read_values(store, documents_prefix(order_id), lost_period.lost_documents_prefix(order_id))
    documents = [value for value in documents if value not in known_documents]
    if not (events or documents):
        return []

    def put(name: bytes, value: bytes) -> kvstore.Put:
        return kvstore.Put(lost_period.record_key(order_id, order.updated_ms, name), value)

    puts = [put(ORDER_NAME, encode(replace(order, text_key=b"")))]
    for part_type, decode in DECODERS.items():
        kind = part_type.machine.noun
        current = await _read_values(store, part_prefix(kind, order_id))
        changed = [value for value in await _read_values(later, part_prefix(kind, order_id)) if value not in current]
        puts += [put(b"%b/%06d" % (kind.encode(), decode(value).number), value) for value in changed]
    contact = await _read_contact(later, order, documents)
    puts.append(kvstore.Put(lost_period.contact_key(order_id, order.updated_ms), encode(contact)))
    puts.append(kvstore.Put(lost_period.open_key(order_id), b""))
    puts += [put(b"%b/%06d" % (EVENT_KIND, event.seq), encode(event)) for event in events]
    for value in documents:
        puts.append(kvstore.Put(lost_period.lost_document_key(order_id, decode_document(value).summary.number), value))
    return puts


def _identity(event: EventRecord) -> tuple[str, int, int]:
    return event.type, event.seq, event.at_ms


async def _read_values(store: kvstore.Client, *prefixes: bytes) -> list[bytes]:
    return [record.value for prefix in prefixes async for record in store.scan(prefix=prefix)]


async def _read_events(store: kvstore.Client, order_id: int) -> list[EventRecord]:
    orders = await read_values(store, [order_key(order_id)], decode_order)
    if not orders:
        return []
    return [*first_events(orders[0]), *map(decode_event, await _read_values(store, order_events_prefix(order_id)))]


async def _read_contact(later: kvstore.Client, order: Order, documents: Sequence[bytes]) -> LostContact:
    contact = LostContact(order.id, order.user_id)
    if not order.forget_by_ms:
        address = await later.get(address_key(order.id))
        contact = replace(contact, ship_to=address.value if address else b"", text_key=order.text_key)
    if not documents:
        return contact
    records = await later.get_many(buyer_key(order.id, edition) for edition in range(order.edition + 1))
    buyers = {edition: record.value for edition, record in enumerate(records) if record is not None}
    (settings,) = await read_values(later, [SETTINGS_KEY], decode_settings)
    until_ms = settings.buyer_expiry_ms(decode_document(documents[-1]))
    return replace(contact, buyers=buyers, buyers_until_ms=until_ms)


async def _write(store: kvstore.Client, puts: Iterable[kvstore.Put]) -> None:
    batch: list[kvstore.Put] = []
    size_bytes = 0
    for put in puts:
        batch.append(put)
        size_bytes += len(put.value)
        if len(batch) == _WRITES_MAX or size_bytes > _WRITE_BYTES_MAX:
            await store.txn(success=batch)
            batch = []
            size_bytes = 0
    if batch:
        await store.txn(success=batch)


async def _record_end(later: kvstore.Client, store: kvstore.Client) -> None:
    last = EVENT_LOG.last_event(await later.range(prefix=EVENT_LOG.prefix, limit=1, reverse=True))
    until_ms = max(event_time_ms(last) if last else 0, await read_later_data_ms(store))
    await store.put(lost_period.PERIOD_KEY, encode(LaterData(until_ms)))


async def read_later_data_ms(store: kvstore.Client) -> int:
    """Return the time of the last change in the states that were copied since the latest restore, or else 0."""
    result = await store.range(lost_period.PERIOD_KEY)
    records = [record for record in result.records if not result.is_from_backup(record)]
    return lost_period.decode_later_data(records[0].value).until_ms if records else 0
