"""Data migrations for the order service, run by `services/shared/store/migrations.py`."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec
import structlog
from msgspec.structs import replace

import kvstore
from services.contracts.orders import HoldReason
from services.contracts.states import IN_FLIGHT_STATES, OrderState
from services.orders.order.order_store import OrderStore
from services.orders.payments import old_refunds
from services.orders.payments.payment_jobs import PROVIDER_PENDING
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENTS
from services.orders.records.damage import report_damage
from services.orders.records.orders import (
    ATTENTION_INDEX,
    EVENTS,
    Attention,
    CouponClaim,
    Reservation,
    decode_event,
    decode_order,
    order_key,
)
from services.orders.records.prices import BUMP_PRICE_VERSION, DECISIONS_REQUIRED_KEY
from services.orders.records.products import (
    STOCK,
    adjustments_prefix,
    on_hand_key,
    reserved_key,
    total_key,
    unescape_sku,
)
from services.orders.records.software_releases import (
    ORDER_MIGRATIONS,
    RELEASE_4_0,
)
from services.orders.records.unpaid_counts import LONG_RESERVATION_LINES_MAX, reservation_counts
from services.orders.records.unreserved import waiting_entry, waiting_key
from services.orders.records.withdrawals import DECLARATIONS
from services.orders.rules import refund_rules
from services.orders.rules.draft import REFUND_JOB, Draft
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.migrations import Conversion, EmptyStep, Migration, Migrations
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_ranges
from services.shared.work.jobs import queue_of

_REFUND_DEAD_LETTERS: Final = queue_of(Service.ORDERS).parked_key(REFUND_JOB, "")

log = structlog.get_logger("services.orders")


def _is_link_digest(record: kvstore.Record) -> bool:
    """Return whether a record belongs to the digest of order links that 1.0.0 sent to rate-limited mailboxes."""
    return b"/order-links-" in record.key or b"/collected/" in record.key


async def _delete(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Delete(record.key)])


def _is_old_stock(record: kvstore.Record) -> bool:
    return record.key.endswith(b"/on_hand")


async def _convert_stock(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Replace one SKU's 1.0.0 stock counters with those of `records/stock.py`.

    Existing orders need no change: they have no `reservation`, so none counts as in flight.

    The old values are added to counters under new keys, and nothing writes the old keys any more. A process that runs
    between a restore and this migration therefore sees no stock, and any units that it adds are preserved.
    """
    prefix = record.key.removesuffix(b"on_hand")
    sku = unescape_sku(prefix[len(STOCK) : -1])
    keys = (prefix + b"reserved", prefix + b"allocated")
    adjustments = adjustments_prefix(sku)
    reads = [*map(kvstore.Range, keys), kvstore.Range(adjustments, kvstore.prefix_end(adjustments), limit=1)]
    *counters, newest = await read_ranges(store, reads)
    on_hand, reserved, allocated = (int(records[0].value) if records else 0 for records in ((record,), *counters))
    return Conversion(
        [
            kvstore.Add(on_hand_key(sku), on_hand),
            kvstore.Add(reserved_key(sku), reserved),
            kvstore.Add(total_key(sku), on_hand + reserved + allocated),
            *map(kvstore.Delete, (record.key, *keys)),
            # Keep these revisions equal: an import only overwrites stock if its own adjustment was the last change.
            *(
                kvstore.Put(adjustment.key, adjustment.value)
                for adjustment in newest
                if adjustment.mod_revision == record.mod_revision
            ),
        ]
    )


def _is_attended_event(record: kvstore.Record) -> bool:
    return b'"type":"order.attended"' in record.value


