"""Migrates refunds from 1.0.0 and 2.0.0, which had no grants. The migration never initiates a refund.

1. `to_grant` gives each refund a grant with the same number, so that its credit note stays valid. A pending or failed
   refund has no credit note, so its grant starts out withdrawn.

2. `record_debts` opens the grants that the shop clearly owes, and flags the order if a debt is ambiguous.

3. `review_refunds` flags the orders, including those from 3.0.0, whose grants may be too small.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

import kvstore
from services.contracts.orders import GrantOrigin, HoldReason, RefundLine, RefundOrigin
from services.contracts.prices import Taxed
from services.contracts.states import GrantEvent, GrantState, OrderState, RefundEvent, RefundState
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise
from services.orders.records.full_order import build_full_order
from services.orders.records.orders import (
    DECODERS,
    MIGRATED_TO_GRANT,
    Attention,
    Grant,
    Order,
    Refund,
    address_key,
    decode_order,
    part_key,
    part_prefix,
)
from services.orders.rules import refund_rules
from services.orders.rules.draft import Draft, reconcile_soon, settle
from services.orders.rules.reconciliation_rules import reverse, set_disputes
from services.orders.rules.refund_parts import Purpose
from services.shared.store.ids import now_ms
from services.shared.store.migrations import Conversion
from services.shared.store.records import encode

_SOLD_STATES: Final = (OrderState.CONFIRMED, OrderState.COMPLETED)
_CANCELLED_OR_RETURNED: Final = re.compile(rb'"(cancelled|returned)":|"state":"(cancelling|cancelled|expired)"')

log = structlog.get_logger("services.orders")


class _OldRefund(Refund, frozen=True):
    """The legacy refund format. `repeats` lists the failed refunds that it made up for, as (number, item, amount)."""

    return_number: int = 0
    lines: tuple[RefundLine, ...] = ()
    shipping: tuple[Taxed, ...] = ()
    by_rate: tuple[Taxed, ...] = ()
    repeats: tuple[tuple[int, int, int], ...] = ()


class _OldOrder(Order, frozen=True):
    """The legacy order format. `withheld` lists deductions from returns, as (line index or -1 for shipping, amount)."""

    withheld: tuple[tuple[int, int], ...] = ()


def has_no_grant(record: kvstore.Record) -> bool:
    return b'"grant":' not in record.value


async def to_grant(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Create the grant for a refund. The refund keeps its legacy fields, because `record_debts` needs them."""
    old = msgspec.json.decode(record.value, type=_OldRefund)
    is_ours = old.origin is RefundOrigin.SHOP
    is_paid = old.state not in (RefundState.PENDING, RefundState.FAILED)
    origin = GrantOrigin.CANCELLATION if any(line.is_cancelled for line in old.lines) else GrantOrigin.STAFF
    grant = Grant(
        old.order_id,
        old.number,
        GrantState.SETTLED if is_paid else GrantState.WITHDRAWN,
        GrantOrigin.PROVIDER if not is_ours else GrantOrigin.RETURN if old.return_number else origin,
        *(old.amount, old.currency, old.reason, old.created_ms, old.updated_ms),
        *(old.lines, old.shipping, old.by_rate, old.return_number),
        paid_out=old.amount if is_paid and is_ours else 0,
        set_off=old.amount if is_paid and not is_ours else 0,
        is_migrated=True,
    )
    refund = replace(old, grant=old.number if is_ours else 0)
    key = part_key("grant", old.order_id, old.number)
    return Conversion([kvstore.Put(record.key, encode(refund)), kvstore.Put(key, encode(grant))])


def may_owe(record: kvstore.Record) -> bool:
    """Return whether an order without grants has a refund, a deduction or a dispute that may have blocked a refund."""
    value = record.value
    is_candidate = b'"refunds":' in value or (
        b'"disputes":' in value and _CANCELLED_OR_RETURNED.search(value) is not None
    )
    return (is_candidate or b'"withheld":' in value) and b'"grants":' not in value


