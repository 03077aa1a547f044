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
    rules.check_audit()
    rules.teardown()


def error_code(rules: OrderRules, decide: Callable[[Draft], object]) -> str:
    """Run a command, and return its error code, or an empty string if it succeeds."""
    try:
        decide(Draft(rules.full_order(), rules.now_ms))
    except Problem as problem:
        return problem.code
    assert rules.try_command(decide)
    return ""


def pay(draft: Draft) -> None:
    payment_rules.pay(draft, CARD, "tok", CaptureMode.AUTOMATIC)


def test_cancel_lines_cannot_cancel_all_remaining_lines(rules: OrderRules) -> None:
    rules.set_up([1, 1], [3, 4], CaptureMode.AUTOMATIC, 2)
    both = (CUP, LineItem("pot", 1))
    assert error_code(rules, lambda draft: cancellation_rules.cancel_lines(draft, both, "broken")) == "order_state"
    assert error_code(rules, lambda draft: cancellation_rules.cancel_lines(draft, both[:1], "broken")) == ""
    assert error_code(rules, lambda draft: cancellation_rules.cancel_lines(draft, both[1:], "broken")) == "order_state"


def test_payment_attempts_are_limited(rules: OrderRules) -> None:
    """`OrderRules` lowers the limit to three attempts."""
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 0)
    for _ in range(3):
        assert error_code(rules, pay) == ""
        rules.run_due_job(0, "declined", 0, lost=False, twice=False)
    assert error_code(rules, pay) == "too_many_payments"


def test_order_can_only_be_paid_before_it_expires(rules: OrderRules) -> None:
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 0)
    expires_ms = rules.order.expires_ms
    rules.now_ms = expires_ms
    assert error_code(rules, pay) == "order_state"
    rules.now_ms = expires_ms - 1
    assert error_code(rules, pay) == ""


def test_refunds_are_limited_in_number_and_amount(rules: OrderRules) -> None:
    """`OrderRules` lowers the limit to three grants. The amount paid is 9."""
    rules.set_up([3], [3], CaptureMode.AUTOMATIC, 2)

    def refund(amount: int) -> str:
        return error_code(rules, lambda draft: refund_rules.refund(draft, amount, "late"))

    assert refund(10) == "amount_too_large"
    assert refund(7) == ""
    assert refund(3) == "amount_too_large"
    assert refund(1) == ""
    assert refund(1) == ""
    assert rules.order.refunded == 9
    assert refund(1) == "too_many_refunds"


def test_returns_are_limited_to_shipped_units(rules: OrderRules) -> None:
    rules.set_up([2], [3], CaptureMode.AUTOMATIC, 2)

    def request_return(count: int) -> str:
        return error_code(
            rules, lambda draft: fulfilment_rules.request_return(draft, (LineItem("cup", count),), "too small")
        )

    assert request_return(1) == "not_in_order"
    rules.ship("cup", 2)
    rules.deliver(1)
    assert request_return(3) == "not_in_order"
    assert request_return(2) == ""
    assert request_return(1) == "not_in_order"


def test_line_can_only_be_cancelled_in_full_at_the_refund_limit(rules: OrderRules) -> None:
    """Full cancellation must remain possible, or an underpaid line could be neither cancelled nor shipped."""
    rules.set_up([1, 3], [3, 3], CaptureMode.AUTOMATIC, 2)
    for _ in range(3):
        assert error_code(rules, lambda draft: refund_rules.refund(draft, 1, "")) == ""
        rules.run_jobs()

    def cancel(count: int) -> str:
        pots = (LineItem("pot", count),)
        return error_code(rules, lambda draft: cancellation_rules.cancel_lines(draft, pots, "broken"))

    assert cancel(1) == "too_many_refunds"
    assert cancel(3) == ""
    rules.run_jobs()
    assert [refund.amount for refund in rules.full_order().refunds.values()] == [1, 1, 1, 9]
