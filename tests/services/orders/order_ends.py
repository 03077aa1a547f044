"""No order gets stuck: whatever has happened to it, staff can complete or cancel it, and complete its returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from services.contracts.orders import LineItem
from services.contracts.states import OrderState
from services.orders.fulfilment import fulfilment_rules
from services.orders.order import cancellation_rules
from services.orders.payments import payment_rules

if TYPE_CHECKING:
    from tests.services.orders.order_rules import OrderRules

# In each round staff do all that they can: capture, ship, deliver, or cancel if that is refused. Then the workers work.
ROUNDS_MAX: Final = 6
_ENDED: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)


def bring_to_an_end(rules: OrderRules) -> None:
    """Do what staff do with an order for which the workers have nothing to do. Any single command may be refused, but
    not all of them for ever."""
    for _ in range(ROUNDS_MAX):
        if rules.order.state in _ENDED and not rules.order.refunds_pending:
            break
        rules.attend()  # nothing is shipped while money that went back at the provider needs attention
        _take_the_money(rules)
        _send_the_goods(rules)
        for number, refund in rules.full_order().refunds.items():
            if refund.state == "failed":
                rules.command(lambda draft, number=number: payment_rules.settle_outside(draft, number, "by transfer"))
        rules.work_until_nothing_is_due()
    order = rules.order
    assert order.state in _ENDED, f"staff cannot complete an order that is {order.state}: {order}"
    _end_the_returns(rules)


def _take_the_money(rules: OrderRules) -> None:
    for attempt in rules.full_order().payments:
        rules.command(lambda draft, attempt=attempt: payment_rules.capture(draft, attempt))
    rules.work_until_nothing_is_due()


def _send_the_goods(rules: OrderRules) -> None:
    for line in rules.order.lines:
        goods = (LineItem(line.sku, line.open),)
        if line.open and not (
            rules.command(lambda draft, goods=goods: fulfilment_rules.ship(draft, goods, "Post", "P"))
            or rules.command(
                lambda draft, goods=goods: cancellation_rules.cancel_lines(draft, goods, "it cannot be shipped")
            )
        ):
            rules.command(lambda draft: cancellation_rules.cancel(draft, "it cannot be shipped"))
    for number, shipment in rules.full_order().shipments.items():
        if shipment.state == "shipped":
            assert rules.command(lambda draft, number=number: fulfilment_rules.deliver(draft, number))


def _end_the_returns(rules: OrderRules) -> None:
    for number, ret in rules.full_order().returns.items():
        if ret.state == "requested":
            assert rules.command(lambda draft, number=number: fulfilment_rules.reject_return(draft, number, ""))
        elif ret.state in ("approved", "partially_received"):
            assert rules.command(lambda draft, number=number: fulfilment_rules.close_return(draft, number, ""))
    assert not any(line.returning for line in rules.order.lines)
