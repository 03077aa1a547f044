"""Boundaries and error codes of the order rules, which the property tests miss because they accept any rejection."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from demo.sandbox.adapter import CARD
from services.contracts.orders import CaptureMode, LineItem
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, refund_rules
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from tests.services.orders.rules.order_rules import OrderRules

CUP = LineItem("cup", 1)


@pytest.fixture
def rules() -> Iterator[OrderRules]:
    rules = OrderRules()
    yield rules
    rules.the_auditor_finds_nothing()
    rules.teardown()


def refusal(rules: OrderRules, decide: Callable[[Draft], object]) -> str:
    """Run a command, and return its error code, or an empty string if it succeeds."""
    try:
        decide(Draft(rules.full_order(), rules.now_ms))
    except Problem as problem:
        return problem.code
    assert rules.command(decide)
    return ""


def test_the_last_lines_can_only_be_cancelled_with_their_order(rules: OrderRules) -> None:
    rules.begin([1, 1], [3, 4], CaptureMode.AUTOMATIC, 2)
    both = (CUP, LineItem("pot", 1))
    assert refusal(rules, lambda draft: cancellation_rules.cancel_lines(draft, both, "broken")) == "order_state"
    assert refusal(rules, lambda draft: cancellation_rules.cancel_lines(draft, both[:1], "broken")) == ""
    assert refusal(rules, lambda draft: cancellation_rules.cancel_lines(draft, both[1:], "broken")) == "order_state"


def test_the_number_of_attempts_to_pay_is_limited(rules: OrderRules) -> None:
    """`OrderRules` lowers the limit to three attempts."""
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 0)
    for _ in range(3):
        assert refusal(rules, lambda draft: payment_rules.pay(draft, CARD, "tok", CaptureMode.AUTOMATIC)) == ""
        rules.work(0, "declined", 0, lost=False, twice=False)
    assert (
        refusal(rules, lambda draft: payment_rules.pay(draft, CARD, "tok", CaptureMode.AUTOMATIC))
        == "too_many_payments"
    )


def test_an_order_can_only_be_paid_before_it_expires(rules: OrderRules) -> None:
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 0)
    expires_ms = rules.order.expires_ms
    rules.now_ms = expires_ms
    assert refusal(rules, lambda draft: payment_rules.pay(draft, CARD, "tok", CaptureMode.AUTOMATIC)) == "order_state"
    rules.now_ms = expires_ms - 1
    assert refusal(rules, lambda draft: payment_rules.pay(draft, CARD, "tok", CaptureMode.AUTOMATIC)) == ""


def test_refunds_are_limited_in_number_and_amount(rules: OrderRules) -> None:
    """`OrderRules` lowers the limit to three refunds. The amount paid is 9."""
    rules.begin([3], [3], CaptureMode.AUTOMATIC, 2)

    def refund(amount: int) -> str:
        return refusal(rules, lambda draft: refund_rules.refund(draft, amount, "late"))

    assert refund(10) == "amount_too_large"
    assert refund(7) == ""
    assert refund(3) == "amount_too_large"
    assert refund(1) == ""
    assert refund(1) == ""
    assert rules.order.refunded == 9
    assert refund(1) == "too_many_refunds"


def test_only_delivered_units_can_be_returned(rules: OrderRules) -> None:
    rules.begin([2], [3], CaptureMode.AUTOMATIC, 2)

    def ask(count: int) -> str:
        return refusal(
            rules, lambda draft: fulfilment_rules.request_return(draft, (LineItem("cup", count),), "too small")
        )

    assert ask(1) == "not_in_order"
    rules.ship("cup", 2)
    rules.deliver(1)
    assert ask(3) == "not_in_order"
    assert ask(2) == ""
    assert ask(1) == "not_in_order"


def test_after_the_last_refund_a_line_can_only_be_cancelled_completely(rules: OrderRules) -> None:
    """Without this exception, an underpaid line could be neither cancelled nor shipped."""
    rules.begin([1, 3], [3, 3], CaptureMode.AUTOMATIC, 2)
    for _ in range(3):
        assert refusal(rules, lambda draft: refund_rules.refund(draft, 1, "")) == ""
        rules.work_off()

    def cancel(count: int) -> str:
        pots = (LineItem("pot", count),)
        return refusal(rules, lambda draft: cancellation_rules.cancel_lines(draft, pots, "broken"))

    assert cancel(1) == "too_many_refunds"
    assert cancel(3) == ""
    rules.work_off()
    assert [refund.amount for refund in rules.full_order().refunds.values()] == [1, 1, 1, 9]
