"""Refund rules. A *grant* records that the shop owes an amount, and a *refund* is a payout of one grant.

Example: a lamp is returned, so 100 is granted and a credit note is issued. The refund fails, leaving the grant open,
and staff pay it as store credit. The order now has one grant, one credit note and two refunds.

1. A cancellation, a received return or a staff decision creates a grant. Its amount, purpose and tax split
   (`refund_parts.py`) never change.
2. The shop refunds a new grant automatically, as soon as no dispute is open.
3. If that refund fails, or the customer paid by transfer or in cash, the grant is open until staff pay or withdraw it.
4. Money that the customer received through a lost dispute or the provider's dashboard is offset against outstanding
   grants, oldest first. Any remainder is offset against later grants.
5. If staff choose to grant less than the price of cancelled or returned goods, the difference is recorded as a
   deduction. Any other shortfall flags the order.

A dashboard refund needs a credit note even if there is no grant to offset. Its remainder therefore gets a *provisional*
grant, which is withdrawn when a later grant absorbs the amount.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from services.contracts import credit
from services.contracts.currencies import format_amount
from services.contracts.orders import (
    SOLD_OUT,
    GrantOrigin,
    HoldReason,
    Payout,
    RefundLine,
    RefundOrigin,
    is_guest,
)
from services.contracts.states import GRANT, REFUND, GrantEvent, GrantState, OrderState, RefundEvent, RefundState
from services.orders.providers.provider import DeclineCode, Operation, request_key
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Attention, Grant, Order, Refund
from services.orders.rules.bodies import awaits_pickup
from services.orders.rules.draft import REFUND_JOB, Draft, job_subject, reconcile_soon, settle
from services.orders.rules.refund_parts import NO_PURPOSE, GrantTotals, Purpose
from services.shared.problems import Problem, field_problem
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work.jobs import queue_of

# Bounded because an order is always read with all its parts. Grants for cancellations may exceed the limit.
GRANTS_MAX: Final = 50
REFUNDS_MAX: Final = 4 * GRANTS_MAX
# Closing a dispute may rewrite every grant in one transaction, which has this much room for them.
_GRANTED_BYTES_MAX: Final = 512 * 1024

# A refund stays pending while the shop's balance at the provider is too low, which can last days for a new account.
_OVERDUE_AFTER_MS: Final = 10 * 24 * 3_600_000
_POLL_INTERVAL_MS: Final = 24 * 3_600_000  # only a fallback for a lost webhook

REASON_CANCELLED: Final = "order_cancelled"
MONEY_CAME_BACK: Final = "money_came_back"
SYSTEM_REASONS: Final = (REASON_CANCELLED, MONEY_CAME_BACK, SOLD_OUT)  # generated codes, not free text


def grant_totals(draft: Draft) -> GrantTotals:
    return GrantTotals(draft.order, draft.grants.values())


# --- grants -----------------------------------------------------------------------------------------------------------


def refund(
    draft: Draft,
    amount: int | None,
    reason: str,
    lines: Sequence[RefundLine] = (),
    shipping: int = 0,
    *,
    to_credit: bool = False,
    in_addition: bool = False,
) -> Grant:
    """Grant a refund for `lines` and `shipping`, or `amount` as goodwill, or by default everything that remains.

    Each line specifies either a number of shipped units or an amount. If another grant is outstanding, staff must
    confirm with `in_addition`. Refunding goods that are ready for pickup puts the order on hold.

    Raises `Problem`: `order_state`, `not_in_order`, `invalid_body`, `amount_too_large`, `too_many_refunds`,
    `refund_outstanding`, and those of `pay_out`.
    """
    order = draft.order
    totals = grant_totals(draft)
    purpose = NO_PURPOSE
    if order.outstanding and not in_addition:
        owed = format_amount(order.outstanding, order.currency)
        raise Problem("refund_outstanding", f"A refund of {owed} is outstanding: pay it first, or set in_addition")
    if order.captured < order.owed and (lines or shipping or order.state is OrderState.CONFIRMED):
        # The tax cannot be determined until it is known which goods were paid for.
        raise Problem("order_state", "The order is not paid in full: cancel the unpaid items or the whole order")
    if lines or shipping:
        if amount is not None:
            raise field_problem("/amount", "not_combinable", "amount cannot be combined with lines or shipping")
        purpose = _build_purpose(draft, lines, shipping)
        # Earlier goodwill may leave less than the units cost. Cap computed amounts, but never those entered by staff.
        is_explicit = shipping or any(line.amount for line in lines)
        amount = purpose.amount if is_explicit else min(purpose.amount, totals.ungranted)
    elif amount is None:
        amount, purpose = totals.ungranted, totals.all_remaining(is_cancelled=False)
    check_grant(draft, amount)
    grant = add_grant(draft, GrantOrigin.STAFF, amount, reason, purpose)
    if awaits_pickup(order) and _covers_uncollected_goods(draft, grant):
        draft.hold(HoldReason.PICKUP_REFUNDED)
    return pay_new_grant(draft, grant.number, to_credit=to_credit)


def _covers_uncollected_goods(draft: Draft, grant: Grant) -> bool:
    """Return whether a new grant refunds an uncollected unit in full, instead of only reducing its price."""
    totals = grant_totals(draft)
    uncollected = {line.sku: line for line in draft.order.lines if line.shipped > line.delivered}
    parts = [part for part in grant.lines if part.sku in uncollected]
    return not totals.ungranted or any(part.quantity or not totals.remaining(uncollected[part.sku]) for part in parts)


def pay_new_grant(draft: Draft, number: int, *, to_credit: bool) -> Grant:
    """Refund a grant that was just added. Raises `Problem` as `pay_out` does."""
    apply_offsets(draft)
    if to_credit and draft.grants[number].outstanding:
        pay_out(draft, number, Payout.STORE_CREDIT)
    rebalance(draft)
    return draft.grants[number]


def _build_purpose(draft: Draft, lines: Sequence[RefundLine], shipping: int) -> Purpose:
    order = draft.order
    totals = grant_totals(draft)

    def check(pointer: str, amount: int, remaining: int, label: str) -> None:
        if not 0 < amount <= remaining:
            detail = f"At most {format_amount(remaining, order.currency)} may still be refunded for {label}"
            raise field_problem(pointer, "amount_too_large", detail, problem="amount_too_large")

    priced_lines: dict[str, RefundLine] = {}
    for position, item in enumerate(lines):
        line = draft.line(item.sku)
        path = f"/lines/{position}"
        if line is None:
            detail = f"The order does not contain {item.sku}"
            raise field_problem(f"{path}/sku", "unknown_product", detail, problem="not_in_order")
        if line.sku in priced_lines:
            raise field_problem(f"{path}/sku", "duplicate", f"{item.sku} is listed twice")
        if bool(item.quantity) == bool(item.amount):
            raise field_problem(path, "not_combinable", "Specify either a quantity or an amount")
        if item.quantity and line.missed:
            detail = f"Some units of {item.sku} did not arrive: first reship them, or cancel them for a refund"
            raise field_problem(f"{path}/quantity", "quantity_too_large", detail, problem="not_in_order")
        if item.quantity > (limit := line.shipped - totals.shipped_units(line)):
            detail = f"Only {limit} shipped unit(s) of {item.sku} can be refunded: cancel unshipped units instead"
            raise field_problem(f"{path}/quantity", "quantity_too_large", detail, problem="not_in_order")
        amount = item.amount or totals.price_of(line, item.quantity)
        if item.amount:
            check(f"{path}/amount", amount, totals.remaining(line), line.sku)
        priced_lines[line.sku] = RefundLine(line.sku, item.quantity, amount)
    if shipping:
        check("/shipping", shipping, totals.shipping_left, "shipping")
    return Purpose(tuple(priced_lines.values()), shipping)


def check_grant(draft: Draft, amount: int) -> None:
    """Check that staff may grant `amount`. Raises `Problem`: `order_state`, `amount_too_large`, `too_many_refunds`."""
    order = draft.order
    remaining = grant_totals(draft).ungranted
    if order.grants >= GRANTS_MAX or len(encode(draft.grants)) > _GRANTED_BYTES_MAX:
        detail = f"An order is limited to {GRANTS_MAX} refunds, and to fewer if they list thousands of lines in all"
        raise Problem("too_many_refunds", detail)
    if not order.captured:
        raise Problem("order_state", "Nothing was captured for this order")
    if not 0 < amount <= remaining:
        limit = format_amount(remaining, order.currency)
        detail = f"At most {limit} may be refunded" if amount else "Nothing is left to refund for these units"
        raise field_problem("/amount", "amount_too_large", detail, problem="amount_too_large")


def resolve_refund_amount(draft: Draft, due: Purpose, chosen: int | None, *, needs_decision: bool) -> int:
    """Return the amount to grant for cancelled or returned goods.

    If `chosen` is less than `due`, record the difference as a deduction. Raises `Problem` `refund_amount_required`.
    """
    if chosen is not None:
        deduct(draft, due, chosen)
        rebalance(draft)
        return chosen
    if needs_decision:
        price = format_amount(due.amount, draft.order.currency)
        detail = f"A refund or replacement may cover these units: specify refund_amount (the full amount is {price})"
        raise field_problem("/refund_amount", "missing", detail, problem="refund_amount_required")
    return min(due.amount, grant_totals(draft).ungranted)


def deduct(draft: Draft, due: Purpose, granted: int = 0) -> None:
    """Record that staff chose to refund only `granted` out of `due`. Call this before adding the grant.

    Example: a lamp that cost 100 is returned and staff grant 40, so 60 is deducted. If they had already granted 30 for
    a scratch, only the remaining 70 is due, but granting 40 still deducts 60. A manual grant is never netted against a
    return, so deducting only 30 would leave a shortfall, which flags the order.
    """
    order = draft.order
    totals = grant_totals(draft)
    paid = due.up_to(granted)
    due_by_sku = {line.sku: line.amount for line in due.lines if line.amount > 0}
    paid_by_sku = {line.sku: line.amount for line in paid.lines}
    lines = []
    for line in order.lines:
        owed = due_by_sku.get(line.sku, 0)
        if owed and owed == totals.remaining(line):  # deduct from the price before manual grants capped it
            owed = max(owed, totals.shortfall(line))
        lines.append(replace(line, deducted=line.deducted + owed - paid_by_sku.get(line.sku, 0)))
    draft.set_lines(lines)
    draft.set(shipping_deducted=order.shipping_deducted + due.shipping - paid.shipping)


def flag_if_underpaid(draft: Draft) -> None:
    if grant_totals(draft).is_underpaid:
        draft.flag_for_review(Attention.REFUND_INCOMPLETE)


def grant_cancelled(draft: Draft, purpose: Purpose, amount: int) -> None:
    """Grant and refund `amount` for cancelled goods, capped at the captured amount not yet granted."""
    if (amount := min(amount, grant_totals(draft).ungranted)) > 0:
        add_grant(draft, GrantOrigin.CANCELLATION, amount, REASON_CANCELLED, purpose)
        rebalance(draft)


def add_grant(
    draft: Draft,
    origin: GrantOrigin,
    amount: int,
    reason: str,
    purpose: Purpose,
    *,
    return_number: int = 0,
    paid_out: int = 0,
    set_off: int = 0,
) -> Grant:
    """Record that the shop owes `amount`, allocated to `purpose`. Any remainder is goodwill.

    The caller must validate the amount first and call `rebalance` afterwards.
    """
    order = draft.order
    purpose = purpose.up_to(amount)
    now_ms = draft.now_ms
    provisional = _provisional_grants(draft) if origin is GrantOrigin.PROVIDER else ()
    shipping, by_rate = grant_totals(draft).split(amount, purpose, provisional)
    draft.set(grants=order.grants + 1)
    state = GRANT.next(None, GrantEvent.APPROVE)
    grant = Grant(order.id, order.grants + 1, state, origin, amount, order.currency, reason, now_ms, now_ms)
    grant = draft.put(
        grant,
        lines=purpose.lines,
        shipping=shipping,
        by_rate=by_rate,
        return_number=return_number,
        paid_out=paid_out,
        set_off=set_off,
    )
    return _update_grant(draft, grant)


def withdraw_grant(draft: Draft, number: int, note: str) -> Grant:
    """Withdraw a grant's outstanding amount, which corrects its credit note.

    A partly settled grant is replaced by one for the settled amount. Raises `Problem`: `not_found`, `order_state`.
    """
    grant = _find_outstanding(draft, number)
    withdrawn = draft.transition_part(grant, GrantEvent.WITHDRAW, note=note, paid_out=0, set_off=0)
    if grant.origin is GrantOrigin.STAFF:  # earlier deductions may have relied on it
        draft.set_lines(replace(line, deducted=0) for line in draft.order.lines)
        draft.set(shipping_deducted=0)
    else:
        deduct(draft, Purpose.from_grant(grant), grant.paid_out + grant.set_off)
    if settled := grant.paid_out + grant.set_off:
        for payout in [payout for payout in draft.refunds.values() if payout.grant == number]:
            draft.put(payout, grant=draft.order.grants + 1)
        purpose = replace(Purpose.from_grant(grant), lines=tuple(replace(line, quantity=0) for line in grant.lines))
        add_grant(
            draft,
            grant.origin,
            settled,
            grant.reason,
            purpose,
            return_number=grant.return_number,
            paid_out=grant.paid_out,
            set_off=grant.set_off,
        )
    flag_if_underpaid(draft)
    rebalance(draft)
    settle(draft)
    return withdrawn


def rebalance(draft: Draft) -> None:
    """Apply rules 2 to 4. Call this after any change to grants, refunds or disputes."""
    apply_offsets(draft)
    for grant in [grant for grant in draft.grants.values() if grant.state is GrantState.APPROVED and grant.outstanding]:
        if draft.payments[draft.order.live_payment].flow.is_manual:
            draft.transition_part(grant, GrantEvent.OPEN)
            draft.flag_for_review(Attention.REFUND_BY_HAND)
        elif not draft.order.has_open_dispute:
            _pay(draft, grant, RefundEvent.REQUEST)
    if not has_open_grant(draft):
        draft.clear_flags(Attention.REFUND_FAILED, Attention.REFUND_BY_HAND)
    if Attention.REFUND_INCOMPLETE in draft.order.attention and not grant_totals(draft).is_underpaid:
        draft.clear_flags(Attention.REFUND_INCOMPLETE)


def has_open_grant(draft: Draft) -> bool:
    return any(grant.state is GrantState.OPEN for grant in draft.grants.values())


def unassigned_amount(order: Order, grants: Sequence[Grant]) -> int:
    """Return the amount from lost disputes and dashboard refunds that no regular grant has absorbed."""
    settled = sum(grant.paid_out + grant.set_off for grant in grants if grant.origin is not GrantOrigin.PROVIDER)
    return order.refunded + order.disputes.lost - settled


def apply_offsets(draft: Draft) -> None:
    """Offset money from lost disputes and dashboard refunds against grants (rule 4), or undo that if it has returned.

    Example: grants of 30 and 50 are outstanding, and 100 is refunded in the dashboard. That settles both, and the other
    20 gets a provisional grant. If 40 of the 100 then returns to the shop, the provisional grant is withdrawn, and the
    newer grant is reopened with 20 outstanding.
    """
    grants = [grant for grant in draft.grants.values() if grant.origin is not GrantOrigin.PROVIDER]
    unassigned = unassigned_amount(draft.order, grants)
    if unassigned < 0:
        _reverse_offsets(draft, grants, -unassigned)
        remainder = 0
    else:
        remainder = _offset_against(draft, grants, unassigned)
    # Lost disputes need no credit note, so they are excluded from the provisional grant.
    _update_provisional_grants(draft, max(0, remainder - draft.order.disputes.lost))


def _offset_against(draft: Draft, grants: Sequence[Grant], amount: int) -> int:
    """Settle outstanding grants with `amount`, oldest first, and return the remainder."""
    for grant in grants:
        if share := min(amount, grant.outstanding):
            _update_grant(draft, grant, set_off_delta=share)
            amount -= share
    return amount


def _reverse_offsets(draft: Draft, grants: Sequence[Grant], amount: int) -> None:
    """Take back `amount` of the grants' offsets, newest first, which reopens them."""
    for grant in reversed(grants):
        if share := min(amount, grant.set_off):
            _update_grant(draft, grant, set_off_delta=-share)
            amount -= share


