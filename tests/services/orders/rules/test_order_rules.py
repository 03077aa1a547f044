"""Run the state machine in `order_rules.py`, plus regressions that it found and cases that it rarely reaches."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import engine
from hypothesis.stateful import run_state_machine_as_test

from services.contracts.orders import CaptureMode, LineItem, OrderAction
from services.contracts.prices import Taxed
from services.contracts.states import OrderState
from services.orders.records.restores import Restore
from services.orders.rules import fulfilment_rules, payment_rules, refund_rules
from services.orders.rules.actions import build_overview
from services.orders.rules.draft import Draft
from services.orders.rules.refund_parts import NO_PURPOSE, allocate_by_rate
from tests.services.orders.rules.order_rules import ADDRESS, OrderRules
from tests.support.length import length


def run_rules(examples: int = 150) -> None:
    run_state_machine_as_test(
        OrderRules,
        settings=settings(
            max_examples=examples,
            stateful_step_count=40,
            deadline=None,
            derandomize=length(short=True, long=False),  # `make verify NAME=test-long` searches for new cases
            suppress_health_check=list(HealthCheck),
        ),
    )


def test_the_rules_of_orders() -> None:
    run_rules(length(short=50, long=150))


def test_a_broken_rule_is_reported_by_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    """An off-by-one stock error used to run for minutes and then be reported as a flaky test."""
    monkeypatch.setattr(engine, "MAX_SHRINKING_SECONDS", length(short=1, long=engine.MAX_SHRINKING_SECONDS))
    take = Draft.take_from_stock
    monkeypatch.setattr(Draft, "take_from_stock", lambda draft, sku, quantity: take(draft, sku, quantity + 1))
    with pytest.raises(AssertionError, match=r"stock_balance|^orders/units/\w+/reserved would be -\d"):
        run_rules()


# --- cases that were found --------------------------------------------------------------------------------------------


@pytest.fixture
def rules() -> Iterator[OrderRules]:
    rules = OrderRules()
    yield rules
    try:
        rules.the_auditor_finds_nothing()
        rules.the_bank_says_the_same()
    finally:
        rules.teardown()  # or the patched clock and limits would leak into later tests


def test_goods_that_came_back_do_not_pay_for_lines_that_are_cancelled(rules: OrderRules) -> None:
    rules.begin([2, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.ask_to_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, None)
    assert rules.order.refunded == 3
    rules.cancel_line("pot", 1)
    assert rules.order.refunded == 3 + 4


def test_a_response_is_recorded_even_beyond_the_limit_of_refunds(rules: OrderRules) -> None:
    """Lines cancelled during a capture need one more refund, which the limit must not block."""
    rules.begin([2, 4], [1, 1], CaptureMode.MANUAL, 2)
    rules.capture(1, 3)
    rules.work_off()
    for _ in range(3):  # possible in version 1.0.0
        rules.command(lambda draft: refund_rules.grant_cancelled(draft, NO_PURPOSE, 1))
    rules.capture(1, None)
    rules.cancel_line("pot", 2)
    rules.work_off()
    assert rules.order.refunds == 4
    assert (rules.order.captured, rules.order.refunded) == (6, 3 + 2)


def test_a_refunded_unit_is_not_refunded_again(rules: OrderRules) -> None:
    rules.begin([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund_line("cup", 1)
    rules.ask_to_return("cup", 1, is_accepted=True)
    for amount, returned in (None, 0), (0, 1):
        rules.receive(1, None, None, amount)
        assert (rules.order.refunded, rules.returned()) == (3, returned)


def test_the_customer_keeps_goodwill_when_goods_come_back(rules: OrderRules) -> None:
    rules.begin([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund(2)
    rules.ask_to_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, None)
    assert rules.order.refunded == 2 + 3


def test_staff_can_refund_more_for_a_return_than_its_units_cost(rules: OrderRules) -> None:
    rules.begin([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund_line("cup", 1)
    rules.ask_to_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, 3)
    assert rules.order.refunded == 3 + 3


def test_an_order_expires_though_its_customer_was_sent_to_the_bank_too_late(rules: OrderRules) -> None:
    """The expiry job first runs before the provider responds. Unless it is rescheduled, the stock stays reserved."""
    rules.begin([2], [3], CaptureMode.AUTOMATIC, 1, "action", lost=True)
    rules.time_is_over()
    assert rules.order.state is OrderState.PENDING_PAYMENT
    rules.let_it_end()
    assert rules.order.state is OrderState.EXPIRED


def test_a_completed_order_keeps_its_payment_if_a_later_capture_is_refused(rules: OrderRules) -> None:
    """A line is cancelled and the rest delivered while a second capture is in flight."""
    rules.begin([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.capture(1, 3)
    rules.work_off()
    rules.capture(1, None)
    rules.cancel_line("pot", 1)
    rules.ship("cup", 1)
    rules.deliver(1)
    assert rules.order.state is OrderState.COMPLETED
    rules.work(0, "declined", 0, lost=False, twice=False)
    assert (rules.order.captured, rules.order.refunded) == (3, 0)


def test_the_hold_ends_when_only_free_goods_are_left(rules: OrderRules) -> None:
    rules.begin([1, 1], [0, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.ship("cup", 1)
    rules.deliver(1)
    rules.work_off()
    assert rules.order.state is OrderState.COMPLETED
    assert [account.state for account in rules.bank.accounts.values()] == ["voided"]


def test_the_rest_of_a_partly_captured_payment_lapses(rules: OrderRules) -> None:
    """No void is sent, because providers reject a void after a capture."""
    rules.begin([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.capture(1, None)
    rules.work_off()
    rules.ship("cup", 1)
    rules.deliver(1)
    assert rules.order.state is OrderState.COMPLETED
    (payment,) = rules.full_order().payments.values()
    assert (payment.state, payment.authorised, payment.captured) == ("partially_captured", 7, 3)
    assert not rules.jobs()
    assert not rules.command(lambda draft: payment_rules.capture(draft, 1))


def test_two_cards_are_never_charged_at_once(rules: OrderRules) -> None:
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 1, "action")
    rules.pay(CaptureMode.AUTOMATIC, "another")
    rules.the_customer_decides(True)
    rules.work_off()
    assert [payment.state for payment in rules.full_order().payments.values()] == ["voided", "captured"]
    assert rules.order.state is OrderState.CONFIRMED


def test_a_waiting_card_is_not_charged_after_the_time_to_pay(rules: OrderRules) -> None:
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 1, "action")
    rules.pay(CaptureMode.AUTOMATIC, "another")
    rules.time_is_over()
    rules.let_it_end()
    assert rules.order.state is OrderState.EXPIRED
    assert rules.full_order().payments[2].failure == "withdrawn"


# --- parcels that do not arrive ---------------------------------------------------------------------------------------


def stock_of(rules: OrderRules, sku: str = "cup") -> tuple[int, int]:
    """Return the quantities on hand and allocated."""
    on_hand, reserved, total = (
        rules.shelf.number(f"orders/units/{sku}/{what}".encode()) for what in ("on_hand", "reserved", "total")
    )
    return on_hand, total - on_hand - reserved


@pytest.fixture
def shipped(rules: OrderRules) -> OrderRules:
    """Return an order with two cups in transit in separate parcels, and an unshipped pot."""
    rules.begin([2, 1], [3, 4], CaptureMode.AUTOMATIC, 3)
    assert stock_of(rules) == (98, 0)
    return rules


def test_goods_of_a_lost_parcel_are_shipped_again_from_the_shelf(shipped: OrderRules) -> None:
    shipped.lose(1)
    assert stock_of(shipped) == (98, 0)
    shipped.ship("cup", 1)
    assert stock_of(shipped) == (97, 0)
    for number in (2, 3):
        shipped.deliver(number)
    shipped.cancel_line("pot", 1)
    shipped.work_off()
    assert (shipped.order.state, shipped.order.refunded) == (OrderState.COMPLETED, 4)


def test_goods_of_a_lost_parcel_are_refunded_when_they_are_cancelled(shipped: OrderRules) -> None:
    shipped.lose(1)
    shipped.cancel_line("cup", 1)
    assert (shipped.order.refunded, stock_of(shipped)) == (3, (98, 0))


def test_an_order_of_which_every_parcel_is_lost_can_be_cancelled(shipped: OrderRules) -> None:
    shipped.lose(1)
    shipped.lose(2)
    shipped.cancel(0)
    shipped.work_off()
    assert (shipped.order.state, shipped.order.refunded) == (OrderState.CANCELLED, 3 + 3 + 4)
    assert (stock_of(shipped), stock_of(shipped, "pot")) == ((98, 0), (100, 0))
    shipped.take_back(1, LineItem("cup", 1))  # the parcel turns up and is restocked
    assert stock_of(shipped) == (99, 0)
    shipped.deliver(2)
    assert shipped.full_order().shipments[2].state == "lost"


def test_undelivered_goods_that_come_back_are_kept_for_their_order(shipped: OrderRules) -> None:
    shipped.take_back(1, LineItem("cup", 1))
    assert stock_of(shipped) == (98, 1)
    shipped.take_back(2, None)  # this one is broken
    assert stock_of(shipped) == (98, 1)
    shipped.ship("cup", 2)
    assert stock_of(shipped) == (97, 0)


def test_after_a_parcel_came_back_the_address_can_be_corrected(
    shipped: OrderRules,
) -> None:
    def corrects() -> bool:
        return shipped.command(lambda draft: fulfilment_rules.change_address(draft, ADDRESS))

    shipped.deliver(1)
    assert not corrects()
    shipped.take_back(2, None)
    assert corrects()
    shipped.ship("cup", 1)
    shipped.cancel_line("pot", 1)
    assert not corrects()


def test_the_units_of_a_parcel_can_get_lost_one_by_one(rules: OrderRules) -> None:
    rules.begin([3], [2], CaptureMode.AUTOMATIC, 2)
    rules.ship("cup", 3)
    for _ in range(2):
        rules.lose(1, 1)
    rules.deliver(1)
    assert (rules.order.lines[0].delivered, rules.order.lines[0].open) == (1, 2)
    rules.lose(1, 1)  # too late
    assert rules.full_order().shipments[1].missing == (LineItem("cup", 2),)


def test_a_lost_parcel_that_arrives_after_all_is_not_shipped_again(shipped: OrderRules) -> None:
    shipped.lose(1)
    shipped.deliver(1)
    assert [line.delivered for line in shipped.order.lines] == [1, 0]
    shipped.ship("cup", 1)
    assert shipped.order.shipments == 2
    assert stock_of(shipped) == (98, 0)


@pytest.mark.parametrize("instead", ["shipped", "cancelled"])
def test_a_lost_parcel_that_arrives_too_late_can_only_be_taken_back(shipped: OrderRules, instead: str) -> None:
    """The customer has since received new goods or a refund, so the parcel's units are not returnable."""
    shipped.lose(1)
    if instead == "shipped":
        shipped.ship("cup", 1)
    else:
        shipped.cancel_line("cup", 1)
    before, (on_hand, _) = shipped.order, stock_of(shipped)
    shipped.deliver(1)
    in_other_parcels = {"shipped": 2, "cancelled": 1}[instead]
    assert before.lines[0].returnable == in_other_parcels
    shipped.ask_to_return("cup", in_other_parcels + 1, is_accepted=True)
    assert shipped.order == before
    shipped.take_back(1, LineItem("cup", 1))
    assert stock_of(shipped) == (on_hand + 1, 0)
    assert shipped.order.refunded == before.refunded


