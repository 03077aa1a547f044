"""The limit on a customer's orders with cash on delivery that are not paid yet.

Such an order is confirmed without any money, and never expires. So one account could have the whole stock sent away.
`orders/unpaid-cash/{user}` counts these orders. The transaction that begins or ends the payment changes the number, and
the store refuses it above the limit.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import kvstore
from services.contracts.orders import PaymentFlow
from services.contracts.states import LIVE, TAKEN
from services.orders.order.records import Payment
from services.shared.problems import Problem

UNPAID_CASH: Final = b"orders/unpaid-cash/"
UNPAID_CASH_MAX: Final = 5  # a carrier may need some weeks to hand the cash over, and a customer may order each week
_UNPAID: Final = LIVE - TAKEN


def has_unpaid_cash(payments: Iterable[Payment]) -> bool:
    """Return whether an order with these payments counts."""
    return any(one.flow is PaymentFlow.ON_DELIVERY and one.state in _UNPAID for one in payments)


def count_unpaid_cash(user_id: int, change: int) -> kvstore.Add:
    """Return the write that changes the number of a customer's orders."""
    return kvstore.Add(b"%b%d" % (UNPAID_CASH, user_id), change, max=UNPAID_CASH_MAX if change > 0 else None)


def too_much_cash(refused: kvstore.Operation) -> Problem | None:
    """Return the problem for a write that the store refused as out of range, or None if it is another write."""
    if not (isinstance(refused, kvstore.Add) and refused.key.startswith(UNPAID_CASH)):
        return None
    detail = f"You have {UNPAID_CASH_MAX} orders with cash on delivery that are not paid yet: pay in another way"
    return Problem("unpaid_limit", detail)