def _update_provisional_grants(draft: Draft, total: int) -> None:
    """Make the provisional grants add up to `total`. A grant cannot shrink, so a lower total replaces them all."""
    if total < sum(grant.amount for grant in _provisional_grants(draft)):
        for grant in _provisional_grants(draft):
            draft.transition_part(grant, GrantEvent.WITHDRAW, set_off=0)
    if uncovered := total - sum(grant.amount for grant in _provisional_grants(draft)):
        add_grant(
            draft, GrantOrigin.PROVIDER, uncovered, HoldReason.REFUNDED_AT_PROVIDER.value, NO_PURPOSE, set_off=uncovered
        )


def _provisional_grants(draft: Draft) -> list[Grant]:
    return [grant for grant in draft.grants.values() if grant.origin is GrantOrigin.PROVIDER and grant.is_valid]


def _find_outstanding(draft: Draft, number: int) -> Grant:
    grant = draft.find(Grant, number)
    if not grant.outstanding:
        raise Problem("order_state", "This grant is already paid, being paid, or withdrawn")
    return grant


def _update_grant(draft: Draft, before: Grant, *, paid_out_delta: int = 0, set_off_delta: int = 0) -> Grant:
    """Update a grant's settled amounts, and its state to match. Reopening it flags the order as `refund_failed`."""
    after = replace(before, paid_out=before.paid_out + paid_out_delta, set_off=before.set_off + set_off_delta)
    event = None
    if after.outstanding > before.outstanding:
        event = GrantEvent.OPEN
        draft.flag_for_review(Attention.REFUND_FAILED)
    elif not after.outstanding:
        is_paying = any(
            payout.grant == after.number and payout.state is RefundState.PENDING for payout in draft.refunds.values()
        )
        event = GrantEvent.APPROVE if is_paying else GrantEvent.SETTLE
    return draft.transition_part(after, event) if event and GRANT.allows(after.state, event) else draft.put(after)


