"""Computes the actions available on an order, so that clients need not duplicate its rules.

An action is available if a dry run of its rule succeeds. The work is bounded, because an order has a limited number of
parts. Stock is not read, so reshipping lost units or accepting a late transfer may still fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Concatenate, ParamSpec, TypeVar

from services.contracts.orders import (
    ActionBody,
    Balance,
    CaptureMode,
    ContactBody,
    GrantBody,
    LineItem,
    OrderAction,
    OverviewBody,
    PackingSlipBody,
    PaymentFlow,
    Payout,
    RefundBody,
    ReturnBody,
    ShipmentBody,
    ShippingHold,
)
from services.contracts.states import OrderState
from services.orders.providers.provider import Ability, Method
from services.orders.records.full_order import FullOrder
from services.orders.records.restores import Restore
from services.orders.rules import (
    cancellation_rules,
    fulfilment_rules,
    payment_rules,
    refund_rules,
    replacements,
    staff_permissions,
)
from services.orders.rules.bodies import awaits_pickup, build_order_body, payment_body, redact_part, withdrawal_body
from services.orders.rules.draft import Draft
from services.orders.rules.next_steps import pending_steps
from services.orders.rules.refund_parts import GrantTotals
from services.orders.rules.withdrawal_rules import withdrawable
from services.shared.problems import Problem
from services.shared.store.records import body_of

Arguments = ParamSpec("Arguments")
T = TypeVar("T")

# A dummy method that matches no existing payment and accepts any amount.
_DUMMY_METHOD = Method(name="another", title="", flow=PaymentFlow.TOKEN, abilities=frozenset(Ability))
_PAYOUTS = {
    Payout.PROVIDER: OrderAction.RETRY_REFUND,
    Payout.STORE_CREDIT: OrderAction.PAY_AS_CREDIT,
    Payout.OUTSIDE: OrderAction.SETTLE_OUTSIDE,
}


def build_overview(
    snapshot: FullOrder, now_ms: int, restore: Restore, *, is_staff: bool, needs_colleague: bool = False
) -> OverviewBody:
    """Return an order with its parts and the actions currently available to the caller."""
    dry_run = _DryRun(snapshot, now_ms, restore)
    dry_run.needs_colleague = needs_colleague
    actions = list(_customer_actions(dry_run, is_staff=is_staff))
    if is_staff:
        actions += [
            *_payment_actions(dry_run),
            *_refund_actions(dry_run),
            *_fulfilment_actions(dry_run),
            *_shipment_and_return_actions(dry_run),
        ]
    return OverviewBody(
        order=build_order_body(snapshot.order),
        payments=[payment_body(redact_part(payment, is_staff=is_staff)) for payment in snapshot.payments.values()],
        grants=[body_of(GrantBody, grant) for grant in snapshot.grants.values()],
        refunds=[
            body_of(RefundBody, refund) for refund in snapshot.refunds.values() if refund.is_for_customer or is_staff
        ],
        shipments=[
            body_of(ShipmentBody, redact_part(parcel, is_staff=is_staff)) for parcel in snapshot.shipments.values()
        ],
        returns=[body_of(ReturnBody, redact_part(return_, is_staff=is_staff)) for return_ in snapshot.returns.values()],
        actions=actions,
        turns=list(pending_steps(snapshot)),
        shipping_hold=_shipping_hold(dry_run, is_staff=is_staff),
        balance=_build_balance(snapshot),
        disputes=snapshot.order.disputes if is_staff else None,
        has_documents=snapshot.order.documents > 0,
        version=snapshot.order.version,
        is_sold_out=snapshot.is_sold_out,
        needs_colleague=needs_colleague,
        withdrawals=[
            withdrawal_body(withdrawal, snapshot.order, is_staff=is_staff) for withdrawal in snapshot.order.withdrawals
        ],
        withdrawable=withdrawable(snapshot),
        is_restored=restore.has_restored(snapshot.order.id),
    )


def _build_balance(snapshot: FullOrder) -> Balance:
    order = snapshot.order
    grants = list(snapshot.grants.values())
    granted = sum(grant.amount for grant in grants if grant.is_valid)
    pending = order.refunds_pending
    owed = order.outstanding
    unassigned = refund_rules.unassigned_amount(order, grants)
    return Balance(order.captured, granted, granted - pending - owed, pending, owed, unassigned)


def lines_to_pack(snapshot: FullOrder, now_ms: int, restore: Restore) -> tuple[LineItem, ...]:
    """Return the units that the warehouse may pack now."""
    return () if snapshot.order.holds else _shippable_lines(_DryRun(snapshot, now_ms, restore))


def build_packing_slip(
    snapshot: FullOrder, contact: ContactBody | None, now_ms: int, restore: Restore, number: int | None = None
) -> PackingSlipBody:
    """Return the packing slip for shipment `number`: by default the next one, or the latest if all have shipped."""
    if number is None and not any(line.open for line in snapshot.order.lines):
        number = max(snapshot.shipments, default=None)
    shipment = snapshot.shipments.get(number) if number else None
    if shipment is not None:
        lines = shipment.lines or shipment.replacements
    else:
        lines = () if number else lines_to_pack(snapshot, now_ms, restore)
    is_shipped = shipment is not None
    is_replacement = shipment is not None and bool(shipment.replacements)
    ship_to, note, language = (contact.ship_to, contact.note, contact.language) if contact else (None, None, None)
    return PackingSlipBody(build_order_body(snapshot.order), ship_to, lines, is_shipped, note, language, is_replacement)


class _DryRun:
    def __init__(self, snapshot: FullOrder, now_ms: int, restore: Restore) -> None:
        self.snapshot = snapshot
        self.restore = restore
        self._now_ms = now_ms
        self.needs_colleague = False
        self.grant_totals = GrantTotals(snapshot.order, snapshot.grants.values())

    def results(
        self, rule: Callable[Concatenate[Draft, Arguments], T], *arguments: Arguments.args, **options: Arguments.kwargs
    ) -> list[T]:
        """Return the rule's result as a one-element list, or an empty list if the action is not allowed."""
        draft = Draft(self.snapshot, self._now_ms)
        try:
            result = rule(draft, *arguments, **options)
        except Problem:
            return []
        return (
            [] if self.needs_colleague and staff_permissions.is_financial_decision(self.snapshot, draft) else [result]
        )

    def allows(
        self, rule: Callable[Concatenate[Draft, Arguments], T], *arguments: Arguments.args, **options: Arguments.kwargs
    ) -> bool:
        return bool(self.results(rule, *arguments, **options))


