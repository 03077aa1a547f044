"""The limits on orders that wait for cash on delivery or for a bank transfer.

Such an order holds goods and a coupon for days, or for ever, and costs its customer nothing. Accounts cost nothing
either. So the store counts these orders. The transaction that changes an order also changes its counts, and the store
refuses it above a limit.

| key, after `orders/unpaid/` | counts the unpaid orders | at most |
|---|---|---|
| `cash/{user}` | of an account with cash on delivery, also those that were written off | `UNPAID_CASH_MAX` |
| `cash` | of all accounts with cash on delivery | `Method.unpaid_max` |
| `coupon/{CODE}` | with a limited coupon, for which cash or a transfer was ever chosen | half of the coupon's limit |
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import kvstore
from services.contracts.orders import PaymentFlow
from services.contracts.states import LIVE, TAKEN, OrderState
from services.orders.order.records import Order, Payment
from services.shared.problems import Problem

UNPAID: Final = b"orders/unpaid/"
UNPAID_CASH: Final = UNPAID + b"cash/"
UNPAID_CASH_MAX: Final = 5  # a carrier may need some weeks to hand the cash over, and a customer may order each week
BY_HAND: Final = frozenset(flow for flow in PaymentFlow if flow.is_by_hand)
_ALL_CASH: Final = UNPAID + b"cash"
_COUPONS: Final = UNPAID + b"coupon/"
_UNPAID: Final = LIVE - TAKEN


def counts_of(order: Order, payments: Iterable[Payment]) -> dict[bytes, int | None]:
    """Return the keys of the counts that include an order with these payments, each with its limit or None."""
    found: dict[bytes, int | None] = {}
    is_unpaid = not order.captured and order.state not in (OrderState.CANCELLED, OrderState.EXPIRED)
    for payment in payments:
        if payment.flow is PaymentFlow.ON_DELIVERY and (payment.state in _UNPAID or order.is_written_off):
            found[b"%b%d" % (UNPAID_CASH, order.user_id)] = UNPAID_CASH_MAX
            if payment.state in _UNPAID:
                found[_ALL_CASH] = payment.unpaid_max or None
        # Also a transfer that was given up counts: the order keeps its longer time to pay.
        if payment.flow in BY_HAND and order.coupon_max and is_unpaid and order.owed:
            found[_COUPONS + order.quote.coupon.encode()] = (order.coupon_max + 1) // 2
    return found


def recount(before: Mapping[bytes, int | None], after: Mapping[bytes, int | None]) -> list[kvstore.Add]:
    """Return the writes for a change of an order. The arguments are results of `counts_of`."""
    added = [kvstore.Add(key, 1, max=most) for key, most in after.items() if key not in before]
    return added + [kvstore.Add(key, -1) for key in before if key not in after]


def too_many_unpaid(refused: kvstore.Operation) -> Problem | None:
    """Return the problem for a write that the store refused as out of range, or None if it is another write."""
    if not (isinstance(refused, kvstore.Add) and refused.key.startswith(UNPAID)):
        return None
    if refused.key.startswith(UNPAID_CASH):
        detail = f"You have {UNPAID_CASH_MAX} orders with cash on delivery that are not paid yet: pay in another way"
        return Problem("unpaid_limit", detail)
    what = "cash on delivery" if refused.key == _ALL_CASH else "this coupon"
    return Problem("payment_method_unavailable", f"Too many orders with {what} are not paid yet: pay in another way")
