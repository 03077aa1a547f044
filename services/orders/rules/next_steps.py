"""Computes an order's next steps and who is responsible for each.

The storefront displays them, and `notifications.py` triggers emails when they change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Protocol

from services.contracts.orders import PaymentFlow, Step, Turn
from services.contracts.states import AWAITING_PROVIDER, GrantState, OrderState, RefundState, ShipmentState
from services.orders.records.orders import Grant, Order, Payment, Refund, Return, ReturnWait, Shipment


class OrderWithParts(Protocol):
    """An order with its parts, before or after a change."""

    @property
    def order(self) -> Order: ...
    @property
    def payments(self) -> Mapping[int, Payment]: ...
    @property
    def grants(self) -> Mapping[int, Grant]: ...
    @property
    def refunds(self) -> Mapping[int, Refund]: ...
    @property
    def shipments(self) -> Mapping[int, Shipment]: ...
    @property
    def returns(self) -> Mapping[int, Return]: ...
    @property
    def has_address(self) -> bool: ...


def pending_steps(snapshot: OrderWithParts) -> Iterator[Turn]:
    order = snapshot.order
    payment = snapshot.payments.get(snapshot.order.payments)
    if payment is not None and payment.state in AWAITING_PROVIDER:
        yield Turn(Step.PROCESS_PAYMENT, payment.attempt)
    elif order.waits_for_stock:
        yield Turn(Step.RESTOCK)
    elif order.state is OrderState.PENDING_PAYMENT:
        is_transfer = payment is not None and payment.flow is PaymentFlow.TRANSFER and payment.instructions
        yield Turn(Step.TRANSFER if is_transfer else Step.PAY, order.payments)
    elif order.state is OrderState.CONFIRMED:
        if order.captured < order.total and order.captured < order.owed and not order.is_due_on_delivery:
            yield Turn(Step.CAPTURE)
        elif any(line.open for line in order.lines):
            yield Turn(Step.SHIP if snapshot.has_address else Step.GIVE_ADDRESS)
    if order.is_due_on_delivery:
        yield Turn(Step.COLLECT_CASH)
    if snapshot.shipments or snapshot.returns or snapshot.refunds or snapshot.grants:
        yield from _after_sale_steps(snapshot)


def _after_sale_steps(snapshot: OrderWithParts) -> Iterator[Turn]:
    for number, shipment in snapshot.shipments.items():
        if shipment.state is ShipmentState.SHIPPED and not shipment.replacements:
            yield Turn(Step.DELIVER, number)
    for number, return_ in snapshot.returns.items():
        if return_.waits_for is not None:
            yield Turn(Step.DECIDE_RETURN if return_.waits_for is ReturnWait.DECISION else Step.SEND_GOODS_BACK, number)
    for number, refund in snapshot.refunds.items():
        if refund.state is RefundState.PENDING:
            yield Turn(Step.PROCESS_REFUND, number)
    for number, grant in snapshot.grants.items():
        if grant.state is GrantState.OPEN:
            yield Turn(Step.SEND_REFUND, number)
