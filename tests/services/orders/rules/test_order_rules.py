"""Run the state machine in `order_rules.py`, and test regressions and cases that it rarely reaches."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import engine
from hypothesis.stateful import run_state_machine_as_test

from services.contracts.orders import CaptureMode, LineItem, OrderAction
from services.contracts.prices import Taxed
from services.contracts.states import OrderState
from services.orders.records.orders import Attention
from services.orders.records.restores import Restore
from services.orders.rules import fulfilment_rules, payment_rules, refund_rules
from services.orders.rules.actions import build_overview
from services.orders.rules.draft import Draft
from services.orders.rules.refund_parts import NO_PURPOSE, allocate_by_rate
from tests.services.orders.rules.order_rules import ADDRESS, OrderRules
from tests.support.length import length

pytestmark = pytest.mark.integration


def run_rules(examples: int = 150) -> None:
    run_state_machine_as_test(
        OrderRules,
        settings=settings(
            max_examples=examples,
            stateful_step_count=40,
            deadline=None,
            suppress_health_check=list(HealthCheck),
        ),
    )


def test_random_commands_preserve_order_invariants() -> None:
    run_rules(length(short=50, long=150))


def test_state_machine_reports_the_root_cause_of_an_injected_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    """An off-by-one stock error used to run for minutes and then be reported as a flaky test."""
    monkeypatch.setattr(engine, "MAX_SHRINKING_SECONDS", length(short=1, long=engine.MAX_SHRINKING_SECONDS))
    take = Draft.take_from_stock
    monkeypatch.setattr(Draft, "take_from_stock", lambda draft, sku, quantity: take(draft, sku, quantity + 1))
    with pytest.raises(AssertionError, match=r"stock_balance|^orders/units/\w+/reserved would be -\d"):
        run_rules()


# --- regressions ------------------------------------------------------------------------------------------------------


@pytest.fixture
def rules() -> Iterator[OrderRules]:
    rules = OrderRules()
    yield rules
    try:
        rules.check_audit()
        rules.check_bank()
    finally:
        rules.teardown()  # or the patched clock and limits would leak into later tests


def test_return_refund_does_not_reduce_later_cancellation_refund(rules: OrderRules) -> None:
    rules.set_up([2, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.request_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, None)
    assert rules.order.refunded == 3
    rules.cancel_line("pot", 1)
    assert rules.order.refunded == 3 + 4


def test_capture_response_is_recorded_even_at_the_refund_limit(rules: OrderRules) -> None:
    """Lines cancelled during a capture need one more refund, which the limit must not block."""
    rules.set_up([2, 4], [1, 1], CaptureMode.MANUAL, 2)
    rules.capture(1, 3)
    rules.run_jobs()
    for _ in range(3):  # possible in version 1.0.0
        rules.try_command(lambda draft: refund_rules.grant_cancelled(draft, NO_PURPOSE, 1))
    rules.capture(1, None)
    rules.cancel_line("pot", 2)
    rules.run_jobs()
    assert rules.order.refunds == 4
    assert (rules.order.captured, rules.order.refunded) == (6, 3 + 2)


def test_refunded_unit_is_not_refunded_again_on_return(rules: OrderRules) -> None:
    rules.set_up([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund_line("cup", 1)
    rules.request_return("cup", 1, is_accepted=True)
    for amount, returned in (None, 0), (0, 1):
        rules.receive(1, None, None, amount)
        assert (rules.order.refunded, rules.returned()) == (3, returned)


def test_goodwill_is_not_deducted_from_return_refund(rules: OrderRules) -> None:
    rules.set_up([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund(2)
    rules.request_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, None)
    assert rules.order.refunded == 2 + 3


def test_staff_can_explicitly_refund_return_of_already_refunded_unit(rules: OrderRules) -> None:
    rules.set_up([3, 1], [3, 4], CaptureMode.AUTOMATIC, 4)
    rules.refund_line("cup", 1)
    rules.request_return("cup", 1, is_accepted=True)
    rules.receive(1, None, None, 3)
    assert rules.order.refunded == 3 + 3


def test_order_expires_if_bank_challenge_arrives_after_the_deadline(rules: OrderRules) -> None:
    """The expiry job first runs before the provider responds. Unless it is rescheduled, the stock stays reserved."""
    rules.set_up([2], [3], CaptureMode.AUTOMATIC, 1, "action", lost=True)
    rules.pass_deadline()
    assert rules.order.state is OrderState.PENDING_PAYMENT
    rules.run_to_completion()
    assert rules.order.state is OrderState.EXPIRED


def test_completed_order_keeps_its_payment_if_later_capture_is_rejected(rules: OrderRules) -> None:
    """A line is cancelled and the rest delivered while a second capture is in flight."""
    rules.set_up([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.capture(1, 3)
    rules.run_jobs()
    rules.capture(1, None)
    rules.cancel_line("pot", 1)
    rules.ship("cup", 1)
    rules.deliver(1)
    assert rules.order.state is OrderState.COMPLETED
    rules.run_due_job(0, "declined", 0, lost=False, twice=False)
    assert (rules.order.captured, rules.order.refunded) == (3, 0)


def test_hold_is_voided_when_only_free_goods_remain(rules: OrderRules) -> None:
    rules.set_up([1, 1], [0, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.ship("cup", 1)
    rules.deliver(1)
    rules.run_jobs()
    assert rules.order.state is OrderState.COMPLETED
    assert [account.state for account in rules.bank.accounts.values()] == ["voided"]


def test_remainder_of_partially_captured_hold_is_left_to_expire(rules: OrderRules) -> None:
    """No void is sent, because providers reject a void after a capture."""
    rules.set_up([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.capture(1, None)
    rules.run_jobs()
    rules.ship("cup", 1)
    rules.deliver(1)
    assert rules.order.state is OrderState.COMPLETED
    (payment,) = rules.full_order().payments.values()
    assert (payment.state, payment.authorised, payment.captured) == ("partially_captured", 7, 3)
    assert not rules.jobs()
    assert not rules.try_command(lambda draft: payment_rules.capture(draft, 1))


def test_abandoned_card_is_voided_even_if_approved_later(rules: OrderRules) -> None:
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 1, "action")
    rules.pay(CaptureMode.AUTOMATIC, "another")
    rules.resolve_challenge(True)
    rules.run_jobs()
    assert [payment.state for payment in rules.full_order().payments.values()] == ["voided", "captured"]
    assert rules.order.state is OrderState.CONFIRMED


def test_queued_card_is_not_charged_after_the_deadline(rules: OrderRules) -> None:
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 1, "action")
    rules.pay(CaptureMode.AUTOMATIC, "another")
    rules.pass_deadline()
    rules.run_to_completion()
    assert rules.order.state is OrderState.EXPIRED
    assert rules.full_order().payments[2].failure == "withdrawn"


# --- parcels that do not arrive ---------------------------------------------------------------------------------------


def stock_of(rules: OrderRules, sku: str = "cup") -> tuple[int, int]:
    """Return the quantities on hand and allocated."""
    on_hand, reserved, total = (
        rules.store.number(f"orders/units/{sku}/{counter}".encode()) for counter in ("on_hand", "reserved", "total")
    )
    return on_hand, total - on_hand - reserved


@pytest.fixture
def shipped(rules: OrderRules) -> OrderRules:
    """Return an order with two cups in transit in separate parcels, and an unshipped pot."""
    rules.set_up([2, 1], [3, 4], CaptureMode.AUTOMATIC, 3)
    assert stock_of(rules) == (98, 0)
    return rules


def test_lost_goods_are_reshipped_from_available_stock(shipped: OrderRules) -> None:
    shipped.lose_parcel(1)
    assert stock_of(shipped) == (98, 0)
    shipped.ship("cup", 1)
    assert stock_of(shipped) == (97, 0)
    for number in (2, 3):
        shipped.deliver(number)
    shipped.cancel_line("pot", 1)
    shipped.run_jobs()
    assert (shipped.order.state, shipped.order.refunded) == (OrderState.COMPLETED, 4)


def test_lost_goods_are_refunded_when_cancelled(shipped: OrderRules) -> None:
    shipped.lose_parcel(1)
    shipped.cancel_line("cup", 1)
    assert (shipped.order.refunded, stock_of(shipped)) == (3, (98, 0))


def test_order_can_be_cancelled_if_all_its_parcels_are_lost(shipped: OrderRules) -> None:
    shipped.lose_parcel(1)
    shipped.lose_parcel(2)
    shipped.cancel(0)
    shipped.run_jobs()
    assert (shipped.order.state, shipped.order.refunded) == (OrderState.CANCELLED, 3 + 3 + 4)
    assert (stock_of(shipped), stock_of(shipped, "pot")) == ((98, 0), (100, 0))
    shipped.take_back(1, LineItem("cup", 1))  # the parcel turns up and is restocked
    assert stock_of(shipped) == (99, 0)
    shipped.deliver(2)
    assert shipped.full_order().shipments[2].state == "lost"


def test_goods_returned_undelivered_stay_allocated_to_their_order(shipped: OrderRules) -> None:
    shipped.take_back(1, LineItem("cup", 1))
    assert stock_of(shipped) == (98, 1)
    shipped.take_back(2, None)  # this one is broken
    assert stock_of(shipped) == (98, 1)
    shipped.ship("cup", 2)
    assert stock_of(shipped) == (97, 0)


def test_address_can_be_changed_after_parcel_is_returned_undelivered(
    shipped: OrderRules,
) -> None:
    def try_change_address() -> bool:
        return shipped.try_command(lambda draft: fulfilment_rules.change_address(draft, ADDRESS))

    shipped.deliver(1)
    assert not try_change_address()
    shipped.take_back(2, None)
    assert try_change_address()
    shipped.ship("cup", 1)
    shipped.cancel_line("pot", 1)
    assert not try_change_address()


def test_units_of_a_parcel_can_be_marked_lost_individually(rules: OrderRules) -> None:
    rules.set_up([3], [2], CaptureMode.AUTOMATIC, 2)
    rules.ship("cup", 3)
    for _ in range(2):
        rules.lose_parcel(1, 1)
    rules.deliver(1)
    assert (rules.order.lines[0].delivered, rules.order.lines[0].open) == (1, 2)
    rules.lose_parcel(1, 1)  # too late
    assert rules.full_order().shipments[1].missing == (LineItem("cup", 2),)


def test_lost_parcel_that_is_later_delivered_is_not_reshipped(shipped: OrderRules) -> None:
    shipped.lose_parcel(1)
    shipped.deliver(1)
    assert [line.delivered for line in shipped.order.lines] == [1, 0]
    shipped.ship("cup", 1)
    assert shipped.order.shipments == 2
    assert stock_of(shipped) == (98, 0)


@pytest.mark.parametrize("remedy", ["shipped", "cancelled"])
def test_lost_parcel_found_after_compensation_can_only_be_taken_back(shipped: OrderRules, remedy: str) -> None:
    """The customer has since received new goods or a refund, so the parcel's units are not returnable."""
    shipped.lose_parcel(1)
    if remedy == "shipped":
        shipped.ship("cup", 1)
    else:
        shipped.cancel_line("cup", 1)
    before, (on_hand, _) = shipped.order, stock_of(shipped)
    shipped.deliver(1)
    in_other_parcels = {"shipped": 2, "cancelled": 1}[remedy]
    assert before.lines[0].returnable == in_other_parcels
    shipped.request_return("cup", in_other_parcels + 1, is_accepted=True)
    assert shipped.order == before
    shipped.take_back(1, LineItem("cup", 1))
    assert stock_of(shipped) == (on_hand + 1, 0)
    assert shipped.order.refunded == before.refunded