# --- payouts ----------------------------------------------------------------------------------------------------------


def pay_out(draft: Draft, number: int, via: Payout, note: str = "") -> Refund:
    """Pay a grant's outstanding amount, or record that staff paid it outside the shop.

    Raises `Problem`: `not_found`, `order_state`, `too_many_refunds`, `customer_erased`, `payment_method_unavailable`.
    """
    grant = _find_outstanding(draft, number)
    order = draft.order
    if order.refunds >= REFUNDS_MAX:
        raise Problem("too_many_refunds", f"An order may have at most {REFUNDS_MAX} payouts: withdraw the grant")
    if grant.outstanding > order.refundable:
        raise Problem("order_state", "This amount is disputed: wait until the dispute is decided")
    if via is Payout.PROVIDER and draft.payments[order.live_payment].flow.is_manual:
        raise Problem("payment_method_unavailable", "This payment has no provider: send the money yourself")
    if via is Payout.STORE_CREDIT and order.is_test:
        raise Problem("payment_method_unavailable", "A test payment cannot become store credit: refund it instead")
    if via is Payout.STORE_CREDIT and is_guest(order.user_id):
        raise Problem("payment_method_unavailable", "Guests cannot receive store credit: refund the payment instead")
    if via is Payout.STORE_CREDIT and order.forget_by_ms:
        raise Problem("customer_erased", "An erased account cannot receive store credit: refund the payment instead")
    event = RefundEvent.SETTLE_OUTSIDE if via is Payout.OUTSIDE else RefundEvent.REQUEST
    payout = _pay(draft, grant, event, note=note, to_credit=via is Payout.STORE_CREDIT)
    rebalance(draft)
    settle(draft)
    return payout


