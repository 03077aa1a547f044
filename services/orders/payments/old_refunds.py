"""Migrates refunds from 1.0.0 and 2.0.0, which had no grants. The migration never initiates a refund.

1. `to_grant` gives each refund a grant with the same number, so that its credit note stays valid. A pending or failed
   refund has no credit note, so its grant starts out withdrawn.

2. `record_debts` opens the grants that the shop clearly owes, and flags the order if a debt is ambiguous.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec
from msgspec.structs import replace

import kvstore
from services.contracts.orders import GrantOrigin, RefundLine, RefundOrigin
from services.contracts.prices import Taxed
from services.contracts.states import GrantEvent, GrantState, OrderState, RefundEvent, RefundState
from services.orders.records.orders import (
    DECODERS,
    MIGRATED_TO_GRANT,
    Grant,
    Order,
    Refund,
    address_key,
    decode_order,
    part_key,
    part_prefix,
)
from services.orders.rules import refund_rules
from services.orders.rules.draft import Draft, full_order, reconcile_soon, settle
from services.orders.rules.reconciliation_rules import reverse, set_disputes
from services.orders.rules.refund_parts import Purpose
from services.shared.store.ids import now_ms
from services.shared.store.migrations import Conversion
from services.shared.store.records import encode

REFUND_UNCLEAR: Final = "refund_unclear"  # an attention code
_WITH_GOODS: Final = (OrderState.CONFIRMED, OrderState.COMPLETED)
_GOODS_GONE: Final = re.compile(rb'"(cancelled|returned)":|"state":"(cancelling|cancelled|expired)"')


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
    is_ours, is_paid = old.origin is RefundOrigin.SHOP, old.state not in (RefundState.PENDING, RefundState.FAILED)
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
    """Return whether an order has no grants despite a refund, a deduction, or a dispute that may have blocked a refund."""
    value = record.value
    is_candidate = b'"refunds":' in value or (b'"disputes":' in value and _GOODS_GONE.search(value) is not None)
    return (is_candidate or b'"withheld":' in value) and b'"grants":' not in value


async def record_debts(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Record what the shop owes for one order. Raises `LookupError` if one of its refunds was skipped as damaged."""
    order = decode_order(record.value)
    order = replace(order, grants=order.refunds)
    parts = {
        kind: [one async for one in store.scan(prefix=part_prefix(kind.machine.noun, order.id))] for kind in DECODERS
    }
    if len(parts[Grant]) != order.refunds:
        raise LookupError("one of the order's refunds has no grant")
    address = await store.get(address_key(order.id))
    draft = Draft(full_order(order, record.mod_revision, parts, address.value if address else b""), now_ms())
    refunds = [msgspec.json.decode(one.value, type=_OldRefund) for one in parts[Refund]]
    withheld = dict(msgspec.json.decode(record.value, type=_OldOrder).withheld)
    draft.set_lines(replace(line, deducted=withheld.get(place, 0)) for place, line in enumerate(order.lines))
    draft.set(shipping_deducted=withheld.get(-1, 0))
    is_attended = order.state in _WITH_GOODS and refund_rules.REFUND_FAILED not in order.attention_codes
    _chargebacks_to_disputes(draft)
    for one in refunds:
        if one.state is RefundState.PENDING:
            _continue(draft, draft.refunds[one.number])
    for one in refunds:
        if one.state is RefundState.FAILED and one.origin is RefundOrigin.SHOP:
            _reopen(draft, one, refunds, is_attended=is_attended)
    _grant_unpaid(draft)
    refund_rules.rebalance(draft)  # pays nothing, because every outstanding grant is open or awaits a dispute
    settle(draft)
    return Conversion(draft.operations(), [draft.unchanged])


def _chargebacks_to_disputes(draft: Draft) -> None:
    """Replace the chargebacks that 1.0.0 recorded as refunds with a dispute, and correct their credit notes."""
    taken = 0
    for one in list(draft.refunds.values()):
        if one.origin is RefundOrigin.CHARGEBACK and one.state is RefundState.SUCCEEDED:
            reverse(draft, one, "now_a_dispute")
            draft.move(draft.grants[one.number], GrantEvent.WITHDRAW, set_off=0)
            taken += one.amount
    if taken:
        set_disputes(draft, taken, 0)
        reconcile_soon(draft, draft.order.live_payment)  # the dispute may already be resolved


