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
from services.orders.records.restores import Restore
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, refund_rules, staff_rights
from services.orders.rules.bodies import order_of, payment_body, visible, withdrawal_body
from services.orders.rules.draft import Draft, FullOrder
from services.orders.rules.next_steps import turns_of
from services.orders.rules.refund_parts import Granted
from services.orders.rules.withdrawal_rules import withdrawable
from services.shared.problems import Problem
from services.shared.store.records import body_of

Arguments = ParamSpec("Arguments")
T = TypeVar("T")

# A dummy method that matches no existing payment and accepts any amount.
_ANOTHER_METHOD = Method(name="another", title="", flow=PaymentFlow.TOKEN, abilities=frozenset(Ability))
_PAYOUTS = {
    Payout.PROVIDER: OrderAction.RETRY_REFUND,
    Payout.STORE_CREDIT: OrderAction.PAY_AS_CREDIT,
    Payout.OUTSIDE: OrderAction.SETTLE_OUTSIDE,
}


def overview_of(
    found: FullOrder, now_ms: int, restore: Restore, *, is_staff: bool, needs_colleague: bool = False
) -> OverviewBody:
    """Return an order with its parts and the actions currently available to the caller."""
    trials = _Trials(found, now_ms, restore)
    trials.needs_colleague = needs_colleague
    actions = list(_of_customers(trials, is_staff=is_staff))
    if is_staff:
        actions += [*_with_money(trials), *_with_refunds(trials), *_with_goods(trials), *_with_parcels(trials)]
    return OverviewBody(
        order=order_of(found.order),
        payments=[payment_body(visible(one, is_staff=is_staff)) for one in found.payments.values()],
        grants=[body_of(GrantBody, one) for one in found.grants.values()],
        refunds=[body_of(RefundBody, one) for one in found.refunds.values() if one.is_for_customer or is_staff],
        shipments=[body_of(ShipmentBody, visible(one, is_staff=is_staff)) for one in found.shipments.values()],
        returns=[body_of(ReturnBody, visible(one, is_staff=is_staff)) for one in found.returns.values()],
        actions=actions,
        turns=list(turns_of(found)),
        shipping_hold=_shipping_hold(trials, is_staff=is_staff),
        balance=_balance_of(found),
        disputes=found.order.disputes if is_staff else None,
        has_documents=found.order.documents > 0,
        version=found.order.version,
        is_sold_out=found.is_sold_out,
        needs_colleague=needs_colleague,
        withdrawals=[withdrawal_body(one, found.order, is_staff=is_staff) for one in found.order.withdrawals],
        withdrawable=withdrawable(found.order),
    )


def _balance_of(found: FullOrder) -> Balance:
    order, grants = found.order, list(found.grants.values())
    granted, pending, owed = sum(one.amount for one in grants if one.is_valid), order.refunds_pending, order.outstanding
    unassigned = refund_rules.unassigned(order, grants)
    return Balance(order.captured, granted, granted - pending - owed, pending, owed, unassigned)


def to_pack(found: FullOrder, now_ms: int, restore: Restore) -> tuple[LineItem, ...]:
    """Return the units that the warehouse may pack now."""
    return () if found.order.holds else _to_ship(_Trials(found, now_ms, restore))


def packing_slip_of(found: FullOrder, contact: ContactBody | None, now_ms: int, restore: Restore) -> PackingSlipBody:
    """Return the packing slip for the next parcel, or for the latest if everything has shipped."""
    lines = to_pack(found, now_ms, restore)
    is_shipped = not lines and bool(found.shipments) and not any(line.open for line in found.order.lines)
    if is_shipped:
        newest = found.shipments[max(found.shipments)]
        lines = newest.lines or newest.replacements
    ship_to, note, language = (contact.ship_to, contact.note, contact.language) if contact else (None, None, None)
    return PackingSlipBody(order_of(found.order), ship_to, lines, is_shipped, note, language)