def _pay(draft: Draft, grant: Grant, event: RefundEvent, *, note: str = "", to_credit: bool = False) -> Refund:
    payout = add_refund(
        draft, event, grant.outstanding, grant.reason, grant=grant.number, note=note, to_credit=to_credit
    )
    if payout.state is RefundState.PENDING:
        draft.set(refunds_pending=draft.order.refunds_pending + payout.amount)
        draft.schedule(REFUND_JOB, job_subject(payout.order_id, payout.number))
    _update_grant(draft, grant, paid_out_delta=payout.amount)
    return payout


def add_refund(
    draft: Draft,
    event: RefundEvent,
    amount: int,
    reason: str,
    *,
    grant: int = 0,
    note: str = "",
    origin: RefundOrigin = RefundOrigin.SHOP,
    to_credit: bool = False,
) -> Refund:
    """Add a refund to the live payment, the only one that can hold captured money. `event` sets the initial state."""
    order = draft.order
    now_ms = draft.now_ms
    number = order.refunds + 1
    attempt = order.live_payment
    state = REFUND.next(None, event)
    draft.set(refunds=number)
    adjust_refunded(draft, attempt, amount)
    key = request_key(order.id, attempt, Operation.REFUND, number)
    payout = Refund(order.id, number, attempt, state, amount, order.currency, reason, key, now_ms, now_ms)
    return draft.put(payout, grant=grant, note=note, origin=origin, to_credit=to_credit)


