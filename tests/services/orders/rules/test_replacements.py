"""Free replacements combined with returns, refunds and withdrawals. A lamp costs 100, a bulb 20 and shipping 4.90."""

from __future__ import annotations

import pytest

from services.contracts.orders import LineItem, OverviewBody, RefundLine
from services.orders.prices.calculation import Item
from services.orders.records.restores import Restore
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, withdrawal_rules
from services.orders.rules.actions import build_overview
from services.shared.problems import Problem
from tests.services.orders.rules.sale import Sale

LAMP = (LineItem("lamp", 1),)
BULB = (LineItem("bulb", 1),)


def sell_and_replace(lamps: int = 1, *, with_bulb: bool = False, on_delivery: bool = False) -> Sale:
    """Deliver the lamps, and replace one in shipment 2. The bulb is not shipped."""
    items = {"lamp": Item(10_000, lamps, 19_000)}
    if with_bulb:
        items["bulb"] = Item(2000, 1, 7000)
    sale = Sale(items, shipping=490, on_delivery=on_delivery)
    sale.deliver(lamp=lamps)
    sale.apply(fulfilment_rules.send_replacement, LAMP, "", "")
    return sale


def withdraw(sale: Sale, items: tuple[LineItem, ...] = ()) -> None:
    sale.apply(withdrawal_rules.declare, "Ada", items, needs_staff=False)


def overview(sale: Sale) -> OverviewBody:
    return build_overview(sale.full_order, 1, Restore(), is_staff=True)


def audited_attention(sale: Sale) -> str:
    sale.audit()
    return sale.full_order.order.needs_attention


def test_return_of_replaced_product_needs_an_amount() -> None:
    with pytest.raises(Problem, match="specify refund_amount"):
        sell_and_replace().receive("lamp")


@pytest.mark.parametrize("items", [(), LAMP])
def test_withdrawal_after_exchange_needs_attention_until_refunded(items: tuple[LineItem, ...]) -> None:
    sale = sell_and_replace()
    sale.receive("lamp", agreed=0)
    assert (audited_attention(sale), overview(sale).withdrawable) == ("", LAMP)
    withdraw(sale, items)
    assert audited_attention(sale) == "refund_incomplete"
    sale.refund(None, RefundLine("lamp", 1, 0), shipping=490)
    assert (audited_attention(sale), overview(sale).withdrawable) == ("", ())


def test_exchange_after_withdrawal_needs_attention_until_dismissed() -> None:
    sale = sell_and_replace()
    withdraw(sale)
    sale.apply(fulfilment_rules.receive_return, 1, None, (), 0, "")
    assert audited_attention(sale) == "refund_incomplete"
    sale.apply(payment_rules.dismiss_flags, "refund_incomplete")
    assert audited_attention(sale) == ""


def test_partial_withdrawal_covers_exchanged_units_last() -> None:
    sale = sell_and_replace(2)
    sale.receive("lamp", agreed=0)
    withdraw(sale, LAMP)
    sale.apply(fulfilment_rules.receive_return, 2, None, (), 10_000, "")
    assert audited_attention(sale) == ""
    withdraw(sale, LAMP)
    assert audited_attention(sale) == "refund_incomplete"


def test_shipping_is_not_refunded_by_default_while_customer_holds_replacement() -> None:
    sale = sell_and_replace(with_bulb=True)
    sale.receive("lamp", agreed=0)
    assert [action.name for action in overview(sale).actions if action.needs_amount] == ["cancel_lines"]
    with pytest.raises(Problem, match="specify refund_amount"):
        sale.apply(cancellation_rules.cancel_lines, BULB, "")
    sale.deliver(bulb=1)
    with pytest.raises(Problem, match="specify refund_amount"):
        sale.receive("bulb")


def test_reduced_refund_is_deducted_from_the_replaced_product() -> None:
    sale = sell_and_replace(with_bulb=True)
    sale.deliver(bulb=1)
    sale.apply(fulfilment_rules.request_return, LAMP + BULB, "")
    sale.apply(fulfilment_rules.approve_return, 1, "")
    sale.apply(fulfilment_rules.receive_return, 1, None, (), 2000, "")
    assert [(part.rate, part.gross) for part in sale.full_order.grants[1].by_rate] == [(7000, 2000)]


def test_refunded_unit_cannot_be_replaced() -> None:
    sale = sell_and_replace(2)
    sale.receive("lamp", agreed=10_000)
    assert [action.lines for action in overview(sale).actions if action.name == "send_replacement"] == [LAMP]
    sale.refund(None, RefundLine("lamp", 1, 0))
    assert not sale.accepts(fulfilment_rules.send_replacement, LAMP, "", "")


def test_lost_replacement_cannot_be_delivered_after_the_refund() -> None:
    sale = sell_and_replace()
    sale.apply(fulfilment_rules.mark_lost, 2, None, "")
    sale.receive("lamp")
    assert sale.balance.granted == 10_490
    assert not sale.accepts(fulfilment_rules.deliver, 2)


def test_lost_replacement_cannot_be_delivered_after_a_second_one() -> None:
    sale = sell_and_replace()
    sale.apply(fulfilment_rules.mark_lost, 2, None, "")
    sale.apply(fulfilment_rules.send_replacement, LAMP, "", "")
    assert not sale.accepts(fulfilment_rules.deliver, 2)


@pytest.mark.parametrize(("refund", "attention"), [(0, "withdrawal"), (9000, "")])
def test_withdrawal_before_the_replacement_is_sent_waits_for_staff(refund: int, attention: str) -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=490)
    sale.deliver(lamp=1)
    sale.receive("lamp", agreed=refund)
    withdraw(sale)
    assert audited_attention(sale) == attention


def test_recovered_replacement_no_longer_asks_for_another() -> None:
    sale = sell_and_replace()
    sale.apply(fulfilment_rules.mark_lost, 2, None, "")
    sale.apply(fulfilment_rules.deliver, 2)
    assert audited_attention(sale) == ""


def test_cash_that_arrives_after_an_exchange_is_not_refunded_by_default() -> None:
    sale = sell_and_replace(on_delivery=True)
    sale.receive("lamp")
    sale.apply(payment_rules.mark_paid, 1, None, "receipt 1")
    assert (sale.balance.granted, audited_attention(sale)) == (0, "refund_incomplete")


def test_unpaid_exchange_can_be_written_off_but_not_cancelled() -> None:
    sale = sell_and_replace(on_delivery=True)
    sale.receive("lamp", agreed=0)
    assert not sale.accepts(cancellation_rules.cancel, "")
    sale.apply(cancellation_rules.write_off, "")
    sale.audit()


def test_withdrawal_after_exchanging_a_free_product_still_concerns_shipping() -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=490, percent=100)
    sale.deliver(lamp=1)
    sale.apply(fulfilment_rules.send_replacement, LAMP, "", "")
    sale.receive("lamp", agreed=0)
    withdraw(sale)
    assert audited_attention(sale) == "refund_incomplete"
