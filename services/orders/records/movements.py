"""A time-ordered log of the changes of orders and their money, from which the statistics are computed.

A change that pays or ends an order, or moves its money, writes a `Movement` at `orders/movement/{ms}/{order}/{n}`. That
record never changes, so a later refund cannot change the day of its sale. A typical sale needs no record, because its
movement can be derived from the order: see `first_movement`.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.states import OrderState
from services.orders.records.orders import Order
from services.shared.store.records import encode

MOVEMENTS: Final = b"orders/movement/"
# A sale that is paid this soon has no record. So the statistics also read the orders of this time before their period.
SOON_MS: Final = 60_000

_PAID: Final = frozenset({OrderState.CONFIRMED, OrderState.COMPLETED})
_LOST: Final = frozenset({OrderState.CANCELLING, OrderState.CANCELLED, OrderState.EXPIRED})


class Movement(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """`amount` came to the shop, in minor units. It is negative if it went back. `paid` is 1 if the order was
    confirmed, and -1 if it waits for payment again. `lost` is 1 if it was cancelled or has expired, and -1 if it was
    reopened."""

    at_ms: int
    currency: str
    amount: int = 0
    paid: int = 0
    lost: int = 0


decode_movement = msgspec.json.Decoder(Movement).decode


def movements_from(at_ms: int) -> bytes:
    """Return the first possible key of a movement at this moment."""
    return b"%b%016d" % (MOVEMENTS, at_ms)


def first_movement(order: Order) -> Movement | None:
    """Return the movement that has no record: the order cost nothing, or was paid soon by the payment that came with
    it."""
    if not order.total:
        return Movement(order.created_ms, order.currency, paid=1)
    if order.paid_ms and 0 <= order.paid_ms - order.created_ms < SOON_MS:
        return Movement(order.paid_ms, order.currency, order.total, paid=1)
    return None


def record_movement(before: Order, after: Order, given_twice: int, revision: int) -> list[kvstore.Put]:
    """Return the write of the movement of a change, if it needs one. `given_twice` is the further money that went back
    twice. `revision` is that of `before`."""
    amount = _kept(after) - _kept(before) - given_twice
    paid = lost = 0
    if after.state is not before.state:
        lost = (after.state in _LOST) - (before.state in _LOST)
        paid = 0 if after.state in _LOST else (after.state in _PAID) - (before.state in _PAID)
    if after.paid_ms != before.paid_ms and (first := first_movement(after)):
        amount, paid = amount - first.amount, paid - first.paid
    if not (amount or paid or lost):
        return []
    key = b"%b/%d/%d" % (movements_from(after.updated_ms), after.id, revision)
    return [kvstore.Put(key, encode(Movement(after.updated_ms, after.currency, amount, paid, lost)))]


def _kept(order: Order) -> int:
    return order.captured - order.refunded + order.refunds_pending - order.disputes.taken