def adjust_refunded(draft: Draft, attempt: int, amount: int) -> None:
    """Add `amount` to the refunded totals of a payment and its order. It is negative for a reversal."""
    payment = draft.payments[attempt]
    draft.put(payment, refunded=payment.refunded + amount)
    draft.set(refunded=draft.order.refunded + amount)


def refund_still_pending(draft: Draft, number: int) -> None:
    """Schedule a pending refund's next daily poll, and flag the order if the refund is overdue.

    Polls are due whole days after the refund's creation, so a webhook or a retry cannot start a second series.
    """
    age_ms = draft.now_ms - draft.find(Refund, number).created_ms
    due_ms = draft.now_ms + _POLL_INTERVAL_MS - age_ms % _POLL_INTERVAL_MS
    draft.schedule(REFUND_JOB, job_subject(draft.order.id, number), at_ms=due_ms)
    if _has_overdue_refund(draft):
        draft.flag_for_review(Attention.REFUND_OVERDUE)


def _has_overdue_refund(draft: Draft) -> bool:
    """Return whether a refund has been pending for too long, or was dated far ahead by a wrong clock."""
    return any(
        payout.state is RefundState.PENDING and abs(draft.now_ms - payout.created_ms) >= _OVERDUE_AFTER_MS
        for payout in draft.refunds.values()
    )