async def _mark_released(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Assume that an open order with an `order.attended` event was released from a hold.

    Up to 2.0.0, lifting a hold left only this event. At worst, a wrong guess causes one unnecessary hold. The order is
    edited as raw JSON, because its other fields may be in any earlier format.
    """
    stored = await store.get(order_key(decode_event(record.value).order_id))
    assert stored is not None  # orders are never deleted
    order = msgspec.json.decode(stored.value, type=dict[str, Any])
    if order.get("was_released") or order.get("state") not in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED):
        return Conversion([])
    put = kvstore.Put(stored.key, encode(order | {"was_released": True}))
    return Conversion([put], [kvstore.unchanged(stored.key, stored.mod_revision)])


_OLD_RESERVATION: Final = re.compile(rb'"reservation":"(small|large|minutes|days)"')


def _has_old_reservation(record: kvstore.Record) -> bool:
    return _OLD_RESERVATION.search(record.value.partition(b'"metadata":')[0]) is not None


async def _convert_reservation(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Convert an order from the five reservation kinds of 2.0.0.

    The order keeps its stock and deadline, and a multi-day reservation is added to the per-product counts. No other
    code can decode the old kinds, so an order cannot be modified before it has been counted.
    """
    match = _OLD_RESERVATION.search(record.value)
    assert match is not None
    order = decode_order(_OLD_RESERVATION.sub(b'"reservation":null', record.value, count=1))
    if match[1] == b"days" and len(order.units) <= LONG_RESERVATION_LINES_MAX:
        order = replace(order, reservation=Reservation.LONG)
    increments = [kvstore.Add(key, units) for key, units in reservation_counts(order).items()]
    # Adding a comparison ends the batch, which is necessary because a transaction may write each counter only once.
    compare = [kvstore.unchanged(record.key, record.mod_revision)] if increments else []
    return Conversion([kvstore.Put(record.key, encode(order)), *increments], compare)


def _has_grants_or_returns(record: kvstore.Record) -> bool:
    return b'"grants":' in record.value or b'"returns":' in record.value


async def _review_refunds(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Flag open orders that may be under-refunded, and accept the balance of closed ones.

    Up to 3.0.0, the shop guessed which units an earlier refund covered.
    """
    stored = await OrderStore(store).read(decode_order(record.value).id)
    assert stored is not None  # orders are never deleted
    draft = Draft(stored, now_ms())
    order = draft.order
    totals = refund_rules.grant_totals(draft)
    if order.is_unmigrated:
        raise LookupError("the order's refunds have not been migrated")
    is_open = order.state in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED, OrderState.CANCELLING)
    if is_open or order.owes_refund or any(line.returning for line in order.lines):
        refund_rules.flag_if_underpaid(draft)
    elif totals.is_underpaid and Attention.REFUND_INCOMPLETE not in order.attention:
        log.warning("a closed order may not be fully refunded", order=order.number)
        refund_rules.deduct(draft, totals.unpaid())
    if is_open and stored.has_lost_goods and any(line.open and totals.needs_decision(line) for line in order.lines):
        draft.hold(HoldReason.LOST_AFTER_REFUND)
    return Conversion(draft.finalise(), [draft.unchanged])


def _is_confirmed(record: kvstore.Record) -> bool:
    return b'"state":"confirmed"' in record.value


async def _mark_handover_unknown(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Mark an order as possibly handed over, because handovers were not recorded until 3.1.0.

    Setting `is_handed_over` instead would suggest that the order needs no packing.
    """
    order = replace(decode_order(record.value), is_handover_unknown=True)
    return Conversion([kvstore.Put(record.key, encode(order))] if order.may_have_left else [])


def _has_pending_code(record: kvstore.Record) -> bool:
    return PROVIDER_PENDING.encode() in record.value


async def _resume_polling(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Requeue a refund's job, which up to 3.2.0 was dead-lettered if the refund was pending for two hours."""
    change = queue_of(Service.ORDERS).unpark(record)
    if change is None:
        raise LookupError("the dead letter cannot be decoded")
    _, compare, writes = change
    return Conversion(writes, compare)


async def _clear_pending_flag(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Clear the flag that such a dead letter left on its order, unless it may refer to an unfinished payment."""
    stored = await OrderStore(store).read(ID_MAX - int(record.key.removeprefix(ATTENTION_INDEX)))
    if stored is None or stored.order.is_unmigrated:
        raise LookupError("the order is missing, or its refunds have not been migrated")
    draft = Draft(stored, now_ms())
    if not any(payment.state in IN_FLIGHT_STATES for payment in stored.payments.values()):
        draft.clear_flags(PROVIDER_PENDING)
    return Conversion(draft.finalise(), [draft.unchanged])


def _is_unreserved(record: kvstore.Record) -> bool:
    return b'"is_unreserved":true' in record.value


async def _adopt_unreserved(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Index an order that waits without a reservation, and count its coupon even if that exceeds the limit."""
    stored = await OrderStore(store).read(decode_order(record.value).id)
    if stored is None or (entry := waiting_entry(stored.order)) is None:
        return Conversion([])
    draft = Draft(stored, now_ms())
    if stored.order.has_uncounted_coupon:
        draft.set(coupon_claim=CouponClaim.HONOURED)
    return Conversion([*draft.finalise(), kvstore.Put(waiting_key(entry.order_id), encode(entry))], [draft.unchanged])


async def _require_decisions(store: kvstore.Client) -> list[kvstore.Operation]:
    """Mark a shop as new, unless it has orders: one from 1.0.0 has no position either, and may need no migration."""
    if (await store.range(prefix=b"orders/order/", limit=1, keys_only=True)).records:
        return []
    return [kvstore.Put(DECISIONS_REQUIRED_KEY, b""), BUMP_PRICE_VERSION]


def _expires(record: kvstore.Record) -> bool:
    return record.lease != 0


async def _remove_expiry(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Put(record.key, record.value)])


MIGRATIONS: Final = Migrations(
    Service.ORDERS,
    Migration(
        1, "convert chargebacks to disputes (now part of 9)", b"orders/refund/", lambda _: False, old_refunds.to_grant
    ),
    # This prefix covers the jobs in `orders/mail/` and the links in `orders/mailbox/`.
    Migration(2, "delete order link digests and their jobs", b"orders/mail", _is_link_digest, _delete),
    Migration(3, "delete dead-lettered order link digests", b"orders/parked/", _is_link_digest, _delete),
    Migration(4, "convert allocated stock counters to totals", STOCK, _is_old_stock, _convert_stock),
    Migration(5, "convert reservation kinds", b"orders/order/", _has_old_reservation, _convert_reservation),
    Migration(6, "delete the old counts of unpaid orders", b"orders/budget/count/", lambda _: True, _delete),
    Migration(7, "mark released orders", EVENTS, _is_attended_event, _mark_released),
    Migration(8, "add a grant to each refund", b"orders/refund/", old_refunds.has_no_grant, old_refunds.to_grant),
    Migration(9, "record outstanding refunds", b"orders/order/", old_refunds.may_owe, old_refunds.record_debts),
    Migration(10, "flag inferred refunds for review", b"orders/order/", _has_grants_or_returns, _review_refunds),
    Migration(11, "delete the shop-wide count of reserved units", b"orders/unpaid/count/shop", lambda _: True, _delete),
    Migration(12, "delete the index of unreserved orders", b"orders/unpaid/unreserved/", lambda _: True, _delete),
    Migration(13, "mark handovers as unknown", b"orders/order/", _is_confirmed, _mark_handover_unknown),
    EmptyStep(14),
    EmptyStep(15),
    Migration(16, "resume polling pending refunds", _REFUND_DEAD_LETTERS, _has_pending_code, _resume_polling),
    Migration(17, "clear the flags of slow refunds", ATTENTION_INDEX, _has_pending_code, _clear_pending_flag),
    EmptyStep(18),
    EmptyStep(19),
    EmptyStep(20),
    RELEASE_4_0,
    Migration(22, "count and index unreserved orders", b"orders/order/", _is_unreserved, _adopt_unreserved),
    Migration(23, "keep unmatched withdrawals", DECLARATIONS, _expires, _remove_expiry),
    Migration(24, "keep unmatched payments", UNKNOWN_PAYMENTS, _expires, _remove_expiry),
    *(migration.as_step() for migration in ORDER_MIGRATIONS),
    report=report_damage,
    new_shop_writes=_require_decisions,
)