def _continue(draft: Draft, pending: Refund) -> None:
    """Approve a pending refund's grant. A refund that was only waiting for staff is replaced by an open grant."""
    grant = draft.grants[pending.number]
    if draft.payments[pending.attempt].flow.is_by_hand and not pending.to_credit:
        draft.move(pending, RefundEvent.FAIL, failure=MIGRATED_TO_GRANT)
        refund_rules.adjust_refunded(draft, pending.attempt, -pending.amount)
        draft.set(refunds_pending=draft.order.refunds_pending - pending.amount)
        draft.put(grant, state=GrantState.OPEN)
        draft.flag_for_review(refund_rules.REFUND_BY_HAND)
    else:
        draft.put(grant, state=GrantState.APPROVED, paid_out=grant.amount)


def _reopen(draft: Draft, failed: _OldRefund, refunds: list[_OldRefund], *, is_attended: bool) -> None:
    """Reopen a failed refund's grant, or flag the order if the debt may have been settled some other way.

    A later refund may have covered it, or staff who cleared the failure may have paid it outside the shop.
    """
    if sum(amount for one in refunds for number, _, amount in one.repeats if number == failed.number) >= failed.amount:
        return
    is_followed = any(one.number > failed.number and _may_repeat(one, failed) for one in refunds)
    is_lost = any(one.missing or one.reason for one in draft.shipments.values())  # its units may have been replaced
    grant, granted = draft.grants[failed.number], refund_rules.grant_totals(draft)
    if is_attended or is_followed or is_lost or failed.amount > granted.ungranted:
        draft.flag_for_review(REFUND_UNCLEAR)
    else:
        shipping, by_rate = granted.split(grant.amount, Purpose.of(grant))
        draft.put(grant, state=GrantState.OPEN, shipping=shipping, by_rate=by_rate)
        draft.flag_for_review(refund_rules.REFUND_FAILED)
        if draft.order.disputes.taken or any(one.origin is not RefundOrigin.SHOP for one in refunds):
            draft.flag_for_review(REFUND_UNCLEAR)  # 2.0.0 offset such amounts differently


def _may_repeat(later: _OldRefund, failed: _OldRefund) -> bool:
    """Return whether `later` is a refund by the shop that may cover the same line or shipping costs as `failed`.

    A refund that is not tied to any item matches everything.
    """
    first, second = ({line.sku for line in one.lines} | ({""} if one.shipping else set()) for one in (later, failed))
    return later.origin is RefundOrigin.SHOP and (not (first and second) or bool(first & second))


def _grant_unpaid(draft: Draft) -> None:
    """Create a grant for cancelled or returned goods that the shop never refunded.

    Earlier versions skipped the refund if the customer had been repaid through the provider, or a dispute was open. If
    the order ended without a sale, the grant covers the whole remaining amount.
    """
    order, granted = draft.order, refund_rules.grant_totals(draft)
    purpose, amount = granted.everything(is_cancelled=True), granted.ungranted
    is_paused = order.has_open_dispute
    if order.state in _WITH_GOODS:
        external = refund_rules.unassigned(order, list(draft.grants.values())) + order.disputes.open
        purpose, is_paused = granted.unpaid(), False
        purpose = replace(purpose, lines=tuple(line for line in purpose.lines if not granted.manual[line.sku]))
        if external + order.disputes.won:
            refund_rules.flag_if_underpaid(draft)  # `balance` clears the flag unless a line is still under-refunded
        amount = min(amount, purpose.amount, external + order.disputes.won - order.outstanding)
        if amount > 0:
            draft.flag_for_review(REFUND_UNCLEAR)
    if amount > 0:
        grant = refund_rules.add_grant(draft, GrantOrigin.CANCELLATION, amount, refund_rules.REASON_CANCELLED, purpose)
        if not is_paused:
            draft.move(grant, GrantEvent.OPEN)
            draft.flag_for_review(refund_rules.REFUND_BY_HAND)
