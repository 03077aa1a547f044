"""`Case`: one order with everything that the store holds about it. The checks of orders get it."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.admin.audit.findings import Checks
from services.orders.checkout.carts import Cart
from services.orders.records.orders import EventRecord, Grant, Order, OrderLine, Payment, Refund, Return, Shipment


class DurableJobs(Struct, frozen=True):
    """The names of all durable jobs, as `kind/subject`: those that are due, and the dead letters. There is about
    one for each unpaid order and each unfinished payment or refund, with some 100 bytes."""

    due: frozenset[str]
    parked: frozenset[str]

    def has(self, kind: str, subject: str) -> bool:
        """Return whether there is such a job, due or as a dead letter."""
        name = f"{kind}/{subject}"
        return name in self.due or name in self.parked


class Case(Struct, frozen=True):
    """An order, its parts in the order of their keys, and what else must agree with it. `attention` is the order's
    entry in the index of orders that need attention. `cart` is the cart that the order names. Both may be None.
    `open_returns` are the keys of its entries in the index of open returns. `listed` is the value of its entry in the
    index by state."""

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
    attention: str | None
    cart: Cart | None
    has_address: bool
    open_returns: frozenset[bytes]
    has_proof: bool = False
    listed: bytes = b""
    grants: tuple[Grant, ...] = ()

    def part(self, kind: str, number: int) -> bytes:
        """Return the key of a part, such as payment 2."""
        return b"orders/%b/%d/%06d" % (kind.encode(), self.order.id, number)


def is_cancelled_unpaid(case: Case) -> bool:
    """Return whether an order with cash on delivery was cancelled after all its shipped goods had come back, or was
    written off after they had all arrived."""
    order = case.order
    is_cash = any(one.flow == "on_delivery" for one in case.payments)
    is_back = all(line.shipped == (line.delivered if order.is_written_off else line.returned) for line in order.lines)
    return is_cash and is_back and order.state in ("cancelling", "cancelled")


def cancelled_worth(line: OrderLine) -> int:
    """Return the price of the cancelled goods of a line: their part of its total, rounded half up."""
    return (2 * line.total * line.cancelled + line.quantity) // (2 * line.quantity or 1)


ORDER_CHECKS: Final = Checks[Case]()
