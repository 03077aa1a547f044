"""Turns a draft (`rules/draft.py`) or a new order into the writes of one transaction. Nothing here uses the store.

Whichever rules changed the draft, `finalise`:

- writes the order record even if only a part changed, which serialises all updates to an order;
- updates tracked stock with atomic `Add`, so orders for one product neither conflict nor oversell (`records/stock.py`);
- adds each state change to the order's history, unless it can be derived (`first_events`);
- publishes order and stock events to the outbox (`public_events.py`);
- maintains the state and attention indexes;
- schedules expiry if the order is still unpaid after its initial payment;
- notifies the customer and the shop of outcomes and required actions (`notifications.py`);
- records statistics (`movements.py`), and requests invoices and credit notes;
- releases the coupon when the order expires, or is cancelled unpaid or by the shop;
- updates the reservation counters (`unpaid_counts.py`);
- deducts expired or cancelled units from the customer's count for a limited release (`bought_writes`);
- removes an erased customer's personal data once no goods or money are due (`Draft.forget_contact`).

A new order needs no draft: see `new_order_writes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct, ValidationError, convert
from msgspec.structs import replace

import kvstore
from services.contracts.invoices import DocumentKind
from services.contracts.states import OrderState
from services.orders.records.full_order import FullOrder
from services.orders.records.invoices import PENDING_DOCUMENTS, issue_job, required_documents
from services.orders.records.limited_releases import bought_writes
from services.orders.records.movements import record_movement
from services.orders.records.orders import (
    DECODERS,
    INITIAL_PAYMENT_SEQ,
    Order,
    Part,
    Payment,
    address_key,
    attention_key,
    event_key,
    order_key,
    order_state_key,
    paid_events,
    part_key,
    unreported_key,
    user_order_key,
)
from services.orders.records.prices import redeem_coupon, release_coupon
from services.orders.records.public_events import (
    EVENT_LOG,
    email_entries,
    order_event,
    order_stock_entries,
    placement_entries,
    shop_notice_entries,
)
from services.orders.records.stock import stock_writes, units_in_flight
from services.orders.records.unpaid_counts import reservation_writes
from services.orders.rules.bodies import build_order_body, part_body
from services.orders.rules.draft import EXPIRY_JOB, PAYMENT_JOB, Draft, job_subject, parts_of
from services.orders.rules.notifications import due_email, new_customer_notices, new_shop_notices
from services.shared.events.log import RawEvent
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs

# The first payment's job embeds a snapshot of the order up to this size (about 35 lines). A larger snapshot would cost
# the store more than the read that it saves.
_SNAPSHOT_BYTES_MAX: Final = 4096
_SNAPSHOT_ARGUMENT: Final = "_order"
_CANCELLATION_EVENTS: Final = ("order.cancelling", "order.lines_cancelled")


def finalise(draft: Draft) -> list[kvstore.Operation]:
    """Complete a draft, and return the writes that commit it, or an empty list if nothing has changed.

    Call this after the last rule, because it changes the draft: it may erase the contact details and schedule jobs.
    Fields such as `updated_ms` are set only in the written record, not in `order`. Raises `Problem` `contended`.
    """
    if draft.order is draft.before.order and not draft.writes:
        return []
    if draft.before.order.is_unmigrated:  # the migration skipped it as damaged, or it was just restored
        raise Problem("contended", "This order's refunds have not been migrated yet: try again in a minute")
    if draft.order.forget_by_ms and not draft.must_keep_contact_details:
        draft.forget_contact()
    order = _next_record(draft)
    before = draft.before.order
    stock = _tracked_stock_deltas(draft)
    no_longer_in_flight = {} if order.is_in_flight else units_in_flight(before)
    writes: list[kvstore.Operation] = [*stock_writes(stock, no_longer_in_flight)]
    if before.awaits_initial_payment and draft.events == paid_events(order.id, draft.now_ms):
        order = replace(order, paid_ms=draft.now_ms)  # these events can be derived, so they are not stored
    else:
        writes += [kvstore.Put(event_key(order.id, event.seq), encode(event)) for event in draft.events]
    if order.gets_documents and (documents := _document_requests(draft)):
        order = replace(order, documents=order.documents + len(documents))
        writes += [*documents, issue_job(draft.now_ms)]
    writes += record_movement(before, order, _double_refund_delta(draft), draft.before.revision)
    stored = encode(order)
    writes.append(kvstore.Put(order_key(order.id), stored))
    _schedule_first_jobs(draft, order, len(stored))
    writes += _coupon_writes(before, order)
    writes += bought_writes(before, order)
    writes += _index_writes(before, order, clear_in_flight=bool(no_longer_in_flight))
    writes += reservation_writes(before, order, draft.limits)
    writes += _outbox_writes(draft, stock)
    writes += draft.writes.values()
    return writes


def _tracked_stock_deltas(draft: Draft) -> dict[str, list[int]]:
    untracked = {line.sku for line in draft.order.lines if not line.is_counted}
    return {sku: deltas for sku, deltas in sorted(draft.stock_deltas.items()) if any(deltas) and sku not in untracked}


def _schedule_first_jobs(draft: Draft, order: Order, size_bytes: int) -> None:
    """Schedule the order's first payment, if it is new. If the initial payment has stalled, schedule the expiry."""
    before = draft.before.order
    if order.payments and not before.payments:
        draft.write(_first_payment_job(order, size_bytes, draft.payments[1], has_address=draft.has_address))
    is_waiting = order.state is OrderState.PENDING_PAYMENT and order.live_payment  # otherwise `settle` scheduled it
    if before.awaits_initial_payment and not order.awaits_initial_payment and is_waiting:
        draft.schedule(EXPIRY_JOB, str(order.id), at_ms=order.expires_ms)