async def record_debts(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Record what the shop owes for one order. Raises `LookupError` if one of its refunds was skipped as damaged."""
    order = decode_order(record.value)
    order = replace(order, grants=order.refunds)
    parts = {
        kind: [part async for part in store.scan(prefix=part_prefix(kind.machine.noun, order.id))] for kind in DECODERS
    }
    if len(parts[Grant]) != order.refunds:
        raise LookupError("one of the order's refunds has no grant")
    address = await store.get(address_key(order.id))
    draft = Draft(build_full_order(order, record.mod_revision, parts, address.value if address else b""), now_ms())
    refunds = [msgspec.json.decode(part.value, type=_OldRefund) for part in parts[Refund]]
    withheld = dict(msgspec.json.decode(record.value, type=_OldOrder).withheld)
    draft.set_lines(replace(line, deducted=withheld.get(index, 0)) for index, line in enumerate(order.lines))
    draft.set(shipping_deducted=withheld.get(-1, 0))
    is_attended = order.state in _SOLD_STATES and Attention.REFUND_FAILED not in order.attention
    _chargebacks_to_disputes(draft)
    for refund in refunds:
        if refund.state is RefundState.PENDING:
            _migrate_pending(draft, draft.refunds[refund.number])
    for refund in refunds:
        if refund.state is RefundState.FAILED and refund.origin is RefundOrigin.SHOP:
            _migrate_failed(draft, refund, refunds, is_attended=is_attended)
    _grant_unpaid(draft)
    refund_rules.rebalance(draft)  # pays nothing, because every outstanding grant is open or awaits a dispute
    settle(draft)
    return Conversion(finalise(draft), [draft.before.unchanged])


def _chargebacks_to_disputes(draft: Draft) -> None:
    """Replace the chargebacks that 1.0.0 recorded as refunds with a dispute, and correct their credit notes."""
    charged_back = 0
    for refund in list(draft.refunds.values()):
        if refund.origin is RefundOrigin.CHARGEBACK and refund.state is RefundState.SUCCEEDED:
            reverse(draft, refund, "now_a_dispute")
            draft.transition_part(draft.grants[refund.number], GrantEvent.WITHDRAW, set_off=0)
            charged_back += refund.amount
    if charged_back:
        set_disputes(draft, charged_back, 0)
        reconcile_soon(draft, draft.order.live_payment)  # the dispute may already be resolved


def _migrate_pending(draft: Draft, pending: Refund) -> None:
    """Approve a pending refund's grant. A refund that was only waiting for staff is replaced by an open grant."""
    grant = draft.grants[pending.number]
    if draft.payments[pending.attempt].flow.is_manual and not pending.to_credit:
        draft.transition_part(pending, RefundEvent.FAIL, failure=MIGRATED_TO_GRANT)
        refund_rules.adjust_refunded(draft, pending.attempt, -pending.amount)
        draft.set(refunds_pending=draft.order.refunds_pending - pending.amount)
        draft.put(grant, state=GrantState.OPEN)
        draft.flag_for_review(Attention.REFUND_BY_HAND)
    else:
        draft.put(grant, state=GrantState.APPROVED, paid_out=grant.amount)


def _migrate_failed(draft: Draft, failed: _OldRefund, refunds: list[_OldRefund], *, is_attended: bool) -> None:
    """Reopen a failed refund's grant, or flag the order if the debt may have been settled some other way.

    A later refund may have covered it, or staff who cleared the failure may have paid it outside the shop.
    """
    if (
        sum(amount for refund in refunds for number, _, amount in refund.repeats if number == failed.number)
        >= failed.amount
    ):
        return
    may_be_covered = any(refund.number > failed.number and _may_cover_same_items(refund, failed) for refund in refunds)
    # The units of a lost shipment may have been replaced.
    is_lost = any(shipment.missing or shipment.reason for shipment in draft.shipments.values())
    grant = draft.grants[failed.number]
    totals = refund_rules.grant_totals(draft)
    if is_attended or may_be_covered or is_lost or failed.amount > totals.ungranted:
        draft.flag_for_review(Attention.REFUND_UNCLEAR)
    else:
        shipping, by_rate = totals.split(grant.amount, Purpose.from_grant(grant))
        draft.put(grant, state=GrantState.OPEN, shipping=shipping, by_rate=by_rate)
        draft.flag_for_review(Attention.REFUND_FAILED)
        if draft.order.disputes.taken or any(refund.origin is not RefundOrigin.SHOP for refund in refunds):
            draft.flag_for_review(Attention.REFUND_UNCLEAR)  # 2.0.0 offset such amounts differently


def _may_cover_same_items(later: _OldRefund, failed: _OldRefund) -> bool:
    """Return whether `later` is a refund by the shop that may cover the same line or shipping costs as `failed`.

    A refund that is not tied to any item matches everything.
    """
    later_items, failed_items = (
        {line.sku for line in refund.lines} | ({""} if refund.shipping else set()) for refund in (later, failed)
    )
    return later.origin is RefundOrigin.SHOP and (
        not (later_items and failed_items) or bool(later_items & failed_items)
    )


def _grant_unpaid(draft: Draft) -> None:
    """Create a grant for cancelled or returned goods that the shop never refunded.

    Earlier versions skipped the refund if the customer had been repaid through the provider, or a dispute was open. If
    the order ended without a sale, the grant covers the whole remaining amount.
    """
    order = draft.order
    totals = refund_rules.grant_totals(draft)
    purpose = totals.all_remaining(is_cancelled=True)
    amount = totals.ungranted
    is_paused = order.has_open_dispute
    if order.state in _SOLD_STATES:
        external_amount = refund_rules.unassigned_amount(order, list(draft.grants.values())) + order.disputes.open
        purpose = totals.unpaid()
        is_paused = False
        purpose = replace(purpose, lines=tuple(line for line in purpose.lines if not totals.manual_amounts[line.sku]))
        if external_amount + order.disputes.won:
            refund_rules.flag_if_underpaid(draft)  # `rebalance` clears the flag if nothing is under-refunded
        amount = min(amount, purpose.amount, external_amount + order.disputes.won - order.outstanding)
        if amount > 0:
            draft.flag_for_review(Attention.REFUND_UNCLEAR)
    if amount > 0:
        grant = refund_rules.add_grant(draft, GrantOrigin.CANCELLATION, amount, refund_rules.REASON_CANCELLED, purpose)
        if not is_paused:
            draft.transition_part(grant, GrantEvent.OPEN)
            draft.flag_for_review(Attention.REFUND_BY_HAND)


def has_grants_or_returns(record: kvstore.Record) -> bool:
    return b'"grants":' in record.value or b'"returns":' in record.value


async def review_refunds(store: kvstore.Client, record: kvstore.Record) -> Conversion:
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
    return Conversion(finalise(draft), [draft.before.unchanged])