def _end_pending(draft: Draft, payout: Refund) -> None:
    """Update the order after a pending refund has succeeded or failed."""
    draft.set(refunds_pending=draft.order.refunds_pending - payout.amount)
    if not _has_overdue_refund(draft):
        draft.clear_flags(Attention.REFUND_OVERDUE)


def refund_succeeded(draft: Draft, number: int, provider_id: str) -> None:
    payout = draft.transition_part(draft.find(Refund, number), RefundEvent.SUCCEED, provider_id=provider_id)
    _end_pending(draft, payout)
    _update_grant(draft, draft.grants[payout.grant])
    hold_if_refunded_twice(draft)
    reconcile_soon(draft, payout.attempt)
    settle(draft)


def refund_failed(draft: Draft, number: int, code: str) -> None:
    """Record a failed refund and reopen its grant. This can happen days after the provider reported success."""
    before = draft.find(Refund, number)
    draft.transition_part(before, RefundEvent.FAIL, failure=code)
    adjust_refunded(draft, before.attempt, -before.amount)
    if before.state is RefundState.PENDING:
        _end_pending(draft, before)
    grant = draft.grants[before.grant]
    _update_grant(draft, grant, paid_out_delta=-before.amount)
    rebalance(draft)
    reconcile_soon(draft, before.attempt)
    settle(draft)


