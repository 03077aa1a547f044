"""How grants are allocated to lines, shipping and tax rates. Each order is audited at the end."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import asdict

from services.contracts.orders import CaptureMode, LineItem, RefundLine
from services.contracts.prices import PriceMode, Taxed, line_amount, sum_by_rate
from services.orders.prices.calculation import Discount, Item, calculate
from services.orders.records.orders import OrderLine
from services.orders.rules import cancellation_rules, fulfilment_rules, refund_rules
from services.orders.rules.draft import Draft
from services.orders.rules.refund_parts import GrantTotals
from services.shared.problems import Problem
from tests.services.orders.rules.order_rules import SKUS, OrderRules
from tests.support.length import length

pytestmark = pytest.mark.integration


@contextmanager
def paid_order(
    items: list[Item],
    mode: PriceMode = PriceMode.GROSS,
    percent: int = 0,
    shipping: int = 0,
    capture: CaptureMode = CaptureMode.AUTOMATIC,
) -> Iterator[OrderRules]:
    """Yield an `OrderRules` with a paid order and a raised limit on the number of grants."""
    priced = calculate(items, mode, Discount("SALE" if percent else "", percent), lambda _: shipping)
    lines = tuple(
        OrderLine(sku, sku, item.quantity, **asdict(line))
        for sku, item, line in zip(SKUS, items, priced.lines, strict=False)
    )
    rules = OrderRules()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(refund_rules, "GRANTS_MAX", 1000)
            rules.place_quoted(lines, priced.quote)
            rules.pay(capture)
            rules.run_jobs()
            yield rules
            rules.check_audit()
    finally:
        rules.teardown()


def deliver_all(rules: OrderRules) -> None:
    for number, line in enumerate(rules.order.lines, 1):
        rules.ship(line.sku, line.quantity)
        rules.deliver(number)


def return_unit(rules: OrderRules, sku: str, amount: int | None = None) -> None:
    rules.request_return(sku, 1, is_accepted=True)
    rules.try_command(lambda draft: fulfilment_rules.receive_return(draft, draft.order.returns, None, (), amount, ""))


def refund_parts(rules: OrderRules, *lines: RefundLine, shipping: int = 0) -> None:
    rules.try_command(lambda draft: refund_rules.refund(draft, None, "", lines, shipping, in_addition=True))


def run_step(rules: OrderRules, kind: str, sku: str, amount: int) -> None:
    match kind:
        case "piece":
            refund_parts(rules, RefundLine(sku, 1, 0))
        case "reduction":
            refund_parts(rules, RefundLine(sku, 0, amount))
        case "shipping":
            refund_parts(rules, shipping=amount)
        case "return":
            return_unit(rules, sku)
        case "cancel":
            rules.try_command(partial(cancellation_rules.cancel_lines, items=(LineItem(sku, 1),), reason=""))
        case "fail":
            rules.fail_completed_refund(amount % 4 + 1)
        case "settle":
            rules.settle_outside(amount % 4 + 1)
        case "goodwill":
            rules.refund(amount)
        case _:
            rules.change_at_bank(amount, kind)


def refunded_by_rate(rules: OrderRules) -> tuple[Taxed, ...]:
    grants = rules.full_order().grants.values()
    return sum_by_rate(part for grant in grants if grant.is_valid for part in grant.by_rate)


items = st.builds(Item, st.integers(5, 5000), st.integers(1, 3), st.sampled_from([0, 5500, 7000, 19000, 27000]))
ITEMISED_STEPS = ["piece", "reduction", "shipping", "return", "cancel", "fail"]
UNITEMISED_STEPS = ["goodwill", "charge back", "refund", "win", "settle"]


@pytest.mark.parametrize("kinds", [ITEMISED_STEPS, ITEMISED_STEPS + UNITEMISED_STEPS], ids=["named", "any"])
@settings(max_examples=length(short=20, long=1500), deadline=None, suppress_health_check=list(HealthCheck))
@given(
    items=st.lists(items, min_size=2, max_size=3),
    mode=st.sampled_from(PriceMode),
    percent=st.sampled_from([0, 10, 33]),
    shipping=st.sampled_from([0, 1, 495]),
    data=st.data(),
)
def test_refunding_everything_in_any_order_returns_exactly_what_was_paid(
    kinds: list[str], items: list[Item], mode: PriceMode, percent: int, shipping: int, data: st.DataObject
) -> None:
    steps = st.tuples(st.sampled_from(kinds), st.sampled_from(SKUS[: len(items)]), st.integers(1, 400))
    with paid_order(items, mode, percent, shipping) as rules:
        for number, line in enumerate(rules.order.lines, 1):
            rules.ship(line.sku, max(1, line.quantity - 1))
            rules.deliver(number)

        for kind, sku, amount in data.draw(st.lists(steps, min_size=4, max_size=12)):
            run_step(rules, kind, sku, amount)
            rules.run_jobs()
        rules.change_at_bank(1, "win")  # a chargeback must be reversed before that amount can be refunded
        rules.run_jobs()
        if kinds is ITEMISED_STEPS:
            totals = GrantTotals(rules.order, rules.full_order().grants.values())
            for line in data.draw(st.permutations(rules.order.lines)):
                if totals.remaining(line):
                    refund_parts(rules, RefundLine(line.sku, 0, totals.remaining(line)))
            if totals.shipping_left:
                refund_parts(rules, shipping=totals.shipping_left)
        else:
            rules.refund(None)
        assert rules.order.refunded + rules.order.outstanding == rules.order.total
        assert refunded_by_rate(rules) == tuple(part for part in rules.order.quote.by_rate if part.gross)


LAMP_AND_BULB = [Item(10000, 1, 19000), Item(2000, 1, 7000)]  # their SKUs are "cup" and "pot"


def test_reduction_applies_to_its_line_and_shipping_is_refunded_last() -> None:
    with paid_order(LAMP_AND_BULB, shipping=600) as rules:
        deliver_all(rules)
        rules.refund_line("cup", 3000, is_amount=True)
        return_unit(rules, "pot")
        return_unit(rules, "cup", 7600)
        reduction, bulb, lamp = rules.full_order().grants.values()
        assert reduction.by_rate == (Taxed(19000, 2521, 479, 3000),)
        assert (bulb.lines, bulb.by_rate) == ((RefundLine("pot", 1, 2000),), (line_amount(rules.order.lines[1]),))
        assert (lamp.lines, lamp.shipping) == ((RefundLine("cup", 1, 7000),), rules.order.quote.shipping)


def test_fully_refunded_line_is_not_shipped() -> None:
    with paid_order(LAMP_AND_BULB) as rules:
        rules.refund_line("pot", 2000, is_amount=True)
        rules.ship("pot", 1)
        rules.ship("cup", 1)
        rules.cancel_line("pot", 1)
        assert ([line.shipped for line in rules.order.lines], rules.order.refunded) == ([1, 0], 2000)


def test_refund_for_shipped_unit_does_not_cover_a_cancelled_unit() -> None:
    with paid_order([Item(300, 3, 0)]) as rules:
        rules.ship("cup", 1)
        rules.refund_line("cup", 1)
        rules.cancel_line("cup", 1)
        assert rules.order.refunded == 600


def mark_lost(rules: OrderRules, number: int, count: int) -> None:
    assert rules.try_command(lambda draft: fulfilment_rules.mark_lost(draft, number, (LineItem("cup", count),), ""))


def test_refunded_unit_that_is_lost_and_cancelled_is_refunded_once() -> None:
    with paid_order([Item(1000, 2, 0)]) as rules:
        rules.ship("cup", 2)
        rules.refund_line("cup", 1)
        mark_lost(rules, 1, 1)
        rules.cancel_line("cup", 1, amount=0)
        assert (rules.order.lines[0].cancelled, rules.order.refunded) == (1, 1000)
        rules.deliver(1)
        return_unit(rules, "cup", 1000)
        assert rules.order.refunded == 2000


def test_refund_of_cancelled_unit_leaves_other_unit_refundable() -> None:
    with paid_order([Item(1000, 2, 0)]) as rules:
        rules.ship("cup", 2)
        rules.refund_line("cup", 1)
        mark_lost(rules, 1, 1)
        rules.cancel_line("cup", 1, amount=0)
        rules.refund_line("cup", 1000, is_amount=True)
        assert rules.order.refunded == 2000


@pytest.mark.parametrize(
    ("sku", "code", "field_code"), [("vase", "not_in_order", "unknown_product"), ("cup", "invalid_body", "duplicate")]
)
def test_refund_error_points_at_the_invalid_line(sku: str, code: str, field_code: str) -> None:
    with paid_order(LAMP_AND_BULB) as rules, pytest.raises(Problem) as raised:
        refund_rules.refund(Draft(rules.full_order(), 0), None, "", [RefundLine("cup", 0, 1), RefundLine(sku, 0, 1)])
    (error,) = raised.value.errors
    assert (raised.value.code, error.pointer, error.code) == (code, "/lines/1/sku", field_code)


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "came back"])
def test_undelivered_unit_is_not_refunded_twice_by_refund_and_cancel(is_lost: bool) -> None:
    with paid_order([Item(1000, 2, 0)]) as rules:
        rules.ship("cup", 1)
        rules.ship("cup", 1)
        if is_lost:
            mark_lost(rules, 2, 1)
        else:
            assert rules.try_command(lambda draft: fulfilment_rules.take_back(draft, 2, (LineItem("cup", 1),), ""))
        rules.refund_line("cup", 1)
        rules.cancel_line("cup", 1)
        assert rules.order.refunded == 1000
        rules.refund_line("cup", 1)  # this can now refer only to the other unit
        assert rules.order.refunded == 2000


def test_refunded_unit_of_lost_parcel_is_not_reshipped() -> None:
    with paid_order([Item(1000, 3, 0)]) as rules:
        rules.ship("cup", 3)
        rules.refund_line("cup", 1)
        mark_lost(rules, 1, 3)
        rules.ship("cup", 3)
        assert rules.order.lines[0].shipped == 0
        rules.cancel_line("cup", 1, amount=0)
        assert (rules.order.lines[0].cancelled, rules.order.refunded) == (1, 1000)


def test_refund_at_provider_excludes_tax_on_uncharged_lines() -> None:
    with paid_order(LAMP_AND_BULB, capture=CaptureMode.MANUAL) as rules:
        rules.cancel_line("pot", 1)
        rules.capture(1, None)
        rules.run_jobs()
        rules.change_at_bank(10000, "refund")
        rules.run_jobs()
        assert refunded_by_rate(rules) == (line_amount(rules.order.lines[0]),)


@pytest.mark.parametrize(
    "steps",
    [
        "fail lose settle cancel",
        "fail lose cancel settle",
        "lose fail settle cancel",
        "lose fail cancel settle",
        "lose cancel fail settle",
        "fail settle lose cancel",
    ],
)
def test_lost_unit_with_failed_refund_is_repaid_once(steps: str) -> None:
    with paid_order([Item(1000, 2, 0)]) as rules:
        rules.ship("cup", 2)
        rules.refund_line("cup", 1)
        rules.run_jobs()
        actions = {
            "fail": partial(rules.fail_completed_refund, 1),
            "lose": partial(mark_lost, rules, 1, 1),
            "settle": partial(rules.settle_outside, 1),
            "cancel": partial(rules.cancel_line, "cup", 1, amount=0),
        }
        for step in steps.split():
            actions[step]()
        assert (rules.order.lines[0].cancelled, rules.order.refunded) == (1, 1000)