def _customer_actions(dry_run: _DryRun, *, is_staff: bool) -> Iterator[ActionBody]:
    if dry_run.allows(payment_rules.pay, _DUMMY_METHOD, "", CaptureMode.AUTOMATIC):
        yield ActionBody(OrderAction.PAY)
    if not dry_run.snapshot.order.is_proved and dry_run.allows(payment_rules.verify_email):
        yield ActionBody(OrderAction.CONFIRM_EMAIL)
    if dry_run.allows(cancellation_rules.cancel, ""):
        yield ActionBody(OrderAction.CANCEL)
    if dry_run.allows(fulfilment_rules.change_address, b"", is_staff=is_staff):
        yield ActionBody(OrderAction.CHANGE_ADDRESS)
    returnable = tuple(LineItem(line.sku, line.returnable) for line in dry_run.snapshot.order.lines if line.returnable)
    if returnable and dry_run.allows(fulfilment_rules.request_return, returnable[:1], ""):
        yield ActionBody(OrderAction.REQUEST_RETURN, lines=returnable)


def _payment_actions(dry_run: _DryRun) -> Iterator[ActionBody]:
    for attempt in dry_run.snapshot.payments:
        for payment in dry_run.results(payment_rules.capture, attempt):
            yield ActionBody(OrderAction.CAPTURE, attempt, amount=payment.capture_amount)
        for payment in dry_run.results(payment_rules.mark_paid, attempt, None, "", "refund"):
            yield ActionBody(OrderAction.MARK_PAID, attempt, amount=payment.captured)
        for payment in dry_run.results(payment_rules.accept_late, attempt, None, ""):
            yield ActionBody(OrderAction.ACCEPT_LATE, attempt, amount=payment.captured)
    if dry_run.allows(cancellation_rules.write_off, ""):
        yield ActionBody(OrderAction.WRITE_OFF)
    if dry_run.allows(Draft.reissue_invoice, b""):
        yield ActionBody(OrderAction.REISSUE_INVOICE)


def _refund_actions(dry_run: _DryRun) -> Iterator[ActionBody]:
    for number, grant in dry_run.snapshot.grants.items():
        for via, action in _PAYOUTS.items():
            if dry_run.allows(refund_rules.pay_out, number, via):
                yield ActionBody(action, number, amount=grant.outstanding)
        if dry_run.allows(refund_rules.withdraw_grant, number, ""):
            yield ActionBody(OrderAction.WITHDRAW_GRANT, number, amount=grant.outstanding)
    for number in dry_run.snapshot.refunds:
        if dry_run.allows(refund_rules.mark_failed, number, ""):
            yield ActionBody(OrderAction.MARK_FAILED, number)
    order = dry_run.snapshot.order
    if dry_run.allows(refund_rules.refund, None, "", in_addition=True):
        totals = dry_run.grant_totals
        units = tuple(
            LineItem(line.sku, 0 if line.missed else line.shipped - totals.shipped_units(line))
            for line in order.lines
            if totals.remaining(line)
        )
        is_fully_paid = order.captured >= order.owed
        yield ActionBody(
            OrderAction.REFUND,
            lines=units if is_fully_paid else (),
            amount=totals.ungranted,
            shipping=totals.shipping_left if is_fully_paid else 0,
        )


