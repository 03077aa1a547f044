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
from tests.services.orders.rules.money_model import RefundStateMachine
from tests.services.orders.rules.sale import Sale
from tests.support.length import length

SaleFactory = Callable[..., Sale]
LAMP = (LineItem("lamp", 1),)


@pytest.mark.parametrize("batch", range(length(short=1, long=10)))  # batched to stay within the time limit
def test_rules_agree_with_the_money_model(batch: int) -> None:
    run_settings = settings(
        max_examples=length(short=15, long=1000),
        stateful_step_count=20,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(RefundStateMachine, settings=run_settings)


@pytest.fixture
def sell() -> Iterator[SaleFactory]:
    sales = []

    def sell(lamps: int, bulbs: int = 0) -> Sale:
        items = {"lamp": Item(10_000, lamps, 19_000), "bulb": Item(2000, bulbs, 7000)}
        sales.append(Sale({sku: item for sku, item in items.items() if item.quantity}, shipping=490))
        return sales[-1]

    yield sell
    for sale in sales:
        sale.audit()


def grants(sale: Sale) -> list[tuple[int, str]]:
    return [(grant.amount, grant.state) for grant in sale.full_order.grants.values()]


def document_kinds(sale: Sale) -> list[str]:
    return [document.summary.kind for document in sale.documents if document.summary.kind.is_for_customer]


def test_discount_on_delivered_unit_does_not_reduce_cancellation_refund(sell: SaleFactory) -> None:
    sale = sell(2)
    sale.deliver(lamp=1)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.apply(cancellation_rules.cancel_lines, (LineItem("lamp", 1),), "sold out")
    assert [refund.amount for refund in sale.full_order.refunds.values()] == [3000, 10_000]


def test_won_dispute_pays_nothing_for_return_agreed_at_zero(sell: SaleFactory) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.succeed()
    sale.receive("lamp", agreed=0)
    sale.reconcile(disputed=8490)
    sale.reconcile()
    assert (grants(sale), sale.full_order.order.refunded) == ([(2000, "settled")], 2000)


def test_later_return_leaves_failed_refunds_open(sell: SaleFactory) -> None:
    sale = sell(3, 1)
    sale.deliver(lamp=3, bulb=1)
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.fail()
    sale.receive("bulb")
    sale.fail()
    sale.receive("lamp", 2, 10_000)
    sale.succeed()
    assert grants(sale) == [(10_000, "open"), (2000, "open"), (10_000, "settled")]
    assert (sale.balance.owed, sale.full_order.order.needs_attention) == (12_000, "refund_failed")


def test_failed_discount_stays_open_across_returns_until_settled(sell: SaleFactory) -> None:
    sale = sell(3)
    sale.deliver(lamp=3)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.fail()
    for agreed in (4000, 10_000):
        sale.receive("lamp", agreed=agreed)
        sale.succeed()
    assert grants(sale) == [(3000, "open"), (4000, "settled"), (10_000, "settled")]
    sale.apply(refund_rules.pay_out, 1, Payout.OUTSIDE, "by transfer")
    assert (sale.balance.paid_out, sale.balance.owed, sale.full_order.order.needs_attention) == (17_000, 0, "")


def test_amount_owed_for_failed_refunds_never_exceeds_amount_paid(sell: SaleFactory) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.fail()
    sale.receive("lamp")
    sale.fail()
    assert sale.balance.owed == 10_490


def test_refund_granted_during_dispute_is_paid_in_full_once_won(sell: SaleFactory) -> None:
    sale = sell(1, 3)
    sale.deliver(lamp=1, bulb=3)
    sale.reconcile(disputed=10_000)
    sale.refund(None, RefundLine("lamp", 1, 0))
    assert (sale.balance.paid, sale.balance.owed, sale.full_order.refunds) == (16_490, 10_000, {})
    sale.reconcile()
    sale.succeed()
    assert (sale.balance.paid_out, sale.balance.owed) == (10_000, 0)


def test_failed_refund_must_be_retried_instead_of_reentered(sell: SaleFactory) -> None:
    sale = sell(3)
    sale.deliver(lamp=3)
    sale.receive("lamp")
    sale.fail()
    with pytest.raises(Problem) as raised:
        sale.apply(refund_rules.refund, 10_000, "again")
    assert raised.value.code == "refund_outstanding"
    actions = build_overview(sale.full_order, 1, Restore(), is_staff=True).actions
    assert [(action.number, action.amount) for action in actions if action.name is OrderAction.RETRY_REFUND] == [
        (1, 10_000)
    ]
    sale.apply(refund_rules.pay_out, 1, Payout.PROVIDER)
    sale.succeed()
    assert (sale.balance.paid_out, sale.balance.owed, document_kinds(sale)) == (10_000, 0, ["invoice", "credit_note"])


@pytest.mark.parametrize("is_lost_first", [True, False])
def test_cancelled_order_with_lost_dispute_leaves_no_tax_due(sell: SaleFactory, is_lost_first: bool) -> None:
    sale = sell(1, 1)
    sale.reconcile(disputed=12_490)
    if is_lost_first:
        sale.reconcile(lost=12_490)
    sale.apply(cancellation_rules.cancel, "a stolen card")
    sale.reconcile(lost=12_490)
    assert (sale.full_order.order.state, grants(sale), sale.full_order.refunds) == (
        "cancelled",
        [(12_490, "settled")],
        {},
    )
    assert (document_kinds(sale), sale.books("tax")) == (["invoice", "credit_note"], {19_000: 0, 7000: 0})


def error_code(command: Callable[..., None], *arguments: object) -> str:
    with pytest.raises(Problem) as raised:
        command(*arguments)
    return raised.value.code


@pytest.mark.parametrize("is_returned", [False, True], ids=["broken", "returned for 0"])
def test_staff_decide_whether_an_earlier_refund_covers_a_return(sell: SaleFactory, is_returned: bool) -> None:
    sale = sell(2, 1)
    sale.deliver(lamp=2)
    if is_returned:
        sale.receive("lamp", agreed=0)
    sale.refund(None, RefundLine("lamp", 1, 0), to_credit=is_returned)
    assert error_code(sale.receive, "lamp") == "refund_amount_required"
    sale.receive("lamp", agreed=10_000)
    assert (sale.balance.granted, sale.full_order.order.needs_attention) == (20_000, "")


def test_agreed_deduction_after_discount_is_not_flagged_as_underpaid(sell: SaleFactory) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(None, RefundLine("lamp", 0, 3000))
    sale.receive("lamp", agreed=5000)
    sale.apply(refund_rules.flag_if_underpaid)
    assert (sale.balance.granted, sale.full_order.order.needs_attention) == (8000, "")


def test_later_return_does_not_refund_an_earlier_deduction(sell: SaleFactory) -> None:
    sale = sell(2)
    sale.deliver(lamp=2)
    sale.receive("lamp", agreed=4000)
    sale.receive("lamp")
    assert (sale.balance.granted, sale.full_order.order.needs_attention) == (14_490, "")


@pytest.mark.parametrize("is_refunded", [True, False])
def test_withdrawing_goodwill_that_capped_a_return_flags_the_order(sell: SaleFactory, is_refunded: bool) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(2000)
    sale.fail()
    sale.receive("lamp")
    sale.apply(refund_rules.withdraw_grant, 1, "a mistake")
    sale.apply(payment_rules.dismiss_flags)
    assert sale.full_order.order.needs_attention == "refund_incomplete"
    sale.apply(Draft.clear_flags, "refund_incomplete")
    with pytest.raises(AssertionError, match="grant_too_small"):
        sale.audit()
    sale.apply(refund_rules.flag_if_underpaid)
    if is_refunded:
        sale.refund()
    else:
        sale.apply(payment_rules.dismiss_flags, "refund_incomplete")
    assert (sale.balance.granted, sale.full_order.order.needs_attention) == (10_490 if is_refunded else 8490, "")


def test_mixed_return_amount_is_allocated_to_the_unrefunded_line(sell: SaleFactory) -> None:
    sale = sell(2, 1)
    sale.deliver(lamp=1, bulb=1)
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.apply(fulfilment_rules.request_return, (*LAMP, LineItem("bulb", 1)), "")
    sale.apply(fulfilment_rules.approve_return, 1, "")
    sale.apply(fulfilment_rules.receive_return, 1, None, (), 2000, "")
    assert [part.rate for part in sale.full_order.grants[2].by_rate] == [7000]
    assert lines_to_pack(sale.full_order, 1, Restore()) == LAMP
    sale.apply(cancellation_rules.cancel_lines, LAMP, "sold out")
    assert sale.balance.granted == sale.balance.paid


def lose_refunded_lamp(sale: Sale) -> Sale:
    sale.apply(fulfilment_rules.ship, LAMP, "Post", "P")
    sale.refund(None, RefundLine("lamp", 1, 0))
    sale.apply(fulfilment_rules.mark_lost, sale.full_order.order.shipments, None, "lost")
    assert sale.full_order.order.holds == {"lost_after_refund"}
    return sale


def test_lost_unit_is_not_refunded_twice_after_another_ships(sell: SaleFactory) -> None:
    sale = lose_refunded_lamp(sell(2))
    sale.apply(fulfilment_rules.release)
    sale.deliver(lamp=1)
    assert error_code(sale.apply, cancellation_rules.cancel_lines, LAMP, "lost") == "refund_amount_required"
    sale.apply(cancellation_rules.cancel_lines, LAMP, "lost", (), 0)
    sale.fail()
    sale.apply(refund_rules.withdraw_grant, 1, "a mistake")
    assert sale.full_order.order.needs_attention == "refund_incomplete"


def test_hold_for_lost_unit_ends_when_nothing_is_left_to_ship(sell: SaleFactory) -> None:
    recovered = sell(2)
    cancelled = sell(2)
    recovered.deliver(lamp=1)
    lose_refunded_lamp(recovered).apply(fulfilment_rules.deliver, 2)
    lose_refunded_lamp(cancelled).apply(cancellation_rules.cancel, "lost")
    assert recovered.full_order.order.holds == cancelled.full_order.order.holds == set()


@pytest.mark.parametrize(("delay_refund", "granted"), [(0, 10_490), (300, 10_790), (800, 11_290), (1000, 11_290)])
def test_withdrawal_refunds_only_standard_shipping(delay_refund: int, granted: int) -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=1290, surcharge=800)
    sale.deliver(lamp=1)
    if delay_refund:
        sale.refund(shipping=delay_refund)
    sale.apply(withdrawal_rules.declare, "Ada", (), needs_staff=False)
    sale.apply(fulfilment_rules.receive_return, 1, None, (), None, "")
    sale.apply(refund_rules.flag_if_underpaid)
    assert (sale.balance.granted, sale.full_order.order.needs_attention) == (granted, "")
    sale.audit()


