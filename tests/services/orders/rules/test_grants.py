"""Grants: what the shop owes must not depend on which refunds fail.

A lamp costs 100.00, a bulb 20.00 and shipping 4.90.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from services.contracts.orders import LineItem, OrderAction, Payout, RefundLine
from services.orders.prices.calculation import Item
from services.orders.records.restores import Restore
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, refund_rules, withdrawal_rules
from services.orders.rules.actions import build_overview, lines_to_pack
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from tests.services.orders.rules.money_model import Refunds
from tests.services.orders.rules.sale import Sale
from tests.support.length import length

Sell = Callable[..., Sale]
LAMP = (LineItem("lamp", 1),)


@pytest.mark.parametrize("batch", range(length(short=1, long=10)))  # batched to stay within the time limit
def test_the_rules_agree_with_a_model_of_money(batch: int) -> None:
    chosen = settings(
        max_examples=length(short=15, long=1000),
        stateful_step_count=20,
        deadline=None,
        derandomize=length(short=True, long=False),
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Refunds, settings=chosen)


@pytest.fixture
def sell() -> Iterator[Sell]:
    """Yield a factory for sales of lamps and bulbs, and audit each sale after the test."""
    sales = []

    def sell(lamps: int, bulbs: int = 0) -> Sale:
        items = {"lamp": Item(10_000, lamps, 19_000), "bulb": Item(2000, bulbs, 7000)}
        sales.append(Sale({sku: item for sku, item in items.items() if item.quantity}, shipping=490))
        return sales[-1]

    yield sell
    for sale in sales:
        sale.audit()


def grants(sale: Sale) -> list[tuple[int, str]]:
    return [(one.amount, one.state) for one in sale.found.grants.values()]


def kinds(sale: Sale) -> list[str]:
    return [one.summary.kind for one in sale.documents if one.summary.kind.is_for_customer]


def test_a_discount_on_a_delivered_lamp_does_not_reduce_the_refund_of_a_cancelled_one(sell: Sell) -> None:
    sale = sell(2)
    sale.deliver(lamp=1)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.do(cancellation_rules.cancel_lines, (LineItem("lamp", 1),), "sold out")
    assert [one.amount for one in sale.found.refunds.values()] == [3000, 10_000]


def test_a_won_dispute_pays_nothing_for_a_return_that_was_agreed_at_zero(sell: Sell) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.succeed()
    sale.receive("lamp", agreed=0)
    sale.at_provider(disputed=8490)
    sale.at_provider()
    assert (grants(sale), sale.found.order.refunded) == ([(2000, "settled")], 2000)


def test_a_later_return_leaves_failed_refunds_open(sell: Sell) -> None:
    sale = sell(3, 1)
    sale.deliver(lamp=3, bulb=1)
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.fail()
    sale.receive("bulb")
    sale.fail()
    sale.receive("lamp", 2, 10_000)
    sale.succeed()
    assert grants(sale) == [(10_000, "open"), (2000, "open"), (10_000, "settled")]
    assert (sale.balance.owed, sale.found.order.needs_attention) == (12_000, "refund_failed")


def test_a_failed_discount_stays_open_after_returns_until_it_is_settled(sell: Sell) -> None:
    sale = sell(3)
    sale.deliver(lamp=3)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.fail()
    for agreed in (4000, 10_000):
        sale.receive("lamp", agreed=agreed)
        sale.succeed()
    assert grants(sale) == [(3000, "open"), (4000, "settled"), (10_000, "settled")]
    sale.do(refund_rules.pay_out, 1, Payout.OUTSIDE, "by transfer")
    assert (sale.balance.paid_out, sale.balance.owed, sale.found.order.needs_attention) == (17_000, 0, "")


def test_failed_refunds_never_owe_more_than_was_paid(sell: Sell) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.fail()
    sale.receive("lamp")
    sale.fail()
    assert sale.balance.owed == 10_490


def test_a_lamp_that_is_refunded_during_a_dispute_is_paid_in_full_when_it_is_won(sell: Sell) -> None:
    sale = sell(1, 3)
    sale.deliver(lamp=1, bulb=3)
    sale.at_provider(disputed=10_000)
    sale.refund(None, RefundLine("lamp", 1, 0))
    assert (sale.balance.paid, sale.balance.owed, sale.found.refunds) == (16_490, 10_000, {})
    sale.at_provider()
    sale.succeed()
    assert (sale.balance.paid_out, sale.balance.owed) == (10_000, 0)


def test_a_failed_refund_is_retried_and_not_entered_again(sell: Sell) -> None:
    sale = sell(3)
    sale.deliver(lamp=3)
    sale.receive("lamp")
    sale.fail()
    with pytest.raises(Problem) as refused:
        sale.do(refund_rules.refund, 10_000, "again")
    assert refused.value.code == "refund_outstanding"
    actions = build_overview(sale.found, 1, Restore(), is_staff=True).actions
    assert [(one.number, one.amount) for one in actions if one.name is OrderAction.RETRY_REFUND] == [(1, 10_000)]
    sale.do(refund_rules.pay_out, 1, Payout.PROVIDER)
    sale.succeed()
    assert (sale.balance.paid_out, sale.balance.owed, kinds(sale)) == (10_000, 0, ["invoice", "credit_note"])


@pytest.mark.parametrize("is_lost_first", [True, False])
def test_an_unshipped_order_of_a_stolen_card_keeps_no_tax(sell: Sell, is_lost_first: bool) -> None:
    sale = sell(1, 1)
    sale.at_provider(disputed=12_490)
    if is_lost_first:
        sale.at_provider(lost=12_490)
    sale.do(cancellation_rules.cancel, "a stolen card")
    sale.at_provider(lost=12_490)
    assert (sale.found.order.state, grants(sale), sale.found.refunds) == ("cancelled", [(12_490, "settled")], {})
    assert (kinds(sale), sale.books("tax")) == (["invoice", "credit_note"], {19_000: 0, 7000: 0})


def refusal(command: Callable[..., None], *arguments: object) -> str:
    with pytest.raises(Problem) as refused:
        command(*arguments)
    return refused.value.code


@pytest.mark.parametrize("is_returned", [False, True], ids=["broken", "returned for 0"])
def test_staff_decide_whether_an_earlier_refund_covers_a_return(sell: Sell, is_returned: bool) -> None:
    sale = sell(2, 1)
    sale.deliver(lamp=2)
    if is_returned:
        sale.receive("lamp", agreed=0)
    sale.refund(None, RefundLine("lamp", 1, 0), to_credit=is_returned)
    assert refusal(sale.receive, "lamp") == "refund_amount_required"
    sale.receive("lamp", agreed=10_000)
    assert (sale.balance.granted, sale.found.order.needs_attention) == (20_000, "")


def test_a_deduction_after_a_discount_is_a_complete_decision(sell: Sell) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.receive("lamp", agreed=5000)
    sale.do(refund_rules.flag_if_underpaid)
    assert (sale.balance.granted, sale.found.order.needs_attention) == (8000, "")


def test_a_later_return_does_not_give_a_deduction_back(sell: Sell) -> None:
    sale = sell(2)
    sale.deliver(lamp=2)
    sale.receive("lamp", agreed=4000)
    sale.receive("lamp")
    assert (sale.balance.granted, sale.found.order.needs_attention) == (14_490, "")


@pytest.mark.parametrize("is_refunded", [True, False])
def test_withdrawn_goodwill_that_reduced_a_return_needs_a_decision(sell: Sell, is_refunded: bool) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.fail()
    sale.receive("lamp")
    sale.do(refund_rules.withdraw_grant, 1, "a mistake")
    sale.do(payment_rules.dismiss_flags)
    assert sale.found.order.needs_attention == "refund_incomplete"
    sale.do(Draft.clear_flags, "refund_incomplete")
    with pytest.raises(AssertionError, match="grant_too_small"):
        sale.audit()
    sale.do(refund_rules.flag_if_underpaid)
    if is_refunded:
        sale.refund()
    else:
        sale.do(payment_rules.dismiss_flags, "refund_incomplete")
    assert (sale.balance.granted, sale.found.order.needs_attention) == (10_490 if is_refunded else 8490, "")


def test_the_amount_of_a_mixed_return_goes_to_the_line_that_was_not_refunded(sell: Sell) -> None:
    sale = sell(2, 1)
    sale.deliver(lamp=1, bulb=1)
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.do(fulfilment_rules.request_return, (*LAMP, LineItem("bulb", 1)), "")
    sale.do(fulfilment_rules.approve_return, 1, "")
    sale.do(fulfilment_rules.receive_return, 1, None, (), 2000, "")
    assert [part.rate for part in sale.found.grants[2].by_rate] == [7000]
    assert lines_to_pack(sale.found, 1, Restore()) == LAMP
    sale.do(cancellation_rules.cancel_lines, LAMP, "sold out")
    assert sale.balance.granted == sale.balance.paid


def lose_a_refunded_lamp(sale: Sale) -> Sale:
    sale.do(fulfilment_rules.ship, LAMP, "Post", "P")
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.do(fulfilment_rules.mark_lost, sale.found.order.shipments, None, "lost")
    assert sale.found.order.holds == ("lost_after_refund",)
    return sale


def test_a_lost_lamp_is_not_refunded_twice_after_another_was_shipped(sell: Sell) -> None:
    sale = lose_a_refunded_lamp(sell(2))
    sale.do(fulfilment_rules.release)
    sale.deliver(lamp=1)
    assert refusal(sale.do, cancellation_rules.cancel_lines, LAMP, "lost") == "refund_amount_required"
    sale.do(cancellation_rules.cancel_lines, LAMP, "lost", (), 0)
    sale.fail()
    sale.do(refund_rules.withdraw_grant, 1, "a mistake")
    assert sale.found.order.needs_attention == "refund_incomplete"


def test_the_hold_for_a_lost_lamp_ends_when_nothing_is_left_to_ship(sell: Sell) -> None:
    found, cancelled = sell(2), sell(2)
    found.deliver(lamp=1)
    lose_a_refunded_lamp(found).do(fulfilment_rules.deliver, 2)
    lose_a_refunded_lamp(cancelled).do(cancellation_rules.cancel, "lost")
    assert found.found.order.holds == cancelled.found.order.holds == ()


@pytest.mark.parametrize(("for_delay", "granted"), [(0, 10_490), (300, 10_790), (800, 11_290), (1000, 11_290)])
def test_a_withdrawal_refunds_standard_shipping(for_delay: int, granted: int) -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=1290, surcharge=800)
    sale.deliver(lamp=1)
    if for_delay:
        sale.refund(shipping=for_delay)
    sale.do(withdrawal_rules.declare, "Ada", (), needs_staff=False)
    sale.do(fulfilment_rules.receive_return, 1, None, (), None, "")
    sale.do(refund_rules.flag_if_underpaid)
    assert (sale.balance.granted, sale.found.order.needs_attention) == (granted, "")
    sale.audit()


def test_a_faulty_lamp_is_refunded_with_express_though_another_was_withdrawn() -> None:
    sale = Sale({"lamp": Item(10_000, 2, 19_000)}, shipping=1290, surcharge=800)
    sale.do(withdrawal_rules.declare, "Ada", LAMP, needs_staff=False)
    sale.deliver(lamp=1)
    sale.receive("lamp")
    assert sale.balance.granted == 21_290


@pytest.mark.parametrize(("agreed", "owed"), [(None, 10_490), (0, 0)])
def test_a_return_before_the_cash_arrives_is_granted_with_the_cash(agreed: int | None, owed: int) -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=490, on_delivery=True)
    sale.deliver(lamp=1)
    sale.receive("lamp", agreed=agreed)
    sale.do(payment_rules.mark_paid, 1, None, "receipt 1")
    assert sale.balance.owed == owed
    sale.audit()
