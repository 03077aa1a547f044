"""Which mails a change of an order causes. The change's transaction writes a job for each, so none is lost.

A job has no personal data. `services/orders/mails/` sends the mail.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final, Protocol

import kvstore
from services.contracts.orders import PaymentFlow
from services.contracts.states import OrderState, RefundState, ShipmentState
from services.orders.order.records import Order, Payment, Refund, Shipment
from services.shared.store.owners import Service
from services.shared.work import jobs

_GIVEN_BACK: Final = (RefundState.SUCCEEDED, RefundState.SETTLED_OUTSIDE)


class OrderMail(StrEnum):
    """The kinds of mails. Each is the name of a template."""

    RECEIVED = "order-received"
    PAYMENT_DUE = "order-payment-due"
    PAID = "order-paid"
    SHIPPED = "order-shipped"
    REFUNDED = "order-refunded"
    REFUND_FAILED = "order-refund-failed"


class WithParts(Protocol):
    """An order with its parts, before or after a change."""

    @property
    def order(self) -> Order: ...
    @property
    def payments(self) -> Mapping[int, Payment]: ...
    @property
    def refunds(self) -> Mapping[int, Refund]: ...
    @property
    def shipments(self) -> Mapping[int, Shipment]: ...


def mail_job(order: Order, kind: OrderMail, number: int = 0) -> kvstore.Put:
    """Return the job of a mail. `number` is that of the payment, shipment or refund that the mail is about."""
    # The subject makes the Message-ID, and mailboxes drop a second mail with the same. A new tracking adds no event.
    subject = f"{order.id}-{order.events + order.changes}-{kind}-{number}"
    return jobs.put(Service.ORDERS, jobs.MAIL_JOB, subject, order=order.id, mail=kind, number=number)


def mail_jobs(before: WithParts, after: WithParts) -> list[kvstore.Put]:
    """Return the jobs of the mails about a change."""
    return [mail_job(after.order, kind, number) for kind, number in _news(before, after)]


def is_outdated(now: WithParts, kind: OrderMail, number: int) -> bool:
    """Return whether a mail that is late would say something wrong about money."""
    if kind is OrderMail.PAYMENT_DUE:
        return now.payments[number].is_unwanted or not now.payments[number].instructions
    if kind in (OrderMail.REFUNDED, OrderMail.REFUND_FAILED):
        return (now.refunds[number].state in _GIVEN_BACK) != (kind is OrderMail.REFUNDED)
    return False


def _news(before: WithParts, after: WithParts) -> Iterator[tuple[OrderMail, int]]:
    if _has_become_paid(before, after):
        yield OrderMail.PAID, 0
    for number, payment in after.payments.items():
        if payment.instructions and not (number in before.payments and before.payments[number].instructions):
            yield OrderMail.PAYMENT_DUE, number
    for number, shipment in after.shipments.items():
        was = before.shipments.get(number)
        if was is None or (shipment.state is ShipmentState.SHIPPED and shipment.tracking not in ("", was.tracking)):
            yield OrderMail.SHIPPED, number
    for number, refund in after.refunds.items():
        if not refund.is_for_customer:
            continue
        was_given_back = number in before.refunds and before.refunds[number].state in _GIVEN_BACK
        if was_given_back != (refund.state in _GIVEN_BACK):
            yield OrderMail.REFUND_FAILED if was_given_back else OrderMail.REFUNDED, number


def _has_become_paid(before: WithParts, after: WithParts) -> bool:
    """A payment confirms an order. Only cash on delivery confirms it long before the money comes."""
    order = after.order
    if order.live_payment and after.payments[order.live_payment].flow is PaymentFlow.ON_DELIVERY:
        return before.order.captured == 0 < order.captured
    return before.order.state is OrderState.PENDING_PAYMENT and order.state is OrderState.CONFIRMED