def test_ordinary_return_refunds_express_shipping_despite_withdrawal() -> None:
    sale = Sale({"lamp": Item(10_000, 2, 19_000)}, shipping=1290, surcharge=800)
    sale.apply(withdrawal_rules.declare, "Ada", LAMP, needs_staff=False)
    sale.deliver(lamp=1)
    sale.receive("lamp")
    assert sale.balance.granted == 21_290


@pytest.mark.parametrize(("agreed", "owed"), [(None, 10_490), (0, 0)])
def test_return_before_cash_payment_is_granted_once_cash_arrives(agreed: int | None, owed: int) -> None:
    sale = Sale({"lamp": Item(10_000, 1, 19_000)}, shipping=490, on_delivery=True)
    sale.deliver(lamp=1)
    sale.receive("lamp", agreed=agreed)
    sale.apply(payment_rules.mark_paid, 1, None, "receipt 1")
    assert sale.balance.owed == owed
    sale.audit()


def test_ambiguous_refund_amount_is_rejected(sell: SaleFactory) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    with pytest.raises(Problem, match="cannot be combined"):
        sale.refund(100, shipping=490)
    with pytest.raises(Problem, match="either a quantity or an amount"):
        sale.refund(None, RefundLine("lamp", 1, 100))


def test_dashboard_refund_after_store_credit_is_recorded_until_it_fails(sell: SaleFactory) -> None:
    sale = sell(1)
    sale.deliver(lamp=1)
    sale.refund(to_credit=True)
    sale.succeed()
    sale.reconcile(dashboard=3000)
    assert sale.full_order.payments[1].given_twice == 3000
    assert "given_twice" in sale.full_order.order.attention_codes
    sale.audit()
    sale.reconcile(dashboard=0)
    assert sale.full_order.payments[1].given_twice == 0
    assert "money_came_back" in sale.full_order.order.attention_codes
