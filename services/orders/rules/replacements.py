"""How free replacements affect refunds, returns and withdrawals.

Example: a broken lamp is replaced, comes back, and is received for 0. The lamp is now *exchanged*: its line counts it
as returned, although the customer holds a lamp that they paid for.

Only staff know which lamp came back, so the shop leaves the money to them:

1. Staff choose the refund for returned units of a replaced product.
2. They also choose it if it would include shipping while the customer may hold an exchanged unit.
3. Withdrawing from an exchanged unit cancels its deduction, which flags the order as `refund_incomplete`.
4. A unit that was refunded in full cannot be replaced.
5. Staff decide on a withdrawal from a unit that was received for 0, because its replacement may not have been sent yet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from msgspec.structs import replace

from services.contracts.orders import LineItem
from services.orders.records.full_order import FullOrder
from services.orders.rules.draft import Draft
from services.orders.rules.refund_parts import GrantTotals
from services.orders.rules.refund_rules import flag_if_underpaid


def replaced_skus(snapshot: FullOrder | Draft) -> set[str]:
    """Return the products with a replacement that is delivered or in transit."""
    return {item.sku for parcel in snapshot.shipments.values() if not parcel.has_failed for item in parcel.replacements}


def has_returned_replaced_goods(draft: Draft) -> bool:
    replaced = replaced_skus(draft)
    return any(line.returned for line in draft.order.lines if line.sku in replaced)


def may_await_replacement(draft: Draft) -> bool:
    """Return whether a unit came back without a refund, and no replacement accounts for it (rule 5)."""
    totals = GrantTotals(draft.order, draft.grants.values())
    exchanged = exchanged_units(draft)
    return totals.ungranted > 0 and any(
        line.returned and not exchanged[line.sku] and min(line.deducted, totals.remaining(line)) >= unit_price
        for line in draft.order.lines
        if (unit_price := line.total // line.quantity)
    )


def exchanged_units(snapshot: FullOrder | Draft) -> Counter[str]:
    """Return an upper bound on the exchanged units, by SKU.

    Lost replacements count too, because the customer gave up a refund for them.
    """
    order = snapshot.order
    sent: Counter[str] = Counter()
    for parcel in snapshot.shipments.values():
        sent.update({item.sku: item.quantity for item in parcel.replacements})
    if not sent:
        return Counter()
    totals = GrantTotals(order, snapshot.grants.values())
    if order.captured and not totals.ungranted:
        return Counter()
    unrefunded: Counter[str] = Counter()
    for line in order.lines:
        is_price_withheld = line.deducted and totals.remaining(line)
        # A free product has no price to withhold.
        is_shipping_withheld = not line.total and order.shipping_deducted and totals.shipping_left
        if is_price_withheld or is_shipping_withheld:
            unrefunded[line.sku] = line.returned
    return sent & unrefunded


def return_needs_amount(snapshot: FullOrder | Draft, totals: GrantTotals, items: tuple[LineItem, ...]) -> bool:
    """Return whether staff must choose the refund for receiving `items` (rules 1 and 2)."""
    is_replaced = not replaced_skus(snapshot).isdisjoint(item.sku for item in items)
    return (is_replaced and totals.ungranted > 0) or is_shipping_in_doubt(snapshot, totals, items)


def is_shipping_in_doubt(snapshot: FullOrder | Draft, totals: GrantTotals, items: tuple[LineItem, ...]) -> bool:
    """Return whether cancelling or receiving `items` would refund shipping despite an exchange (rule 2)."""
    remaining = sum(line.quantity - line.cancelled_or_returned for line in snapshot.order.lines)
    are_last = sum(item.quantity for item in items) == remaining
    return bool(are_last and totals.ungranted and totals.shipping_left and exchanged_units(snapshot))


def cancel_deductions(draft: Draft, skus: Collection[str]) -> None:
    """Apply rule 3 to the exchanged products among `skus`."""
    exchanged = exchanged_units(draft)
    if lines := [line for line in draft.order.lines if line.sku in skus and exchanged[line.sku]]:
        draft.set_lines(replace(line, deducted=0) for line in lines)
        draft.set(shipping_deducted=0)
        flag_if_underpaid(draft)