def _next_record(draft: Draft) -> Order:
    reservation = draft.order.reservation if draft.order.is_unpaid and not draft.order.shipments else None
    order = replace(draft.order, updated_ms=draft.now_ms, reservation=reservation)
    before = draft.before.order
    refunds_changed = (order.refunded, order.outstanding) != (before.refunded, before.outstanding)
    refunds_changed |= order.disputes is not before.disputes
    if draft.actor or refunds_changed or order.needs_attention != before.needs_attention:
        order = replace(order, changes=order.changes + 1)
    return order


def _outbox_writes(draft: Draft, stock: dict[str, list[int]]) -> list[kvstore.Operation]:
    order = draft.order
    notices = new_customer_notices(draft.before, draft) if order.is_mailed else ()
    emails = [due_email(order, notice, _staff_message(draft)) for notice in notices]
    stock_entries = order_stock_entries(order.id, stock)
    entries = _order_events(draft, has_emails=bool(emails)) + email_entries(emails) + stock_entries[:1]
    if not entries:
        return []
    entries += shop_notice_entries(order.id, new_shop_notices(draft.before, draft))
    return [EVENT_LOG.append(*entries), *map(EVENT_LOG.append, stock_entries[1:])]


def _staff_message(draft: Draft) -> str | None:
    """Return the reason that staff gave for a cancellation in this draft, if any, to include in the email."""
    if draft.actor in (0, draft.order.user_id):
        return None
    return next((event.data["reason"] for event in draft.events if event.type in _CANCELLATION_EVENTS), None)


def _document_requests(draft: Draft) -> list[kvstore.Append]:
    """Return the writes that queue the required invoices and credit notes. A job numbers them later."""
    lines = draft.order.lines
    requests = []
    for position, cause in enumerate(required_documents(draft.before, draft), draft.before.order.documents + 1):
        request = replace(cause, place=position, at_ms=draft.now_ms)
        # Only these list the goods. A reissue also has two documents per grant, which could not all carry the lines.
        if cause.kind in (DocumentKind.INVOICE, DocumentKind.CANCELLATION) and any(line.cancelled for line in lines):
            cancelled = tuple(line.cancelled for line in lines)
            request = replace(request, cancelled=cancelled, uncharged=tuple(line.uncharged for line in lines))
        requests.append(kvstore.Append(PENDING_DOCUMENTS, encode(request)))
    return requests


def _double_refund_delta(draft: Draft) -> int:
    if not draft.refunds:
        return 0
    before = sum(payment.given_twice for payment in draft.before.payments.values())
    after = sum(payment.given_twice for payment in draft.payments.values())
    return after - before


def _order_events(draft: Draft, *, has_emails: bool) -> list[RawEvent]:
    """Return the events to publish to other services.

    A change without a state transition emits `updated`. An update that only triggers an email does too, because
    every log record needs an event.
    """
    parts: dict[tuple[str, int | None], Part] = {
        (kind.machine.noun, number): part for kind in DECODERS for number, part in parts_of(draft, kind).items()
    }
    events: list[RawEvent] = []
    parts_without_event = dict(parts)
    for event in draft.events:
        part_id = (event.type.partition(".")[0], event.data.get("attempt", event.data.get("number")))
        parts_without_event.pop(part_id, None)
        details = {field: event.data[field] for field in ("lines", "amount") if field in event.data}
        events.append(order_event(event.type, draft.order, parts.get(part_id), **details))
    for (noun, _), part in parts_without_event.items():
        before = parts_of(draft.before, type(part))[part.number]
        if part is not before and part_body(part) != part_body(replace(before, updated_ms=part.updated_ms)):
            events.append(order_event(f"{noun}.updated", draft.order, part))
    is_erased = draft.before.has_address and not draft.has_address
    if not events and (
        is_erased or has_emails or build_order_body(draft.order) != build_order_body(draft.before.order)
    ):
        events.append(order_event("order.updated", draft.order))
    return events


def _index_writes(before: Order, order: Order, *, clear_in_flight: bool) -> list[kvstore.Operation]:
    """Return the updates to the state and attention indexes, and a marker if the email address changed."""
    writes: list[kvstore.Operation] = []
    if order.state is not before.state:
        writes.append(kvstore.Delete(order_state_key(before.state, order.id)))
    if order.state is not before.state or clear_in_flight:
        writes.append(kvstore.Put(order_state_key(order.state, order.id), b""))
    if order.email_changed_ms != before.email_changed_ms:
        writes.append(kvstore.Put(unreported_key(order.id, order.email_changed_ms), b""))
    if order.needs_attention != before.needs_attention:
        key = attention_key(order.id)
        codes = order.needs_attention.encode()
        writes.append(kvstore.Put(key, codes) if codes else kvstore.Delete(key))
    return writes