# --- free goods ------------ ------------------------------------------------------------------------------------------


def test_free_goods_are_shipped_even_if_the_rest_is_cancelled(rules: OrderRules) -> None:
    """The whole captured amount is refunded, but the order must still count as paid."""
    rules.begin([1, 1], [0, 4], CaptureMode.AUTOMATIC, 2)
    rules.cancel_line("pot", 1)
    rules.work_off()
    rules.ship("cup", 1)
    rules.deliver(1)
    assert (rules.order.state, rules.order.refunded) == (OrderState.COMPLETED, 4)


@pytest.mark.parametrize(("is_goodwill", "shipped"), [(True, ["cup", "pot"]), (False, ["cup"])])
def test_after_a_full_refund_only_goodwill_lets_paid_goods_be_shipped(
    rules: OrderRules, is_goodwill: bool, shipped: list[str]
) -> None:
    rules.begin([1, 1], [0, 4], CaptureMode.AUTOMATIC, 2)
    rules.refund(4 if is_goodwill else None)
    rules.work_off()
    for sku in ("cup", "pot"):
        rules.ship(sku, 1)
    assert [line.sku for line in rules.order.lines if line.shipped] == shipped


@pytest.mark.parametrize(
    ("refunds", "is_shipped"),
    [
        ([1, None], False),  # goodwill, then a refund for the goods
        (["scratch", 6], True),  # a price reduction, then goodwill
        ([3, "cancel the pot"], True),  # goodwill equal to the unshipped cup's price
    ],
)
def test_a_customer_with_all_money_back_gets_goods_only_as_goodwill(
    rules: OrderRules, refunds: list[int | str | None], is_shipped: bool
) -> None:
    """A small goodwill refund before the full refund used to be enough to allow shipping."""
    rules.begin([1, 1], [3, 4], CaptureMode.AUTOMATIC, 2)
    for amount in refunds:
        if amount == "scratch":
            rules.refund_line("cup", 1, is_amount=True)
        elif isinstance(amount, str):
            rules.cancel_line("pot", 1)
        else:
            rules.refund(amount)
        rules.work_off()
    assert rules.order.refunded == rules.order.captured == 7
    rules.ship("cup", 1)
    assert rules.order.shipments == is_shipped


