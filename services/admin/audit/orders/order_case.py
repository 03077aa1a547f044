"""`OrderRecords`, the input to the order checks: one order with all its related records."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.admin.audit.findings import Checks
from services.orders.checkout.carts import Cart
from services.orders.records.orders import EventRecord, Grant, Order, OrderLine, Payment, Refund, Return, Shipment


class DurableJobs(Struct, frozen=True):
    """The names (`kind/subject`) of all scheduled and dead-lettered jobs.

    Memory use is about 100 bytes per unpaid order, unfinished payment and unfinished refund.
    """

    due: frozenset[str]
    dead_lettered: frozenset[str]

    def has(self, kind: str, subject: str) -> bool:
        name = f"{kind}/{subject}"
        return name in self.due or name in self.dead_lettered


class OrderRecords(Struct, frozen=True):
    """An order, its child records in key order, and the other records that must be consistent with it.

    - `attention_entry`: its entry in the index of orders that need attention, if any.
    - `cart`: the cart that it was placed from, if any.
    - `open_returns`: its keys in the index of open returns.
    - `state_index_value`: the value of its entry in the state index.
    """

    key: bytes
    order: Order
    payments: tuple[Payment, ...]
    refunds: tuple[Refund, ...]
    shipments: tuple[Shipment, ...]
    returns: tuple[Return, ...]
    events: tuple[EventRecord, ...]
    jobs: DurableJobs
    in_state_index: bool
    in_user_index: bool
    attention_entry: str | None
    cart: Cart | None
    has_address: bool
    open_returns: frozenset[bytes]
    has_dispute_evidence: bool = False
    state_index_value: bytes = b""
    grants: tuple[Grant, ...] = ()

    def child_key(self, kind: str, number: int) -> bytes:
        """Return the key of a child record, such as payment 2."""
        return b"orders/%b/%d/%06d" % (kind.encode(), self.order.id, number)


def is_cancelled_unpaid(case: OrderRecords) -> bool:
    """Return whether a cash-on-delivery order was cancelled after a full return, or written off after delivery."""
    order = case.order
    is_cash = any(payment.flow == "on_delivery" for payment in case.payments)
    is_accounted_for = all(
        line.shipped == (line.delivered if order.is_written_off else line.returned) for line in order.lines
    )
    return is_cash and is_accounted_for and order.state in ("cancelling", "cancelled")


def cancelled_amount(line: OrderLine) -> int:
    """Return the cancelled units' share of the line total, rounded half up."""
    return (2 * line.total * line.cancelled + line.quantity) // (2 * line.quantity or 1)


ORDER_CHECKS: Final = Checks[OrderRecords]()