class _Trials:
    """Runs rules against throwaway drafts of an order."""

    def __init__(self, found: FullOrder, now_ms: int, restore: Restore) -> None:
        self.found = found
        self.restore = restore
        self._now_ms = now_ms
        self.needs_colleague = False
        self.granted = Granted(found.order, found.grants.values())

    def results(
        self, rule: Callable[Concatenate[Draft, Arguments], T], *arguments: Arguments.args, **options: Arguments.kwargs
    ) -> list[T]:
        """Return the rule's result as a one-element list, or an empty list if the action is not allowed."""
        draft = Draft(self.found, self._now_ms)
        try:
            result = rule(draft, *arguments, **options)
        except Problem:
            return []
        return [] if self.needs_colleague and staff_rights.decides_on_money(self.found, draft) else [result]

    def allows(
        self, rule: Callable[Concatenate[Draft, Arguments], T], *arguments: Arguments.args, **options: Arguments.kwargs
    ) -> bool:
        return bool(self.results(rule, *arguments, **options))


def _of_customers(trials: _Trials, *, is_staff: bool) -> Iterator[ActionBody]:
    if trials.allows(payment_rules.pay, _ANOTHER_METHOD, "", CaptureMode.AUTOMATIC):
        yield ActionBody(OrderAction.PAY)
    if not trials.found.order.is_proved and trials.allows(payment_rules.verify_email):
        yield ActionBody(OrderAction.CONFIRM_EMAIL)
    if trials.allows(cancellation_rules.cancel, ""):
        yield ActionBody(OrderAction.CANCEL)
    if trials.allows(fulfilment_rules.change_address, b"", is_staff=is_staff):
        yield ActionBody(OrderAction.CHANGE_ADDRESS)
    returnable = tuple(LineItem(line.sku, line.returnable) for line in trials.found.order.lines if line.returnable)
    if returnable and trials.allows(fulfilment_rules.request_return, returnable[:1], ""):
        yield ActionBody(OrderAction.REQUEST_RETURN, lines=returnable)


def _with_money(trials: _Trials) -> Iterator[ActionBody]:
    for attempt in trials.found.payments:
        for payment in trials.results(payment_rules.capture, attempt):
            yield ActionBody(OrderAction.CAPTURE, attempt, amount=payment.capture_amount)
        for payment in trials.results(payment_rules.mark_paid, attempt, None, "", "refund"):
            yield ActionBody(OrderAction.MARK_PAID, attempt, amount=payment.captured)
        for payment in trials.results(payment_rules.accept_late, attempt, None, ""):
            yield ActionBody(OrderAction.ACCEPT_LATE, attempt, amount=payment.captured)
    if trials.allows(cancellation_rules.write_off, ""):
        yield ActionBody(OrderAction.WRITE_OFF)
    if trials.allows(Draft.reissue_invoice, b""):
        yield ActionBody(OrderAction.REISSUE_INVOICE)


def _with_refunds(trials: _Trials) -> Iterator[ActionBody]:
    for number, grant in trials.found.grants.items():
        for via, action in _PAYOUTS.items():
            if trials.allows(refund_rules.pay_out, number, via):
                yield ActionBody(action, number, amount=grant.outstanding)
        if trials.allows(refund_rules.withdraw_grant, number, ""):
            yield ActionBody(OrderAction.WITHDRAW_GRANT, number, amount=grant.outstanding)
    for number in trials.found.refunds:
        if trials.allows(refund_rules.mark_failed, number, ""):
            yield ActionBody(OrderAction.MARK_FAILED, number)
    order = trials.found.order
    if trials.allows(refund_rules.refund, None, "", in_addition=True):
        granted = trials.granted
        units = tuple(
            LineItem(line.sku, 0 if line.missed else line.shipped - granted.shipped_units(line))
            for line in order.lines
            if granted.left(line)
        )
        has_parts = order.captured >= order.owed
        yield ActionBody(
            OrderAction.REFUND,
            lines=units if has_parts else (),
            amount=granted.ungranted,
            shipping=granted.shipping_left if has_parts else 0,
        )


