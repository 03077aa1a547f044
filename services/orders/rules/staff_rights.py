"""Separation of duties: the changes of an order that need an admin. `OrderStore.change` checks each command of staff
here.

Example: a member of staff orders by bank transfer, marks the order as paid, and refunds it as store credit. No money
has come, and they could shop with the credit.

1. Only admins decide on the money of their own order. An order is somebody's own if it belongs to their account, or
   if its contact has their mailbox.
2. Only admins turn money that was manually marked as paid into store credit, whoever has ordered.
3. If an admin decides on the money of their own order, or anybody ships their own order, that is flagged. Staff can set
   prices and make coupons, so goods are as good as money. `placement.py` flags their orders with a coupon, or for free.

The rules look at what a draft changes, and not at the command. So they also hold for commands that are added later.
"""

from __future__ import annotations

from typing import Final

from services.contracts.states import OrderState
from services.orders.records.orders import Order
from services.orders.rules.draft import Draft, FullOrder
from services.shared.auth.tokens import Role
from services.shared.problems import Problem

OWN_ORDER: Final = "own_order"  # an attention code, and a field in the audit log


def check(before: FullOrder, draft: Draft, role: Role, *, is_own: bool) -> bool:
    """Check a change by a member of staff, and flag it if rule 3 says so. Return whether it is flagged. Raises
    `Problem` `forbidden`."""
    is_decision = is_own and decides_on_money(before, draft)
    if role is not Role.ADMIN:
        if is_decision:
            raise Problem("forbidden", "This is your own order: ask an admin or a colleague to do this")
        for number, refund in draft.refunds.items():
            if refund.to_credit and number not in before.refunds and draft.payments[refund.attempt].flow.is_by_hand:
                raise Problem("forbidden", "Only an admin may refund a bank transfer or cash as store credit")
    is_flagged = is_decision or (is_own and draft.order.shipments > before.order.shipments)
    # An admin can mark the flag as attended, because a shop may have nobody else. The audit log keeps it.
    if is_flagged and OWN_ORDER not in before.order.attention_codes:
        draft.want_attention(OWN_ORDER)
    return is_flagged


def decides_on_money(before: FullOrder, draft: Draft) -> bool:
    """Return whether a change moves money, changes what is owed, writes goods off, or removes a warning. Each customer
    may cancel, so the refund of a cancellation before the handover does not count."""
    old, new = before.order, draft.order
    is_cancelled = new.state is OrderState.CANCELLING and old.state is not OrderState.CANCELLING
    is_refund_changed = before.grants != draft.grants or before.refunds != draft.refunds
    return (
        (_figures(old), old.waits_for_stock) != (_figures(new), new.waits_for_stock)
        or (is_refund_changed and (old.may_have_left or not is_cancelled))
        or any(parcel.replacements for number, parcel in draft.shipments.items() if number > old.shipments)
        or any(line.shipped < was.shipped for was, line in zip(old.lines, new.lines, strict=True))
        or not set(old.attention_codes) <= set(new.attention_codes)
    )


def _figures(order: Order) -> tuple[object, ...]:
    goods = [(line.cancelled, line.returned, line.written_off) for line in order.lines]
    money = order.captured, order.disputes, order.is_written_off
    return money, order.is_cancelled_by_shop, order.email_changed_ms, goods