def _coupon_writes(before: Order, order: Order) -> list[kvstore.Operation]:
    status_changed = order.state is not before.state or order.has_uncounted_coupon != before.has_uncounted_coupon
    if not (order.quote.coupon and status_changed) or _holds_coupon(order) == _holds_coupon(before):
        return []
    if not _holds_coupon(order):
        return release_coupon(order)
    # An order that is still waiting was promised its discount, even if 3.6.0 did not count it.
    return redeem_coupon(order, is_limited=not before.is_waiting_unreserved)


def _holds_coupon(order: Order) -> bool:
    """Return whether an order counts as a use of its coupon. Only meaningful at a state transition."""
    if order.has_uncounted_coupon:
        return False
    if order.state is OrderState.CANCELLED:
        return bool(order.captured) and not order.is_cancelled_by_shop
    return order.state is not OrderState.EXPIRED


def new_order_writes(
    order: Order, ship_to: bytes, payment: Payment | None = None, limits: Mapping[bytes, int] | None = None
) -> list[kvstore.Operation]:
    """Return the writes that create an order, including its first payment or its expiry job.

    `ship_to` is an encoded `ShipTo`, or empty. The caller must add the stock updates and check that the id is unused.
    This bypasses `Draft`, which would make placing an order 20% slower.
    """
    if payment is not None:
        order = replace(order, with_payment=True, payments=1, live_payment=1, events=INITIAL_PAYMENT_SEQ)
    stored = encode(order)
    in_flight = units_in_flight(order)
    # With a payment, the provider has to act next, so nobody is notified yet.
    snapshot = FullOrder(order, 0, {}, {}, {}, {}, bool(ship_to)) if payment is None else None
    notices = new_shop_notices(None, snapshot) if snapshot else list(order.attention_codes)
    customer_notices = new_customer_notices(None, snapshot) if snapshot and order.is_mailed else ()
    emails = [due_email(order, notice) for notice in customer_notices]
    placement, *stock_entries = placement_entries(order)
    writes: list[kvstore.Operation] = [
        kvstore.Put(order_key(order.id), stored),
        kvstore.Put(user_order_key(order.user_id, order.id, order.created_ms), b""),
        kvstore.Put(order_state_key(order.state, order.id), encode(in_flight) if in_flight else b""),
        EVENT_LOG.append(placement, *shop_notice_entries(order.id, notices), *email_entries(emails)),
        *map(EVENT_LOG.append, stock_entries),
    ]
    if payment is not None:
        writes.append(kvstore.Put(part_key("payment", order.id, 1), encode(payment)))
        writes.append(_first_payment_job(order, len(stored), payment, has_address=bool(ship_to)))
    elif order.state is OrderState.PENDING_PAYMENT:
        writes.append(jobs.put(Service.ORDERS, EXPIRY_JOB, str(order.id), due_ms=order.expires_ms))
    if order.needs_attention:
        writes.append(kvstore.Put(attention_key(order.id), order.needs_attention.encode()))
    writes += reservation_writes(None, order, limits or {})
    if ship_to:
        writes.append(kvstore.Put(address_key(order.id), ship_to))
    return writes


class _JobSnapshot(Struct, frozen=True, array_like=True):
    """A snapshot of an order and its only payment, carried by the payment's job to save a read."""

    order: Order
    payment: Payment
    has_address: bool


def snapshot_from_job(arguments: Mapping[str, Any], revision: int) -> FullOrder | None:
    """Return the snapshot in a payment job's arguments, or None if it is missing or unreadable by this version.

    `revision` identifies the transaction that wrote both the job and the order.
    """
    if _SNAPSHOT_ARGUMENT not in arguments:
        return None
    try:
        copy = convert(arguments[_SNAPSHOT_ARGUMENT], _JobSnapshot)
    except ValidationError:
        return None
    return FullOrder(copy.order, revision, {copy.payment.attempt: copy.payment}, {}, {}, {}, copy.has_address)


def _first_payment_job(order: Order, size_bytes: int, payment: Payment, *, has_address: bool) -> kvstore.Put:
    """Return the job for an order's first payment. `size_bytes` is the size of the order record.

    The embedded snapshot contains no personal data, because the address is stored separately.
    """
    # Never copy the text key: a dead-lettered job could outlive an erasure.
    has_copy = size_bytes <= _SNAPSHOT_BYTES_MAX and not order.text_key
    copy: dict[str, Any] = {_SNAPSHOT_ARGUMENT: _JobSnapshot(order, payment, has_address)} if has_copy else {}
    return jobs.put(Service.ORDERS, PAYMENT_JOB, job_subject(order.id, 1), due_ms=payment.created_ms, **copy)