def _to_ship(trials: _Trials) -> tuple[LineItem, ...]:
    lines = trials.found.order.lines
    paid = tuple(LineItem(line.sku, count) for line in lines if (count := trials.granted.shippable(line)))
    return paid if paid and not trials.restore.is_open and trials.allows(fulfilment_rules.ship, paid, "", "") else ()


def _with_goods(trials: _Trials) -> Iterator[ActionBody]:
    lines = trials.found.order.lines
    open_lines = [line for line in lines if line.open]
    unshipped = tuple(LineItem(line.sku, line.open) for line in open_lines)
    if paid := _to_ship(trials):
        yield ActionBody(OrderAction.SHIP, lines=paid)
    delivered = tuple(LineItem(line.sku, line.delivered) for line in lines if line.delivered)
    if delivered and not trials.restore.is_open and trials.allows(fulfilment_rules.send_replacement, delivered, "", ""):
        yield ActionBody(OrderAction.SEND_REPLACEMENT, lines=delivered)
    if trials.allows(fulfilment_rules.release):
        yield ActionBody(OrderAction.RELEASE)
    elif unshipped and not trials.found.order.holds and trials.allows(fulfilment_rules.hold_by_hand):
        yield ActionBody(OrderAction.HOLD)
    if unshipped and trials.allows(cancellation_rules.cancel_lines, (LineItem(unshipped[0].sku, 1),), "", (), 0):
        needs_amount = trials.found.has_lost_goods and any(map(trials.granted.needs_decision, open_lines))
        shipping = trials.granted.shipping_due() if needs_amount else 0
        yield ActionBody(OrderAction.CANCEL_LINES, lines=unshipped, shipping=shipping, needs_amount=needs_amount)


def _with_parcels(trials: _Trials) -> Iterator[ActionBody]:
    for number, shipment in trials.found.shipments.items():
        goods = shipment.goods or shipment.replacements
        if trials.allows(fulfilment_rules.change_tracking, number, shipment.carrier, shipment.tracking):
            yield ActionBody(OrderAction.CHANGE_TRACKING, number)
        if trials.allows(fulfilment_rules.deliver, number):
            yield ActionBody(OrderAction.DELIVER, number)
        if trials.allows(fulfilment_rules.lose, number, shipment.goods[:1], ""):
            yield ActionBody(OrderAction.LOSE, number, shipment.goods)
        if trials.allows(fulfilment_rules.take_back, number, (), ""):
            yield ActionBody(OrderAction.TAKE_BACK, number, goods)
    for number, one in trials.found.returns.items():
        if trials.allows(fulfilment_rules.approve_return, number, ""):
            yield ActionBody(OrderAction.APPROVE_RETURN, number)
        if trials.allows(fulfilment_rules.reject_return, number, ""):
            yield ActionBody(OrderAction.REJECT_RETURN, number)
        if trials.allows(fulfilment_rules.receive_return, number, one.awaited_lines[:1], (), 0, ""):
            granted, skus = trials.granted, {item.sku for item in one.awaited_lines}
            needs_amount = any(granted.needs_decision(line) for line in trials.found.order.lines if line.sku in skus)
            yield ActionBody(
                OrderAction.RECEIVE_RETURN, number, one.awaited_lines, 0, granted.shipping_due(), needs_amount
            )
        if trials.allows(fulfilment_rules.close_return, number, ""):
            yield ActionBody(OrderAction.CLOSE_RETURN, number)


def _shipping_hold(trials: _Trials, *, is_staff: bool) -> ShippingHold | None:
    order = trials.found.order
    if is_staff and order.holds:
        return ShippingHold.HELD
    is_unpaid = order.state is OrderState.PENDING_PAYMENT
    if trials.restore.is_in_doubt(order.id) if is_unpaid else is_staff and trials.restore.is_open:
        return ShippingHold.RESTORED
    if not any(line.open and not trials.granted.shippable(line) for line in order.lines):
        return None
    return ShippingHold.DISPUTED if order.disputes.taken and not order.refundable else ShippingHold.REFUNDED