def mark_failed(draft: Draft, number: int, note: str) -> Refund:
    """Record that a refund marked as paid did not arrive. Raises `Problem`: `not_found`, `order_state`."""
    payout = draft.find(Refund, number)
    # Up to 2.0.0, manual refunds were stored in the `succeeded` state.
    is_manual = draft.payments[payout.attempt].flow.is_manual and not payout.to_credit
    # Only `record_outcome` lets a refund succeed without an id from the provider.
    is_unconfirmed = payout.origin is RefundOrigin.SHOP and not (payout.provider_id or payout.to_credit)
    is_marked_succeeded = payout.state is RefundState.SUCCEEDED and (is_manual or is_unconfirmed)
    if not (payout.state is RefundState.SETTLED_OUTSIDE or is_marked_succeeded):
        raise Problem("order_state", "Only a refund that staff have marked as paid can be marked as failed")
    refund_failed(draft, number, DeclineCode.REFUND_FAILED)
    if is_marked_succeeded and not is_manual:
        draft.reconcile_without_retry(payout.attempt)  # as in `record_outcome`
    return draft.put(draft.refunds[number], note=note)


def stuck_refunds(snapshot: FullOrder) -> dict[int, str]:
    """Return `{refund number: charge id}` for the refunds whose outcome an admin may record.

    Store credit is excluded, because its ledger is the shop's own, so a retry can always determine the outcome.
    """
    charges = {}
    for number in snapshot.dead_letters:
        payout = snapshot.refunds[number]
        payment = snapshot.payments[payout.attempt]
        if not payout.to_credit and payment.provider != credit.PROVIDER:
            charges[number] = payment.charge
    return charges


def record_outcome(draft: Draft, number: int, *, has_succeeded: bool) -> Refund:
    """Record what an admin saw at the provider. Raises `Problem`: `not_found`, `order_state`."""
    payout = draft.find(Refund, number)
    if number not in stuck_refunds(draft.before):
        raise Problem("order_state", "The refund must be pending at an external provider, and its job must be parked")
    if has_succeeded:
        refund_succeeded(draft, number, payout.provider_id)
    else:
        refund_failed(draft, number, DeclineCode.REFUND_FAILED)
    draft.reconcile_without_retry(payout.attempt)  # retries would only end in another dead letter
    queue = queue_of(Service.ORDERS)
    codes = {parked: queue.read_parked(record).code for parked, record in draft.before.dead_letters.items()}
    code = codes.pop(number)
    if code not in codes.values():
        draft.clear_flags(code)
    return draft.refunds[number]


def hold_if_refunded_twice(draft: Draft) -> None:
    """Put the order on hold if the same money was both refunded and charged back."""
    order = draft.order
    if order.refunded - order.refunds_pending + order.disputes.taken > order.captured:
        draft.hold(HoldReason.GIVEN_TWICE)
