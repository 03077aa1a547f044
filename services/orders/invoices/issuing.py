"""Gives numbers to the waiting documents, and forgets the buyers of old ones.

A sale never touches the counter, so sales do not make each other fail. It only appends a `Cause`. One transaction takes
many causes: it deletes them, writes their documents, and moves the counter, if nobody else has moved it. So any number
of processes may try at once, and may die at any moment. No number is left out, and no cause gets two.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, time, timedelta
from typing import Final
from zoneinfo import ZoneInfo

from msgspec.structs import astuple

import kvstore
from kvstore import Again, JobRun
from services.contracts.invoices import Summary, before_series
from services.orders.invoices.contents import document_of
from services.orders.invoices.records import (
    COUNTER_KEY,
    SETTINGS_KEY,
    WAITING,
    Counter,
    StoredSummary,
    buyer_key,
    decode_cause,
    decode_counter,
    decode_settings,
    decode_summary,
    document_key,
    documents_of,
    issue_job,
    summary_key,
)
from services.orders.order.records import decode_order, decode_refund, order_key, part_key
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_keys, read_ranges, read_values, record_of, revision_of
from services.shared.work import jobs

FORGET_BUYER: Final = "forget-buyer"  # its subject is the id of an order

# A document needs three of the 1,024 operations of a transaction. The largest orders have some 270 KB, so a
# batch takes at most 27 MB of memory.
BATCH: Final = 100
_BATCH_BYTES: Final = 256 * 1024  # a transaction takes no further document after this. So it stays below 1 MiB
_BATCHES_MAX: Final = 50  # in one attempt of a job. Then a new job goes on


async def issue_some(store: kvstore.Client) -> bool:
    """Give numbers to the oldest waiting documents. Return whether all that were waiting have one now. Raises
    `KvError`."""
    reads = [
        kvstore.Range(WAITING, kvstore.prefix_end(WAITING), BATCH),
        *map(kvstore.Range, (COUNTER_KEY, SETTINGS_KEY)),
    ]
    waiting, counted, stored = (await store.txn(success=reads)).ranges
    if not waiting.records:
        return True
    settings = decode_settings(stored.records[0].value)
    counter = decode_counter(counted.records[0].value) if counted.records else Counter()
    if counted.is_from_backup(record_of(counted)):  # customers may have documents with the next numbers
        counter = Counter(max(counter.number, before_series(now_ms())), counter.issued_ms)
    causes = [decode_cause(record.value) for record in waiting.records]
    keys = {order_key(cause.order_id) for cause in causes}
    keys.update(part_key("refund", cause.order_id, cause.refund) for cause in causes if cause.refund)
    found = {record.key: record.value for record in await read_keys(store, keys) if record is not None}
    earlier = await summaries_of(store, list({cause.order_id for cause in causes if cause.place > 1}))

    writes: list[kvstore.Operation] = []
    size_bytes = taken = 0
    for record, cause in zip(waiting.records, causes, strict=True):
        order_id = cause.order_id
        counter = Counter(counter.number + 1, max(counter.issued_ms, cause.at_ms))
        refund = decode_refund(found[part_key("refund", order_id, cause.refund)]) if cause.refund else None
        before = earlier.setdefault(order_id, [])
        del before[cause.place - 1 :]  # another process may have been faster. Then the comparison below fails
        document = document_of(cause, counter, settings, decode_order(found[order_key(order_id)]), refund, before)
        before.append(document.summary)
        puts = [
            kvstore.Put(document_key(order_id, counter.number), encode(document)),
            kvstore.Put(summary_key(counter.number), encode(StoredSummary(*astuple(document.summary)))),
        ]
        writes += [*puts, kvstore.Delete(record.key)]
        size_bytes, taken = size_bytes + sum(len(put.value) for put in puts), taken + 1
        if size_bytes > _BATCH_BYTES:
            break
    unchanged = kvstore.unchanged(COUNTER_KEY, revision_of(record_of(counted)))
    result = await store.txn([unchanged], [*writes, kvstore.Put(COUNTER_KEY, encode(counter))])
    return result.succeeded and taken == len(causes) and not waiting.more


async def issue_all(store: kvstore.Client) -> bool:
    """Do what `issue_some` does, for some thousand documents."""
    for _ in range(_BATCHES_MAX):
        if await issue_some(store):
            return True
    return False


async def issue_documents(store: kvstore.Client, run: JobRun) -> None:
    """The handler of `ISSUE_JOB`. A cause that comes meanwhile has written a job of its own."""
    is_done = await issue_all(store)
    await run.finish(success=[] if is_done else [issue_job(max(now_ms(), run.job.due_ms))])


async def summaries_of(store: kvstore.Client, order_ids: Sequence[int]) -> dict[int, list[Summary]]:
    """Return the documents of each order, the oldest first."""
    prefixes = map(documents_of, order_ids)
    found = await read_ranges(store, [kvstore.Range(one, kvstore.prefix_end(one), keys_only=True) for one in prefixes])
    keys = [summary_key(int(record.key.rpartition(b"/")[2])) for records in found for record in records]
    summaries: dict[int, list[Summary]] = {order_id: [] for order_id in order_ids}
    for summary in await read_values(store, keys, decode_summary):
        summaries[summary.order_id].append(Summary(*astuple(summary)))
    return summaries


async def forget_buyer(store: kvstore.Client, run: JobRun) -> None:
    """The handler of `FORGET_BUYER`. Delete the buyer of an order's documents, or come again when the shop need not
    keep the newest one any more."""
    order_id = int(run.job.subject)
    if not await issue_all(store):  # a waiting document counts too
        raise Again("contended")
    if summaries := (await summaries_of(store, [order_id]))[order_id]:
        (settings,) = await read_values(store, [SETTINGS_KEY], decode_settings)
        free_on = settings.last_day_kept(summaries[-1].issued_on) + timedelta(days=1)
        free_ms = int(datetime.combine(free_on, time.min, ZoneInfo(settings.time_zone)).timestamp()) * 1000
        if now_ms() < free_ms:
            await run.finish(success=[jobs.put(Service.ORDERS, FORGET_BUYER, run.job.subject, due_ms=free_ms)])
            return
    await run.finish(success=[kvstore.Delete(buyer_key(order_id))])