# --- cases that random commands seldom reach --------------------------------------------------------------------------


def test_a_payment_at_the_bank_is_given_up_when_its_order_is_cancelled(rules: OrderRules) -> None:
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 1, "action", lost=True)
    rules.cancel(0)
    assert rules.order.state is OrderState.CANCELLING
    rules.let_it_end()
    assert rules.order.state is OrderState.CANCELLED


def test_an_order_whose_refund_fails_is_not_cancelled(rules: OrderRules) -> None:
    rules.begin([1], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    rules.work(0, "declined", 0, lost=False, twice=False)
    assert rules.order.state is OrderState.CANCELLING
    assert rules.order.needs_attention == refund_rules.REFUND_FAILED


def test_only_the_price_of_the_remaining_goods_is_captured(rules: OrderRules) -> None:
    rules.begin([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.capture(1, None)
    rules.work_off()
    assert rules.order.captured == 3


# --- changes made at the provider ------------- -----------------------------------------------------------------------


@pytest.mark.parametrize("how", ["returned", "cancelled"])
def test_a_won_chargeback_does_not_pay_for_goods_that_are_gone(rules: OrderRules, how: str) -> None:
    """Nothing can be refunded while the bank holds the money, so the refund must follow when the dispute is won."""
    rules.begin([2], [3], CaptureMode.AUTOMATIC, 4 if how == "returned" else 2)
    rules.money_moves_without_us(6, "charge back")
    rules.work_off()
    if how == "returned":
        rules.ask_to_return("cup", 1, is_accepted=True)
        rules.receive(1, None, None, None)
    else:
        rules.cancel_line("cup", 1)
    assert (rules.order.refunded, rules.order.disputes.open) == (0, 6)
    rules.money_moves_without_us(1, "win")
    rules.work_off()
    assert (rules.order.captured, rules.order.refunded, rules.order.refunds_pending) == (6, 3, 0)


def test_a_refund_by_transfer_and_a_chargeback_count_as_paid_back_twice(rules: OrderRules) -> None:
    rules.begin([2], [3], CaptureMode.AUTOMATIC, 4)
    rules.refund(4)
    rules.work(0, "declined", 0, lost=False, twice=False)
    rules.settle_outside(1)
    rules.work_off()
    for disputed, how, code in ((6, "charge back", "given_twice"), (0, "win", "dispute_won")):
        rules.money_moves_without_us(6, how)
        rules.work_off()
        assert (rules.order.refunded, rules.order.disputes.open) == (4, disputed)
        assert code in rules.order.attention_codes
        rules.attend()
        rules.money_moves_without_us(6, how)  # this poll finds nothing new
        rules.work_off()
        assert not rules.order.attention_codes


@pytest.mark.parametrize(("outcome", "refunded"), [("win", 9), ("lose", 5)])
def test_a_refund_that_a_dispute_has_made_fail_is_retried_after_the_decision(
    rules: OrderRules, outcome: str, refunded: int
) -> None:
    rules.begin([3], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    for move in ("charge back", outcome):
        rules.retry(1)
        rules.money_moves_without_us(4, move)
        rules.work_off()
        assert (rules.order.refunds, rules.order.refunded) == (1, 0)
        assert refund_rules.REFUND_FAILED in rules.order.attention_codes
    actions = build_overview(rules.full_order(), rules.now_ms, Restore(), is_staff=True).actions
    assert [one.amount for one in actions if one.name is OrderAction.RETRY_REFUND] == [refunded]
    rules.retry(1)
    rules.work_off()
    assert (rules.order.state, rules.order.refunded) == (OrderState.CANCELLED, refunded)


def test_retries_have_a_limit_after_which_the_grant_can_be_withdrawn(
    rules: OrderRules, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refund_rules, "REFUNDS_MAX", 3)
    rules.begin([3], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    for _ in range(4):
        rules.work_off()
        rules.a_refund_fails_later(rules.order.refunds)
        rules.retry(1)
    assert (rules.order.refunds, rules.order.outstanding) == (3, 9)
    rules.withdraw_grant(1)
    assert (rules.order.state, rules.order.outstanding) == (OrderState.CANCELLED, 0)


def test_everything_can_be_refunded_during_a_dispute_while_a_parcel_is_lost(shipped: OrderRules) -> None:
    """The auditor accepts the refund, and the lost cup is not refunded again when the dispute is won."""
    shipped.money_moves_without_us(1, "charge back")
    shipped.work_off()
    shipped.lose(1)
    shipped.refund(None)
    shipped.the_auditor_finds_nothing()
    shipped.money_moves_without_us(1, "win")
    shipped.work_off()
    shipped.cancel_line("cup", 1)
    assert (shipped.order.lines[0].cancelled, shipped.order.refunded) == (1, 10)


@pytest.mark.parametrize("is_at_provider", [True, False])
def test_a_failed_refund_is_owed_unless_a_later_one_counts_for_it(shipped: OrderRules, is_at_provider: bool) -> None:
    shipped.cancel_line("pot", 1)
    shipped.work(0, "declined", 0, lost=False, twice=False)
    if is_at_provider:
        shipped.money_moves_without_us(4, "refund")
    else:
        shipped.refund(4)  # goodwill
    shipped.work_off()
    shipped.settle_outside(1)
    assert shipped.order.refunded == (4 if is_at_provider else 8)


def test_money_beyond_the_price_goes_back_without_tax() -> None:
    assert allocate_by_rate([Taxed(1900, 100, 19, 119)], 120) == (Taxed(1900, 100, 19, 119), Taxed(0, 1, 0, 1))