# --- free goods -------------------------------------------------------------------------------------------------------


def test_free_goods_are_shipped_even_if_the_rest_is_cancelled(rules: OrderRules) -> None:
    """The whole captured amount is refunded, but the order must still count as paid."""
    rules.set_up([1, 1], [0, 4], CaptureMode.AUTOMATIC, 2)
    rules.cancel_line("pot", 1)
    rules.run_jobs()
    rules.ship("cup", 1)
    rules.deliver(1)
    assert (rules.order.state, rules.order.refunded) == (OrderState.COMPLETED, 4)


@pytest.mark.parametrize(("is_goodwill", "shipped"), [(True, ["cup", "pot"]), (False, ["cup"])])
def test_fully_refunded_goods_ship_only_if_refund_was_goodwill(
    rules: OrderRules, is_goodwill: bool, shipped: list[str]
) -> None:
    rules.set_up([1, 1], [0, 4], CaptureMode.AUTOMATIC, 2)
    rules.refund(4 if is_goodwill else None)
    rules.run_jobs()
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
def test_order_refunded_in_steps_ships_only_goods_covered_by_goodwill(
    rules: OrderRules, refunds: list[int | str | None], is_shipped: bool
) -> None:
    """A small goodwill refund before the full refund used to be enough to allow shipping."""
    rules.set_up([1, 1], [3, 4], CaptureMode.AUTOMATIC, 2)
    for amount in refunds:
        if amount == "scratch":
            rules.refund_line("cup", 1, is_amount=True)
        elif isinstance(amount, str):
            rules.cancel_line("pot", 1)
        else:
            rules.refund(amount)
        rules.run_jobs()
    assert rules.order.refunded == rules.order.captured == 7
    rules.ship("cup", 1)
    assert rules.order.shipments == is_shipped