def _shippable_lines(dry_run: _DryRun) -> tuple[LineItem, ...]:
    lines = dry_run.snapshot.order.lines
    paid_lines = tuple(LineItem(line.sku, count) for line in lines if (count := dry_run.grant_totals.shippable(line)))
    return (
        paid_lines
        if paid_lines and not dry_run.restore.is_open and dry_run.allows(fulfilment_rules.ship, paid_lines, "", "")
        else ()
    )


def _fulfilment_actions(dry_run: _DryRun) -> Iterator[ActionBody]:
    lines = dry_run.snapshot.order.lines
    open_lines = [line for line in lines if line.open]
    unshipped = tuple(LineItem(line.sku, line.open) for line in open_lines)
    if shippable_lines := _shippable_lines(dry_run):
        yield ActionBody(OrderAction.SHIP, lines=shippable_lines)
    replaceable = tuple(LineItem(sku, count) for sku, count in dry_run.grant_totals.replaceable_units().items())
    if (
        replaceable
        and not dry_run.restore.is_open
        and dry_run.allows(fulfilment_rules.send_replacement, replaceable, "", "")
    ):
        yield ActionBody(OrderAction.SEND_REPLACEMENT, lines=replaceable)
    can_be_stopped = unshipped or awaits_pickup(dry_run.snapshot.order)
    if dry_run.allows(fulfilment_rules.release):
        yield ActionBody(OrderAction.RELEASE)
    elif can_be_stopped and not dry_run.snapshot.order.holds and dry_run.allows(fulfilment_rules.hold_manually):
        yield ActionBody(OrderAction.HOLD)
    if unshipped and dry_run.allows(cancellation_rules.cancel_lines, (LineItem(unshipped[0].sku, 1),), "", (), 0):
        needs_amount = dry_run.snapshot.has_lost_goods and any(map(dry_run.grant_totals.needs_decision, open_lines))
        needs_amount |= replacements.is_shipping_in_doubt(dry_run.snapshot, dry_run.grant_totals, unshipped)
        shipping = dry_run.grant_totals.shipping_due() if needs_amount else 0
        missing = tuple(LineItem(line.sku, line.unheld) for line in open_lines if line.unheld)
        yield ActionBody(
            OrderAction.CANCEL_LINES, lines=unshipped, shipping=shipping, needs_amount=needs_amount, missing=missing
        )


def _shipment_and_return_actions(dry_run: _DryRun) -> Iterator[ActionBody]:
    for number, shipment in dry_run.snapshot.shipments.items():
        goods = shipment.goods or shipment.replacements
        if dry_run.allows(fulfilment_rules.change_tracking, number, shipment.carrier, shipment.tracking):
            yield ActionBody(OrderAction.CHANGE_TRACKING, number)
        if dry_run.allows(fulfilment_rules.deliver, number):
            yield ActionBody(OrderAction.DELIVER, number)
        if dry_run.allows(fulfilment_rules.mark_lost, number, shipment.goods[:1], ""):
            yield ActionBody(OrderAction.LOSE, number, shipment.goods)
        if dry_run.allows(fulfilment_rules.take_back, number, (), ""):
            yield ActionBody(OrderAction.TAKE_BACK, number, goods)
    for number, return_ in dry_run.snapshot.returns.items():
        if dry_run.allows(fulfilment_rules.approve_return, number, ""):
            yield ActionBody(OrderAction.APPROVE_RETURN, number)
        if dry_run.allows(fulfilment_rules.reject_return, number, ""):
            yield ActionBody(OrderAction.REJECT_RETURN, number)
        if dry_run.allows(fulfilment_rules.receive_return, number, return_.awaited_lines[:1], (), 0, ""):
            totals, skus = dry_run.grant_totals, {item.sku for item in return_.awaited_lines}
            needs_amount = any(totals.needs_decision(line) for line in dry_run.snapshot.order.lines if line.sku in skus)
            needs_amount |= replacements.return_needs_amount(dry_run.snapshot, totals, return_.awaited_lines)
            yield ActionBody(
                OrderAction.RECEIVE_RETURN, number, return_.awaited_lines, 0, totals.shipping_due(), needs_amount
            )
        if dry_run.allows(fulfilment_rules.close_return, number, ""):
            yield ActionBody(OrderAction.CLOSE_RETURN, number)


def _shipping_hold(dry_run: _DryRun, *, is_staff: bool) -> ShippingHold | None:
    order = dry_run.snapshot.order
    if order.may_have_been_paid:
        return ShippingHold.RESTORED
    if is_staff and order.holds:
        return ShippingHold.HELD
    is_unpaid = order.state is OrderState.PENDING_PAYMENT
    awaits_confirmation = dry_run.restore.is_in_doubt(order.id) if is_unpaid else (is_staff and dry_run.restore.is_open)
    if awaits_confirmation:
        return ShippingHold.RESTORED
    if not any(line.open and not dry_run.grant_totals.shippable(line) for line in order.lines):
        return None
    return ShippingHold.DISPUTED if order.disputes.taken and not order.refundable else ShippingHold.REFUNDED
