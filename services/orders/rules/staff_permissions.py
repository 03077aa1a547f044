"""Separation of duties: order updates that require an admin. `OrderStore.change` checks every staff command.

Without these rules, a staff member could order by bank transfer, mark the order as paid and refund it as store credit,
all without paying anything.

1. Only admins may make financial decisions on their own orders, meaning those that use their account or email address.
2. Only admins may refund a manually recorded payment as store credit, regardless of who placed the order.
3. An order is flagged when its owner ships it or, as an admin, makes a financial decision on it. Shipping counts
   because staff can set prices and create coupons. `placement.py` also flags staff orders that are free or use a
   coupon.

The rules inspect the draft rather than the command, so they also cover commands added in future.
"""

from __future__ import annotations

from typing import Final

from services.contracts.states import OrderState
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Attention, Order
from services.orders.rules.draft import Draft
from services.shared.auth.tokens import Role
from services.shared.problems import Problem

OWN_ORDER: Final = "own_order"  # a field in the audit log


def check(before: FullOrder, draft: Draft, role: Role, *, is_own: bool) -> bool:
    """Authorise a staff update and return whether rule 3 flags it. Raises `Problem` `forbidden`."""
    is_own_decision = is_own and is_financial_decision(before, draft)
    if role is not Role.ADMIN:
        if is_own_decision:
            raise Problem("forbidden", "This is your own order: ask an admin or a colleague to do this")
        for number, refund in draft.refunds.items():
            if refund.to_credit and number not in before.refunds and draft.payments[refund.attempt].flow.is_manual:
                raise Problem("forbidden", "Only an admin may refund a bank transfer or cash as store credit")
    is_flagged = is_own_decision or (is_own and draft.order.shipments > before.order.shipments)
    # Admins may clear their own flag, because a shop may have no other staff. The audit log retains it.
    if is_flagged and Attention.OWN_ORDER not in before.order.attention:
        draft.flag_for_review(Attention.OWN_ORDER)
    return is_flagged


def is_financial_decision(before: FullOrder, draft: Draft) -> bool:
    """Return whether an update moves money, changes what is owed, writes off goods or clears a warning.

    The refund for a cancellation before handover does not count, because any customer may cancel at that point.
    """
    old = before.order
    new = draft.order
    is_cancelled = new.state is OrderState.CANCELLING and old.state is not OrderState.CANCELLING
    is_refund_changed = before.grants != draft.grants or before.refunds != draft.refunds
    return (
        (_sensitive_fields(old), old.waits_for_stock) != (_sensitive_fields(new), new.waits_for_stock)
        or (is_refund_changed and (old.may_have_left or not is_cancelled))
        or any(parcel.replacements for number, parcel in draft.shipments.items() if number > old.shipments)
        or any(line.shipped < previous.shipped for previous, line in zip(old.lines, new.lines, strict=True))
        or not set(old.attention_codes) <= set(new.attention_codes)
    )


def _sensitive_fields(order: Order) -> tuple[object, ...]:
    goods = [(line.cancelled, line.returned, line.written_off) for line in order.lines]
    money = order.captured, order.disputes, order.is_written_off
    return money, order.is_cancelled_by_shop, order.email_changed_ms, goods