# --- cases that random commands seldom reach --------------------------------------------------------------------------


def test_cancellation_abandons_payment_awaiting_bank_challenge(rules: OrderRules) -> None:
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 1, "action", lost=True)
    rules.cancel(0)
    assert rules.order.state is OrderState.CANCELLING
    rules.run_to_completion()
    assert rules.order.state is OrderState.CANCELLED


def test_order_stays_cancelling_if_its_refund_fails(rules: OrderRules) -> None:
    rules.set_up([1], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    rules.run_due_job(0, "declined", 0, lost=False, twice=False)
    assert rules.order.state is OrderState.CANCELLING
    assert rules.order.needs_attention == Attention.REFUND_FAILED


def test_only_the_price_of_the_remaining_goods_is_captured(rules: OrderRules) -> None:
    rules.set_up([1, 1], [3, 4], CaptureMode.MANUAL, 2)
    rules.cancel_line("pot", 1)
    rules.capture(1, None)
    rules.run_jobs()
    assert rules.order.captured == 3


# --- changes made at the provider -------------------------------------------------------------------------------------


@pytest.mark.parametrize("removal", ["returned", "cancelled"])
def test_unit_removed_during_chargeback_is_refunded_once_won(rules: OrderRules, removal: str) -> None:
    """Nothing can be refunded while the bank holds the money, so the refund must follow when the dispute is won."""
    rules.set_up([2], [3], CaptureMode.AUTOMATIC, 4 if removal == "returned" else 2)
    rules.change_at_bank(6, "charge back")
    rules.run_jobs()
    if removal == "returned":
        rules.request_return("cup", 1, is_accepted=True)
        rules.receive(1, None, None, None)
    else:
        rules.cancel_line("cup", 1)
    assert (rules.order.refunded, rules.order.disputes.open) == (0, 6)
    rules.change_at_bank(1, "win")
    rules.run_jobs()
    assert (rules.order.captured, rules.order.refunded, rules.order.refunds_pending) == (6, 3, 0)


def test_chargeback_after_refund_by_transfer_is_flagged_only_once(rules: OrderRules) -> None:
    rules.set_up([2], [3], CaptureMode.AUTOMATIC, 4)
    rules.refund(4)
    rules.run_due_job(0, "declined", 0, lost=False, twice=False)
    rules.settle_outside(1)
    rules.run_jobs()
    for disputed, event, code in ((6, "charge back", "given_twice"), (0, "win", "dispute_won")):
        rules.change_at_bank(6, event)
        rules.run_jobs()
        assert (rules.order.refunded, rules.order.disputes.open) == (4, disputed)
        assert code in rules.order.attention_codes
        rules.clear_flags()
        rules.change_at_bank(6, event)  # this poll finds nothing new
        rules.run_jobs()
        assert not rules.order.attention_codes


@pytest.mark.parametrize(("outcome", "refunded"), [("win", 9), ("lose", 5)])
def test_refund_that_failed_during_dispute_can_be_retried_afterwards(
    rules: OrderRules, outcome: str, refunded: int
) -> None:
    rules.set_up([3], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    for event in ("charge back", outcome):
        rules.retry(1)
        rules.change_at_bank(4, event)
        rules.run_jobs()
        assert (rules.order.refunds, rules.order.refunded) == (1, 0)
        assert Attention.REFUND_FAILED in rules.order.attention
    actions = build_overview(rules.full_order(), rules.now_ms, Restore(), is_staff=True).actions
    assert [action.amount for action in actions if action.name is OrderAction.RETRY_REFUND] == [refunded]
    rules.retry(1)
    rules.run_jobs()
    assert (rules.order.state, rules.order.refunded) == (OrderState.CANCELLED, refunded)


def test_grant_can_be_withdrawn_after_retry_limit_is_reached(
    rules: OrderRules, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refund_rules, "REFUNDS_MAX", 3)
    rules.set_up([3], [3], CaptureMode.AUTOMATIC, 2)
    rules.cancel(0)
    for _ in range(4):
        rules.run_jobs()
        rules.fail_completed_refund(rules.order.refunds)
        rules.retry(1)
    assert (rules.order.refunds, rules.order.outstanding) == (3, 9)
    rules.withdraw_grant(1)
    assert (rules.order.state, rules.order.outstanding) == (OrderState.CANCELLED, 0)


def test_full_refund_is_allowed_during_dispute_with_a_lost_parcel(shipped: OrderRules) -> None:
    """The auditor accepts the refund, and the lost cup is not refunded again when the dispute is won."""
    shipped.change_at_bank(1, "charge back")
    shipped.run_jobs()
    shipped.lose_parcel(1)
    shipped.refund(None)
    shipped.check_audit()
    shipped.change_at_bank(1, "win")
    shipped.run_jobs()
    shipped.cancel_line("cup", 1)
    assert (shipped.order.lines[0].cancelled, shipped.order.refunded) == (1, 10)


@pytest.mark.parametrize("is_at_provider", [True, False])
def test_failed_refund_is_offset_by_provider_refund_but_not_by_goodwill(
    shipped: OrderRules, is_at_provider: bool
) -> None:
    shipped.cancel_line("pot", 1)
    shipped.run_due_job(0, "declined", 0, lost=False, twice=False)
    if is_at_provider:
        shipped.change_at_bank(4, "refund")
    else:
        shipped.refund(4)  # goodwill
    shipped.run_jobs()
    shipped.settle_outside(1)
    assert shipped.order.refunded == (4 if is_at_provider else 8)


def test_amount_above_the_price_is_refunded_without_tax() -> None:
    assert allocate_by_rate([Taxed(1900, 100, 19, 119)], 120) == (Taxed(1900, 100, 19, 119), Taxed(0, 1, 0, 1))
