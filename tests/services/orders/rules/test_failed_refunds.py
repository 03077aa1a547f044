"""A refund that has failed is paid once: not twice, and not less."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from services.contracts.orders import CaptureMode, LineItem
from services.orders.records.restores import Restore
from services.orders.rules import cancellation_rules, payment_rules
from services.orders.rules.actions import overview_of
from tests.services.orders.rules.order_rules import OrderRules
from tests.support.length import length

BOTH = (LineItem("cup", 1), LineItem("pot", 1))


def return_a_cup(rules: OrderRules, amount: int | None = None) -> None:
    rules.ask_to_return("cup", 1, is_accepted=True)
    rules.receive(rules.order.returns, None, None, amount)


STEPS: dict[str, Callable[[OrderRules], None]] = {
    "goodwill": lambda rules: rules.refund(2),
    "scratch": lambda rules: rules.refund_line("cup", 1, is_amount=True),
    "price": lambda rules: rules.refund_line("cup", 3, is_amount=True),
    "unit": lambda rules: rules.refund_line("cup", 1),
    "cancel": lambda rules: rules.cancel_line("cup", 1),
    "cancel pot": lambda rules: rules.cancel_line("pot", 1),
    "cancel both": lambda rules: rules.apply(lambda draft: cancellation_rules.cancel_lines(draft, BOTH, "gone", ())),
    "return": return_a_cup,
    "return for 0": lambda rules: return_a_cup(rules, 0),
    "return for 1": lambda rules: return_a_cup(rules, 1),
    "return for 2": lambda rules: return_a_cup(rules, 2),
    "all": lambda rules: rules.refund(None),
    "dashboard": lambda rules: rules.money_moves_without_us(1, "refund"),
    "dispute": lambda rules: rules.money_moves_without_us(3, "charge back"),
    "win": lambda rules: rules.money_moves_without_us(3, "win"),
    "fail": lambda rules: rules.a_refund_fails_later(rules.order.refunds),
    "settle": lambda rules: rules.settle_outside(rules.order.refunds),
}


@contextmanager
def after(steps: list[str]) -> Iterator[OrderRules]:
    """Sell 9 cups at 3 and 2 pots at 4, ship 3 cups, take the steps, and try to settle each refund."""
    rules = OrderRules()
    try:
        with patch.object(payment_rules, "REFUNDS_MAX", 50):
            rules.begin([9, 2], [3, 4], CaptureMode.AUTOMATIC, 2)
            rules.ship("cup", 3)
            for step in steps:
                STEPS[step](rules)
                rules.work_off()
            for number in range(1, rules.order.refunds + 1):
                rules.settle_outside(number)
            rules.the_auditor_finds_nothing()
            yield rules
    finally:
        rules.teardown()


def owed_rest(rules: OrderRules) -> int:
    return overview_of(rules.full_order(), rules.now_ms, Restore(), is_staff=True).owed_rest


@pytest.mark.parametrize(
    ("steps", "refunded", "rest"),
    [
        ("cancel, fail, dispute, win, fail", 3, 0),
        ("cancel, fail, dispute, win, fail, settle", 3, 0),
        ("cancel, fail, dispute", 0, 0),
        ("cancel, fail, price", 3, 0),
        ("cancel, fail, scratch", 1, 2),
        ("cancel, fail, dashboard", 1, 2),
        ("cancel, fail, dashboard, scratch, scratch", 3, 0),
        ("cancel, fail, cancel, fail, price", 6, 0),
        ("goodwill, fail, goodwill", 2, 0),
        ("goodwill, fail, goodwill, fail", 2, 0),
        ("scratch, fail, scratch", 1, 0),
        ("unit, fail, unit", 3, 0),
        ("unit, fail, return", 3, 0),
        ("return, fail, unit", 3, 0),
        ("price, fail, unit", 3, 0),
        ("scratch, fail, unit", 3, 0),
        ("unit, fail, price, fail, unit", 3, 0),
        ("dispute, cancel, cancel, fail, win, dashboard", 4, 2),
        ("all, fail, dashboard", 1, 34),
        ("return for 2, dispute, win", 2, 0),
        ("dispute, return for 2, win", 2, 0),
        ("dispute, return for 0, win", 0, 0),
        ("dispute, return, win", 3, 0),
        ("dashboard, return for 1, dispute, win", 2, 0),
        ("dashboard, dispute, return for 1, win", 2, 0),
        ("return for 2, dashboard, dispute, cancel, win", 6, 0),
        ("return for 2, dashboard, cancel, fail, dispute, win", 6, 0),
        ("dispute, dashboard, return for 2, fail, win", 3, 0),
        ("dashboard, dashboard, dashboard, return for 2, fail", 5, 0),
        ("dashboard, dashboard, dashboard, return for 2, fail, cancel", 6, 0),
        ("return for 2, fail, dispute, win", 2, 0),
        ("return for 2, fail, dashboard, dashboard", 2, 0),
        ("return for 2, scratch, dispute, cancel, win", 6, 0),
        ("unit, fail, return for 2", 2, 1),
        ("goodwill, fail, dashboard, dashboard", 2, 0),
        ("goodwill, fail, dashboard, dashboard, cancel", 5, 0),
        ("goodwill, fail, dispute, win", 2, 0),
        ("return for 2, cancel, fail, dashboard, dispute, win", 5, 0),
        # These are for different things.
        ("cancel, fail, cancel", 6, 0),
        ("cancel, fail, cancel both", 10, 0),
        ("dispute, cancel pot, cancel, fail, win", 7, 0),
        ("cancel, fail, unit", 6, 0),
        ("cancel, fail, price, fail, unit", 6, 0),
        ("unit, fail, cancel", 6, 0),
        ("scratch, fail, cancel pot", 5, 0),
        ("cancel pot, fail, price", 7, 0),
        ("goodwill, fail, scratch", 3, 0),
        ("dispute, cancel, scratch, fail", 1, 0),
    ],
)
def test_a_failed_refund_is_paid_once(steps: str, refunded: int, rest: int) -> None:
    with after(steps.split(", ")) as rules:
        assert (rules.order.refunded, owed_rest(rules)) == (refunded, rest)


@pytest.mark.parametrize("more", [(), ("dashboard",)])
def test_the_customer_gets_the_price_of_the_units_that_are_gone_whatever_fails(more: tuple[str, ...]) -> None:
    """A refund in the dashboard counts for these units, or comes on top."""
    names = ["cancel", "cancel pot", "return", "return for 2", "dispute", "win", "fail", "fail", "settle", *more]
    for seed in range(length(short=20, long=500)):
        steps = [*random.Random(seed).choices(names, k=12), "win"]
        with after(steps) as rules:
            price = sum(line.unit_price * (line.cancelled + line.returned) for line in rules.order.lines)
            withheld = [step for step in steps if step.startswith("return")][:3].count("return for 2")
            on_top = rules.order.refunded + owed_rest(rules) - (price - withheld)
            assert 0 <= on_top <= steps.count("dashboard"), steps
