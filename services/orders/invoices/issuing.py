"""Issues invoices and credit notes with gapless numbers, and erases their buyers after the retention period.

To avoid conflicts, a sale never touches the counter. It only appends a `Cause`, which is a request for a document. One
transaction then deletes a batch of causes, writes their documents and advances the counter by compare-and-set. However
many processes compete or crash, no number is skipped and no cause is numbered twice.

If a document cannot be built, its cause is set aside unnumbered so that other orders can proceed. The order's later
causes are set aside too, because each document builds on the earlier ones. A per-order job retries them, and the order
is flagged for attention until it succeeds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import structlog
from msgspec.structs import astuple

import kvstore
from kvstore import Again
from kvstore.unstable import JobRun
from services.contracts.invoices import DocumentKind, Summary, series_base
from services.orders.invoices.contents import build_document
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import decode_intact
from services.orders.records.invoices import (
    COUNTER_KEY,
    PENDING_DOCUMENTS,
    REISSUES_MAX,
    SETTINGS_KEY,
    Cause,
    Counter,
    StoredDocument,
    StoredSummary,
    buyer_key,
    decode_cause,
    decode_counter,
    decode_document,
    decode_settings,
    decode_summary,
    document_key,
    documents_prefix,
    failed_documents_prefix,
    issue_job,
    summary_key,
)
from services.orders.records.orders import Attention, decode_grant, decode_order, decode_shipment, order_key, part_key
from services.orders.records.restores import read_restore
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.tracker import incident_tracker
from services.shared.store.clocks import is_misdated
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_ranges, read_values, record_of, revision_of
from services.shared.work import jobs

FAILED_JOB: Final = "failed-documents"  # the subject is an order id, or 0 for unreadable causes
DOCUMENT_FAILED: Final = Attention.DOCUMENT_FAILED.value  # the job's retry reason
FORGET_BUYER: Final = "forget-buyer"  # the subject is an order id

# Each document takes three of the 1,024 operations that every cluster version accepts. The largest orders are about
# 750 KB, so a batch uses at most 75 MB of memory.
BATCH_SIZE: Final = 100
_BATCH_TARGET_BYTES: Final = 256 * 1024  # a batch ends once it exceeds this, so the largest invoice still fits
_BATCHES_MAX: Final = 50  # per job attempt; a new job handles the rest
_DAY_MS: Final = 24 * 3_600_000
_PAUSED_RETRY_DELAY_MS: Final = 10_000

log = structlog.get_logger("services.orders")


async def issue_batch(store: kvstore.Client, prefix: bytes = PENDING_DOCUMENTS) -> bool:
    """Issue the oldest pending documents under `prefix`, and return True if none remain.

    Raises `KvError`, or `Again` if a previously failed document fails again.
    """
    reads = [
        kvstore.Range(prefix, kvstore.prefix_end(prefix), BATCH_SIZE),
        *map(kvstore.Range, (COUNTER_KEY, SETTINGS_KEY)),
    ]
    pending_page, counter_read, settings_read = (await store.txn(success=reads)).ranges
    if not pending_page.records:
        return True
    settings = decode_settings(settings_read.records[0].value)
    counter = decode_counter(counter_read.records[0].value) if counter_read.records else Counter()
    if counter_read.is_from_backup(record_of(counter_read)):  # the next numbers may already have been issued
        counter = Counter(series_base(now_ms(), counter.number), counter.issued_ms)
    causes = await decode_intact(store, pending_page.records, decode_cause)
    keys = {order_key(cause.order_id) for cause in causes}
    keys.update(part_key("grant", cause.order_id, cause.refund) for cause in causes if cause.refund)
    keys.update(part_key("shipment", cause.order_id, 1) for cause in causes if cause.kind is DocumentKind.INVOICE)
    values = {record.key: record.value for record in await store.get_many(keys) if record is not None}
    summaries_by_order = await read_summaries(store, list({cause.order_id for cause in causes if cause.place > 1}))

    def build(cause: Cause, counter: Counter) -> StoredDocument:
        previous = summaries_by_order.setdefault(cause.order_id, [])
        del previous[cause.place - 1 :]  # if another process got here first, the comparison below fails
        if len(previous) < cause.place - 1:
            raise LookupError("an earlier document for this order failed or is damaged")
        order = decode_order(values[order_key(cause.order_id)])
        grant = decode_grant(values[part_key("grant", order.id, cause.refund)]) if cause.refund else None
        parcel = values.get(part_key("shipment", order.id, 1))
        shipped_ms = decode_shipment(parcel).created_ms if parcel else 0
        document = build_document(cause, counter, settings, order, grant, previous, shipped_ms)
        previous.append(document.summary)
        return document

    writes: dict[bytes, kvstore.Operation] = {}  # by key, so the counter is written once
    size_bytes = processed = 0
    for record in pending_page.records:
        order_id = 0
        try:
            cause = decode_cause(record.value)
            # A retry must not land in an exported period, and a misdated cause must not postdate the series.
            at_ms = cause.at_ms if prefix == PENDING_DOCUMENTS and not is_misdated(cause.at_ms, now_ms()) else now_ms()
            order_id, next_counter = cause.order_id, Counter(counter.number + 1, max(counter.issued_ms, at_ms))
            document = build(cause, next_counter)
            puts = [
                kvstore.Put(document_key(order_id, next_counter.number), encode(document)),
                kvstore.Put(summary_key(next_counter.number), encode(StoredSummary(*astuple(document.summary)))),
                kvstore.Put(COUNTER_KEY, encode(next_counter)),
            ]
            counter = next_counter
        except Exception as error:  # a bug or damaged record must not block other orders
            log.error("failed to build document", order=order_id, exc_info=error)
            if prefix != PENDING_DOCUMENTS:
                if writes:
                    break
                raise Again(DOCUMENT_FAILED) from error
            puts = [
                kvstore.Put(
                    failed_documents_prefix(order_id) + record.key.removeprefix(PENDING_DOCUMENTS), record.value
                ),
                jobs.put(Service.ORDERS, FAILED_JOB, str(order_id), traceparent=""),
            ]
        writes |= {put.key: put for put in puts} | {record.key: kvstore.Delete(record.key)}
        size_bytes = size_bytes + sum(len(put.value) for put in puts)
        processed = processed + 1
        if size_bytes > _BATCH_TARGET_BYTES:
            break
    # Compare the oldest cause too, because a batch that only sets causes aside does not advance the counter.
    oldest = pending_page.records[0]
    compare = [
        kvstore.unchanged(COUNTER_KEY, revision_of(record_of(counter_read))),
        kvstore.unchanged(oldest.key, oldest.mod_revision),
    ]
    result = await store.txn(compare, list(writes.values()))
    return result.succeeded and processed == len(pending_page.records) and not pending_page.more


async def issue_all(store: kvstore.Client, prefix: bytes = PENDING_DOCUMENTS) -> bool:
    """Issue up to `_BATCHES_MAX` batches, and return True if no documents remain.

    Nothing is issued while a rollback has not been ruled out, because the next numbers may have been used.
    """
    if (await read_restore(store)).unchecked_ms:  # this also starts the new series if a rollback has been found
        return not (await store.range(prefix=prefix, limit=1, keys_only=True)).records
    for _ in range(_BATCHES_MAX):
        if await issue_batch(store, prefix):
            return True
    return False


async def issue_documents(store: kvstore.Client, run: JobRun) -> None:
    """Handle `ISSUE_JOB`. Causes that arrive in the meantime enqueue their own job."""
    if await issue_all(store):
        await run.finish()
        return
    delay_ms = _PAUSED_RETRY_DELAY_MS if (await read_restore(store)).unchecked_ms else 0
    await run.finish(success=[issue_job(max(now_ms() + delay_ms, run.job.due_ms))])


async def retry_failed_documents(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    order_id = int(run.job.subject)
    try:
        if not await issue_all(store, failed_documents_prefix(order_id)):
            raise Again("contended")
    except Again as error:
        if error.code == DOCUMENT_FAILED:
            await orders.apply(order_id, lambda draft: draft.flag_for_review(Attention.DOCUMENT_FAILED))
        raise
    await orders.finish(run, order_id, lambda draft: draft.clear_flags(Attention.DOCUMENT_FAILED))


async def check_invoice_dates(store: kvstore.Client) -> None:
    """Report an incident while new documents get a future date. Raises `KvError`."""
    (counter,) = await decode_intact(store, [await store.get(COUNTER_KEY)], decode_counter) or [Counter()]
    if counter.is_dated_ahead(now_ms()):
        incident_tracker(store).record_failure(IncidentKind.INVOICES_DATED_AHEAD, detail=timestamp(counter.issued_ms))
    else:
        incident_tracker(store).record_success(IncidentKind.INVOICES_DATED_AHEAD)


async def read_summaries(
    store: kvstore.Client, order_ids: Sequence[int], level: kvstore.Level = "linearizable"
) -> dict[int, list[Summary]]:
    """Return each order's document summaries, oldest first, skipping damaged ones."""
    ranges = [kvstore.Range(key, kvstore.prefix_end(key), keys_only=True) for key in map(documents_prefix, order_ids)]
    if level == "local":  # a transaction always needs a quorum
        results = [(await store.range(read.start, read.end, keys_only=True, level=level)).records for read in ranges]
    else:
        results = await read_ranges(store, ranges)
    keys = [summary_key(int(record.key.rpartition(b"/")[2])) for records in results for record in records]
    summaries: dict[int, list[Summary]] = {order_id: [] for order_id in order_ids}
    for summary in await decode_intact(store, await store.get_many(keys, level=level), decode_summary):
        summaries[summary.order_id].append(Summary(*astuple(summary)))
    return summaries


async def forget_buyer(store: kvstore.Client, run: JobRun) -> None:
    """Handle `FORGET_BUYER`: delete the buyer, or reschedule until the newest document's retention period ends."""
    order_id = int(run.job.subject)
    if not await issue_all(store):  # pending documents also affect retention
        raise Again("contended")
    # A failed document still needs the buyer.
    if (await store.range(prefix=failed_documents_prefix(order_id), limit=1)).records:
        await run.finish(success=[jobs.put(Service.ORDERS, FORGET_BUYER, run.job.subject, due_ms=now_ms() + _DAY_MS)])
        return
    newest = await store.range(prefix=documents_prefix(order_id), limit=1, reverse=True)
    if newest.records:
        (settings,) = await read_values(store, [SETTINGS_KEY], decode_settings)
        expires_ms = settings.buyer_expiry_ms(decode_document(newest.records[0].value))
        if now_ms() < expires_ms:
            await run.finish(success=[jobs.put(Service.ORDERS, FORGET_BUYER, run.job.subject, due_ms=expires_ms)])
            return
    await run.finish(success=[kvstore.Delete(buyer_key(order_id, edition)) for edition in range(REISSUES_MAX + 1)])
