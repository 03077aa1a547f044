"""A state machine that exercises the order rules against a fake bank and an in-memory store.

Customers and staff issue random commands while time advances. Workers run jobs in any order, lose responses, and repeat
or delay jobs. Limits are lowered so that runs reach them.

After each step, the order and the stock must pass the audit, and the bank's books must agree with the order. A rejected
command must change nothing. At the end all jobs are run, after which none may remain and the shop may keep no money for
unsold goods.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

import kvstore
from demo.sandbox.adapter import CARD
from kvstore.unstable import Job
from services.admin.audit.findings import Findings
from services.admin.audit.orders import orders as _declares_the_checks  # noqa: F401
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case, DurableJobs
from services.admin.audit.orders.order_indexes import attention_index_key, expected_order_number, state_index_key
from services.admin.audit.orders.stock import PRODUCT_CHECKS, ExpectedStock, ProductStock
from services.contracts.orders import CaptureMode, LineItem, Payout, RefundLine
from services.contracts.prices import Quote
from services.contracts.states import OrderState
from services.orders.prices.calculation import Item, calculate
from services.orders.privacy import erasure
from services.orders.privacy.erasure import FORGET_CUSTOMER
from services.orders.providers.provider import RequiresAction
from services.orders.records.orders import EventRecord, Order, OrderLine, Payment, ShipTo, StockHeld, decode_event
from services.orders.records.restores import Restore
from services.orders.rules import (
    cancellation_rules,
    fulfilment_rules,
    payment_rules,
    reconciliation_rules,
    refund_rules,
)
from services.orders.rules.actions import build_overview, lines_to_pack
from services.orders.rules.draft import Draft, FullOrder
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.orders.order_events import checked_operations
from tests.support.shop.job_runs import decode_job, write_of
from tests.support.shop.stories.order_shelf import Account, Bank, Shelf

ORDER_ID = 12
STOCK = 100
EXPIRES_MS = 1_000
SKUS = ("cup", "pot", "tin")
ADDRESS = encode(ShipTo("Ada", "1 Street", "", "12345", "Town", "", "DE", ""))
FORGET_WITHIN_MS = 5_000
# An order that needs more jobs than this is considered stuck.
JOBS_MAX = 200

outcomes = st.sampled_from(["authorised", "action", "pending", "declined"])
quantity = st.integers(1, 3)


def granted(found: FullOrder) -> int:
    """Return the sum of the grants that are neither withdrawn nor provisional."""
    return sum(one.amount for one in found.grants.values() if one.is_valid and one.origin != "provider")


class OrderRules(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.shelf, self.bank = Shelf(), Bank()
        self.now_ms = 1
        self.captures_at_once = False
        self.patches = [patch.object(payment_rules, "PAYMENTS_MAX", 3), patch.object(refund_rules, "GRANTS_MAX", 3)]
        self.patches += [
            patch.object(fulfilment_rules, name, 3) for name in ("SHIPMENTS_MAX", "RETURNS_MAX", "OPEN_RETURNS_MAX")
        ]
        self.patches.append(patch.object(payment_rules, "PAY_AGAIN_MS", EXPIRES_MS))
        self.patches.append(patch.object(jobs, "now_ms", lambda: self.now_ms))
        for one in self.patches:
            one.start()

    def teardown(self) -> None:
        try:
            # Skip this after a failure, whose cause would be masked by follow-on errors.
            if self.shelf.records and sys.exception() is None:
                self.let_it_end()
                bring_to_an_end(self)
                self.let_it_end()
        finally:
            for one in self.patches:
                one.stop()

    @initialize(
        quantities=st.lists(quantity, min_size=1, max_size=3),
        prices=st.lists(st.integers(0, 4), min_size=3),
        capture=st.sampled_from(CaptureMode),
        begun=st.sampled_from([0, 1, 1, 1, 2, 2, 3, 4, 4, 4]),
        outcome=outcomes,
        lost=st.booleans(),
        less=st.sampled_from([0, 0, 1]),
        at_once=st.booleans(),
    )
    def begin(
        self, quantities: list[int], prices: list[int], capture: CaptureMode, begun: int,
        outcome: str = "authorised", lost: bool = False, less: int = 0, at_once: bool = False,
    ) -> None:  # fmt: skip
        """Place an order and advance it to `stage`, because random commands rarely get far.

        The stages are 0 (placed), 1 (payment sent), 2 (payment processed), 3 (shipped) and 4 (delivered).
        """
        self.captures_at_once = at_once
        self.place(quantities, prices)
        if begun >= 1:
            self.pay(capture)
        if begun == 1:
            self.work(0, outcome, less, lost=lost, twice=False)
        if begun >= 2:
            self.work_off()
        if begun >= 3:
            self.ship("cup", 1)
            self.ship("cup", 1)
        if begun >= 4:
            self.deliver(1)
            self.deliver(2)

    def place(self, quantities: list[int], prices: list[int]) -> None:
        """Place an order without tax or shipping."""
        lines = tuple(
            OrderLine(sku, sku, count, price, count * price)
            for sku, count, price in zip(SKUS, quantities, prices, strict=False)
        )
        self.place_quoted(lines, calculate([Item(line.unit_price, line.quantity, 0) for line in lines]).quote)

    def place_quoted(self, lines: tuple[OrderLine, ...], quote: Quote) -> None:
        """Write the records of a new order, as `placement.py` does."""
        total = sum(line.total for line in lines) + sum(part.gross for part in quote.shipping)
        state, held = (
            (OrderState.PENDING_PAYMENT, StockHeld.RESERVED) if total else (OrderState.CONFIRMED, StockHeld.ALLOCATED)
        )
        order = Order(
            ORDER_ID, expected_order_number(ORDER_ID), 7, state, "EUR", lines, total, 1, EXPIRES_MS, 1, held, events=1,
            quote=quote,
        )  # fmt: skip
        writes: list[kvstore.Operation] = [
            kvstore.Put(b"orders/order/12", encode(order)),
            kvstore.Put(state_index_key(order), b""),
            kvstore.Put(b"orders/order-address/12", ADDRESS),
            kvstore.Put(b"orders/order-event/12/000001", encode(EventRecord(ORDER_ID, 1, f"order.{state}", 1))),
        ]
        for line in lines:
            writes.append(kvstore.Put(f"orders/units/{line.sku}/on_hand".encode(), b"%d" % (STOCK - line.quantity)))
            writes.append(
                kvstore.Put(f"orders/units/{line.sku}/reserved".encode(), b"%d" % (line.quantity if total else 0))
            )
            writes.append(kvstore.Put(f"orders/units/{line.sku}/total".encode(), b"%d" % STOCK))
        if total:
            writes.append(jobs.put(Service.ORDERS, "expire", str(ORDER_ID), due_ms=EXPIRES_MS))
        self.shelf.write(writes)

    # --- current state --- --------------------------------------------------------------------------------------------

    def full_order(self) -> FullOrder:
        return self.shelf.full_order(ORDER_ID)

    @property
    def order(self) -> Order:
        return self.full_order().order

    def jobs(self) -> list[Job]:
        return [decode_job(record.value) for record in self.shelf.prefixed(b"orders/job/")]

    def account(self, payment: Payment) -> Account:
        return self.bank.accounts[f"{ORDER_ID}:{payment.attempt}:authorise"]

    # --- commands: applied, or rejected without side effects ------ ---------------------------------------------------

    def command(self, decide: Callable[[Draft], object]) -> bool:
        found = self.full_order()
        draft = Draft(found, self.now_ms)
        try:
            decide(draft)
        except Problem as refused:
            problem = refused
        else:
            self.shelf.write(checked_operations(draft))
            return True
        assert problem.kind.status in (404, 409, 422)
        assert found == self.full_order()  # rules must not mutate their input
        return False

    @precondition(lambda self: self.shelf.records)
    @invariant()
    def the_actions_can_be_told(self) -> None:
        """Build the overview, which dry-runs rules in arbitrary states. They may reject, but must not crash."""
        found = self.full_order()
        build_overview(found, self.now_ms, Restore(), is_staff=True)
        assert found == self.full_order()

    @rule(capture=st.sampled_from(CaptureMode), card=st.sampled_from(["tok", "tok", "another"]))
    def pay(self, capture: CaptureMode, card: str = "tok") -> None:
        before = self.full_order()
        if self.command(lambda draft: payment_rules.pay(draft, CARD, card, capture)):
            assert self.now_ms < before.order.expires_ms
            assert not any(one.captured for one in before.payments.values())
            if before.order.live_payment in self.full_order().payments and before.order.live_payment:
                given_up = self.full_order().payments[before.order.live_payment]
                assert given_up.state == "failed" or given_up.is_unwanted

    @rule(attempt=st.integers(1, 3), amount=st.none() | st.integers(1, 30))
    def capture(self, attempt: int, amount: int | None) -> None:
        """Capture a payment. With `amount`, start a partial capture as version 1.0.0 did."""

        def capture(draft: Draft) -> None:
            payment = payment_rules.capture(draft, attempt)
            if amount is not None:
                draft.put(payment, capture_amount=min(amount, payment.capture_amount))

        self.command(capture)

    @rule(amount=st.none() | st.integers(1, 30))
    def refund(self, amount: int | None) -> None:
        before = granted(self.full_order())
        if self.command(lambda draft: refund_rules.refund(draft, amount, "late", in_addition=True)):
            assert granted(self.full_order()) == (self.order.captured if amount is None else before + amount)

    @rule(sku=st.sampled_from(SKUS), count=quantity, is_amount=st.booleans())
    def refund_line(self, sku: str, count: int, is_amount: bool = False) -> None:
        line = RefundLine(sku, 0, count) if is_amount else RefundLine(sku, count, 0)
        self.command(lambda draft: refund_rules.refund(draft, None, "broken", [line], in_addition=True))

    @rule(number=st.integers(1, 4))
    def a_refund_fails_later(self, number: int) -> None:
        found = self.full_order()
        refund = found.refunds.get(number)
        if refund is not None and refund.state == "succeeded" and refund.origin == "shop":
            self.account(found.payments[refund.attempt]).refunds[refund.request_key] = (refund.amount, "failed")
            self.apply(lambda draft: refund_rules.refund_failed(draft, number, "refund_failed"))

    @rule(number=st.integers(1, 4))
    def settle_outside(self, number: int) -> None:
        before = self.full_order()
        if self.command(lambda draft: refund_rules.pay_out(draft, number, Payout.OUTSIDE, "by transfer")):
            assert self.order.refunded == before.order.refunded + before.grants[number].outstanding

    @rule(number=st.integers(1, 4))
    def retry(self, number: int) -> None:
        self.command(lambda draft: refund_rules.pay_out(draft, number, Payout.PROVIDER))

    @rule(number=st.integers(1, 4))
    def withdraw_grant(self, number: int) -> None:
        self.command(lambda draft: refund_rules.withdraw_grant(draft, number, "a mistake"))

    @rule(really=st.integers(0, 3), is_broken=st.booleans())
    def cancel(self, really: int, is_broken: bool = False) -> None:
        if really:  # keep cancellation rare, because little can happen after it
            return
        before = self.order
        if self.command(
            lambda draft: cancellation_rules.cancel(draft, "no", (LineItem("cup", 1),) if is_broken else ())
        ):
            assert not any(line.shipped for line in before.lines)
            assert self.order.state in (OrderState.CANCELLING, OrderState.CANCELLED)

    @rule(sku=st.sampled_from(SKUS), count=quantity, restocked=st.integers(0, 2), amount=st.none() | st.integers(0, 9))
    def cancel_line(self, sku: str, count: int, restocked: int = 0, amount: int | None = None) -> None:
        before = self.full_order()
        back = (LineItem(sku, restocked),) if restocked else ()
        goods = (LineItem(sku, count),)
        if not self.command(lambda draft: cancellation_rules.cancel_lines(draft, goods, "gone", back, amount)):
            return
        if amount is None:
            self.no_more_went_back_than_they_still_had(before, {sku: count})
        else:
            assert granted(self.full_order()) == granted(before) + amount

    def no_more_went_back_than_they_still_had(self, before: FullOrder, gone: dict[str, int]) -> None:
        """Check the amount granted for the cancelled or returned `units`.

        It never exceeds their price, and equals it unless an earlier grant may cover them or too little money remains.
        """
        order = before.order
        price = sum(line.unit_price * gone.get(line.sku, 0) for line in order.lines)
        back = granted(self.full_order()) - granted(before)
        assert 0 <= back <= price
        may_count = any(line.sku in gone for one in before.grants.values() if one.is_valid for line in one.lines)
        if order.captured >= order.owed and not may_count:
            assert back == min(price, order.captured - granted(before))

    @rule(sku=st.sampled_from(SKUS), count=quantity)
    def ship(self, sku: str, count: int) -> None:
        before = self.order
        if self.command(lambda draft: fulfilment_rules.ship(draft, (LineItem(sku, count),), "Post", "P")):
            assert before.state is OrderState.CONFIRMED
            assert before.captured >= before.owed
            assert self.full_order().has_address
            assert not before.holds

    @rule()
    def hand_over(self) -> None:
        if lines_to_pack(self.full_order(), self.now_ms, Restore()):
            self.apply(fulfilment_rules.hand_over)

    @precondition(lambda self: self.shelf.records and self.order.is_handed_over)
    @invariant()
    def only_open_units_are_handed_over(self) -> None:
        assert self.order.state is OrderState.CONFIRMED
        assert any(line.open for line in self.order.lines)

    @rule(count=quantity)
    def send_replacement(self, count: int) -> None:
        before = self.full_order()
        if self.command(lambda draft: fulfilment_rules.send_replacement(draft, (LineItem("cup", count),), "Post", "P")):
            assert count <= before.order.lines[0].delivered
            assert not before.order.holds
            assert (self.order.lines, self.full_order().grants) == (before.order.lines, before.grants)

    @rule()
    def attend(self) -> None:
        self.command(lambda draft: draft.clear_flags(*draft.order.holds))
        self.command(payment_rules.dismiss_flags)

    @rule()
    def say_where_to(self) -> None:
        before = self.order
        if self.command(lambda draft: fulfilment_rules.change_address(draft, ADDRESS)):
            assert before.is_in_progress
            assert not 0 < before.forget_by_ms <= self.now_ms

    @rule()
    def erase_the_customer(self) -> None:
        """Erase the customer, or rerun the erasure job before or after its deadline."""
        by_ms = self.order.forget_by_ms or self.now_ms + FORGET_WITHIN_MS
        is_last = self.now_ms >= by_ms
        self.command(lambda draft: erasure.forget(draft, by_ms, deadline_passed=is_last))
        if is_last:
            assert not self.full_order().has_address

    @invariant()
    def an_erased_customers_address_is_there_while_it_is_needed(self) -> None:
        if not self.shelf.records:
            return
        found = self.full_order()
        if found.order.forget_by_ms and not (found.order.is_in_progress or found.order.owes_refund):
            assert not found.has_address
        if found.order.is_in_progress and not 0 < found.order.forget_by_ms <= self.now_ms:
            assert found.has_address

    @rule(number=st.integers(1, 3))
    def deliver(self, number: int) -> None:
        self.command(lambda draft: fulfilment_rules.deliver(draft, number))

    @rule(number=st.integers(1, 3), some=st.none() | quantity)
    def lose(self, number: int, some: int | None = None) -> None:
        """Mark a parcel as lost, or only `count` units of its first product."""
        before = self.full_order()
        sent = before.shipments.get(number)
        lost = None if some is None or sent is None else (LineItem((sent.lines or sent.replacements)[0].sku, some),)
        if self.command(lambda draft: fulfilment_rules.mark_lost(draft, number, lost, "nobody has seen it")):
            assert sent is not None
            self.is_to_be_shipped_again(before, sent.goods if lost is None else lost)

    @rule(number=st.integers(1, 3), restocked=st.none() | st.builds(LineItem, st.sampled_from(SKUS), quantity))
    def take_back(self, number: int, restocked: LineItem | None) -> None:
        before = self.full_order()
        goods = () if restocked is None else (restocked,)
        if not self.command(lambda draft: fulfilment_rules.take_back(draft, number, goods, "nobody lives there")):
            return
        if before.shipments[number].state == "shipped":
            self.is_to_be_shipped_again(before, before.shipments[number].goods)

    def is_to_be_shipped_again(self, before: FullOrder, goods: tuple[LineItem, ...]) -> None:
        assert self.order.state is (OrderState.CONFIRMED if goods else before.order.state)  # empty for a replacement
        open_before = sum(line.open for line in before.order.lines)
        assert sum(line.open for line in self.order.lines) == open_before + sum(one.quantity for one in goods)

    @rule(sku=st.sampled_from(SKUS), count=quantity, is_accepted=st.booleans())
    def ask_to_return(self, sku: str, count: int, is_accepted: bool) -> None:
        self.command(lambda draft: fulfilment_rules.request_return(draft, (LineItem(sku, count),), "too blue"))
        if is_accepted:
            self.approve(self.order.returns)

    @rule(number=st.integers(1, 3))
    def approve(self, number: int) -> None:
        self.command(lambda draft: fulfilment_rules.approve_return(draft, number, ""))

    @rule(number=st.integers(1, 3))
    def reject(self, number: int) -> None:
        self.command(lambda draft: fulfilment_rules.reject_return(draft, number, ""))

    @rule(
        number=st.integers(1, 3),
        arrived=st.none() | quantity,
        restocked=st.none() | st.builds(LineItem, st.sampled_from(SKUS), quantity),
        amount=st.none() | st.integers(0, 9),
    )
    def receive(self, number: int, arrived: int | None, restocked: LineItem | None, amount: int | None) -> None:
        """Receive `arrived` units of a return, or all outstanding units if it is None."""
        before = self.full_order()
        asked = before.returns.get(number)
        some = None if arrived is None or asked is None else (LineItem(asked.lines[0].sku, arrived),)
        goods = () if restocked is None else (restocked,)
        if not self.command(lambda draft: fulfilment_rules.receive_return(draft, number, some, goods, amount, "")):
            return
        assert asked is not None
        (came,) = asked.awaited_lines if some is None else some
        assert self.returned() == sum(line.returned for line in before.order.lines) + came.quantity
        if amount is None:
            self.no_more_went_back_than_they_still_had(before, {came.sku: came.quantity})

    @rule(number=st.integers(1, 3))
    def close(self, number: int) -> None:
        """Close a return, which makes any units that never arrived returnable again."""
        returned = self.returned()
        if self.command(lambda draft: fulfilment_rules.close_return(draft, number, "")):
            assert self.returned() == returned
            assert self.order.return_status == "closed" or number < self.order.returns

    def returned(self) -> int:
        return sum(line.returned for line in self.order.lines)

    @rule(passed_ms=st.sampled_from([1, 100, EXPIRES_MS]))
    def wait(self, passed_ms: int) -> None:
        self.now_ms += passed_ms

    @rule()
    def time_is_over(self) -> None:
        self.now_ms = max(self.now_ms, self.order.expires_ms)
        for job in self.jobs():
            if job.kind == "expire" and job.due_ms <= self.now_ms:
                self.do(job, "", 0, lost=False)

    # --- workers, modelled on `payment_jobs.py` -- --------------------------------------------------------------------

    @rule(
        choice=st.integers(0, 9), outcome=outcomes, less=st.sampled_from([0, 0, 0, 1]),
        lost=st.booleans(), twice=st.booleans(),
    )  # fmt: skip
    def work(self, choice: int, outcome: str, less: int, lost: bool, twice: bool) -> None:
        """Run one due job.

        With `lost`, the bank acts but its response is lost. With `twice`, the job runs again, as after a webhook.
        """
        due = [job for job in self.jobs() if job.due_ms <= self.now_ms]
        if due:
            job = due[choice % len(due)]
            self.do(job, outcome, less, lost=lost)
            if twice:
                self.do(job, outcome, less, lost=False)

    @rule()
    def work_off(self) -> None:
        """Run up to five due jobs without injecting failures."""
        for _ in range(5):
            self.work(0, "authorised", 0, lost=False, twice=False)

    @rule(yes=st.booleans())
    def the_bank_decides(self, yes: bool) -> None:
        self.decide("pending", yes=yes)

    @rule(yes=st.booleans())
    def the_customer_decides(self, yes: bool) -> None:
        self.decide("action", yes=yes)

    @rule(really=st.integers(0, 3))
    def somebody_takes_it_at_the_bank(self, really: int) -> None:
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is not None and not really:
                self.bank.take_by_hand(account)

    @rule(
        amount=st.integers(1, 9),
        how=st.sampled_from(
            ["refund", "refund", "charge back", "charge back what was refunded", "win", "lose", "lapse"]
        ),
    )
    def money_moves_without_us(self, amount: int, how: str) -> None:
        """Simulate an external refund, chargeback, dispute outcome or expired hold, and queue a job to detect it."""
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is None:
                continue
            if how == "refund":
                account.refunded_by_hand += min(amount, max(0, account.left))
            elif how == "charge back":
                account.charged_back += min(amount, max(0, account.left))
            elif how == "charge back what was refunded":
                account.charged_back += min(amount, account.captured - account.charged_back)
            elif how == "win":
                account.charged_back = account.lost
            elif how == "lose":
                account.lost = account.charged_back
            elif account.holds:
                account.state = "lapsed"
            self.shelf.write([jobs.put(Service.ORDERS, "payment", f"{ORDER_ID}-{payment.attempt}", once=True)])

    def decide(self, who: str, *, yes: bool) -> None:
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is not None and account.state == who:
                self.bank.decide(account, payment.amount, yes=yes)

    def do(self, job: Job, outcome: str, less: int, *, lost: bool) -> None:
        match job.kind:
            case "expire":
                self.finish(job, cancellation_rules.expire)
            case "payment":
                self.do_payment(job, outcome, less, lost=lost)
            case "refund":
                self.do_refund(job, outcome, lost=lost)
            case "forget-guest":
                self.finish(job, lambda draft: erasure.forget(draft, self.now_ms, deadline_passed=True))
            case _:
                raise AssertionError(job)

    def do_payment(self, job: Job, outcome: str, less: int, *, lost: bool) -> None:
        attempt = int(job.subject.partition("-")[2])
        payment = self.full_order().payments[attempt]
        match payment.state:
            case "authorising" | "unknown":
                at_once = self.captures_at_once and payment.capture is CaptureMode.AUTOMATIC
                account = self.bank.authorise(payment.request_key, payment.amount, outcome, less, at_once=at_once)
                if lost:
                    self.apply(lambda draft: payment_rules.on_no_response(draft, attempt))
                else:
                    self.told(job, payment, account)
            case "requires_action":
                self.told(job, payment, self.account(payment))
            case "capturing" if (
                outcome == "declined"
                and not self.account(payment).by_hand
                and payment.request_key not in self.account(payment).done
            ):
                if not lost:
                    self.finish(job, lambda draft: payment_rules.on_capture_rejected(draft, attempt))
            case "capturing":
                account = self.account(payment)
                charge = self.bank.capture(payment.request_key, account, payment.capture_amount)
                if charge is None and not lost:
                    now = self.bank.charge(account)
                    self.finish(job, lambda draft: payment_rules.on_capture_rejected(draft, attempt, now))
                elif charge is not None and not lost:
                    self.finish(job, lambda draft: payment_rules.on_captured(draft, attempt, charge))
            case "voiding":
                account = self.account(payment)
                if not self.bank.void(account) and account.captured:
                    taken = self.bank.charge(account)
                    self.finish(job, lambda draft: payment_rules.on_captured(draft, attempt, taken))
                elif not lost:
                    self.finish(job, lambda draft: payment_rules.on_voided(draft, attempt))
            case "authorised" | "partially_captured" | "captured":
                now = self.bank.charge_now(self.account(payment))
                self.finish(job, lambda draft: reconciliation_rules.reconcile(draft, attempt, now))
            case _:
                self.finish(job, lambda draft: None)

    def told(self, job: Job, payment: Payment, account: Account) -> None:
        attempt = payment.attempt

        def decide(draft: Draft) -> None:
            match account.state:
                case "authorised" | "lapsed":
                    payment_rules.on_authorised(draft, attempt, self.bank.charge(account))
                case "declined":
                    payment_rules.on_declined(draft, attempt, "insufficient_funds", "")
                case "action":
                    if payment.state != "requires_action":
                        payment_rules.on_action_required(
                            draft, attempt, RequiresAction(account.id, "https://bank.example")
                        )
                    else:
                        payment_rules.wait_for_customer(draft, attempt, job.due_ms)
                case "pending" if draft.payments[attempt].is_unwanted:
                    payment_rules.void_pending(draft, attempt, account.id)
                case state:
                    assert state == "pending"
                    draft.schedule("payment", job.subject, at_ms=draft.now_ms + 1)  # poll again

        self.finish(job, decide)

    def do_refund(self, job: Job, outcome: str, *, lost: bool) -> None:
        found = self.full_order()
        number = int(job.subject.partition("-")[2])
        asked = found.refunds[number]
        if asked.state != "pending":
            self.finish(job, lambda draft: None)
            return
        account = self.account(found.payments[asked.attempt])
        ends = {"declined": "failed", "pending": "pending"}.get(outcome, "succeeded")
        state = self.bank.refund(asked.request_key, account, asked.amount, ends)
        if lost or state == "pending":
            return
        if state == "succeeded":
            self.finish(job, lambda draft: refund_rules.refund_succeeded(draft, number, "re"))
        else:
            self.finish(job, lambda draft: refund_rules.refund_failed(draft, number, "refund_failed"))

    def apply(self, decide: Callable[[Draft], object]) -> None:
        """Apply a response from the bank. The rules must accept it, so a `Problem` fails the test."""
        draft = Draft(self.full_order(), self.now_ms)
        decide(draft)
        self.shelf.write(checked_operations(draft))

    def finish(self, job: Job, decide: Callable[[Draft], object]) -> None:
        """Apply a job's changes and delete the job in one transaction, like `JobRun.finish`."""
        draft = Draft(self.full_order(), self.now_ms)
        decide(draft)
        operations = checked_operations(draft)
        written = {one.key if isinstance(one, kvstore.Put) else one.start for one in operations
                   if isinstance(one, kvstore.Put | kvstore.Delete)}  # fmt: skip
        key = write_of(job).key
        self.shelf.write([*operations, *([] if key in written else [kvstore.Delete(key)])])

    # --- late responses about an old state of a payment
    # -----------------------------------------------------------------

    @rule(attempt=st.integers(1, 3), number=st.integers(1, 4), what=st.integers(0, 6))
    def late(self, attempt: int, number: int, what: int) -> None:
        """Check that the rules reject a stale response, even though job fencing already prevents one."""
        found = self.full_order()
        payment, refund = found.payments.get(attempt), found.refunds.get(number)
        charge = self.bank.charge(Account("ch-x", "authorised", 9, 9))
        hold = self.bank.charge(Account("ch-x", "authorised", 9))
        response, expected = [
            (lambda draft: payment_rules.on_authorisation_lost(draft, attempt), {"authorised", "capturing"}),
            (
                lambda draft: payment_rules.on_action_required(draft, attempt, RequiresAction("ch-x", "u")),
                {"authorising", "unknown"},
            ),
            (
                lambda draft: payment_rules.on_authorised(draft, attempt, hold),
                {"authorising", "unknown", "requires_action"},
            ),
            (
                lambda draft: payment_rules.on_declined(draft, attempt, "c", ""),
                {"authorising", "unknown", "requires_action"},
            ),
            (
                lambda draft: payment_rules.on_captured(draft, attempt, charge),
                {"authorising", "unknown", "requires_action", "capturing", "voiding"},
            ),
            (lambda draft: payment_rules.on_voided(draft, attempt), {"voiding"}),
            (lambda draft: refund_rules.refund_succeeded(draft, number, "re"), {"pending"}),
        ][what]
        subject = refund if what == 6 else payment
        if subject is None or subject.state not in expected:
            assert not self.command(response)

    # --- invariants -------- ------------------------------------------------------------------------------------------

    @precondition(lambda self: self.shelf.records)
    @invariant()
    def the_auditor_finds_nothing(self) -> None:
        findings = Findings()
        ORDER_CHECKS.run(self.case(), findings)
        for stock in self.stocks(self.case()):
            PRODUCT_CHECKS.run(stock, findings)
        assert not findings.violations, findings.violations[0]

    @precondition(lambda self: self.shelf.records)
    @invariant()
    def the_bank_says_the_same(self) -> None:
        found = self.full_order()
        total = found.order.total
        assert sum(account.captured for account in self.bank.accounts.values()) <= total
        assert len([one for one in self.bank.accounts.values() if one.holds or one.captured]) <= 1, "charged twice"
        for payment in found.payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is None:
                assert payment.state in ("created", "authorising", "unknown", "failed")
                if payment.state == "failed":  # otherwise a stalled worker could still send it
                    events = [event.type for event in self.case().events if event.data == {"attempt": payment.attempt}]
                    assert "payment.authorising" not in events, (
                        "the payment was queued, then failed without reaching the bank"
                    )
                assert payment.authorised == 0
                continue
            if account.by_hand:
                assert payment.captured in (0, account.captured)
            elif payment.state == "capturing":
                assert account.captured in (payment.captured, payment.captured + payment.capture_amount)
            else:
                assert account.captured == payment.captured
            if payment.state == "failed":
                assert account.state in ("declined", "lapsed")
            if payment.state == "voided":
                assert account.state in ("voided", "declined", "lapsed")

    def case(self) -> Case:
        found = self.full_order()
        order = found.order
        states = [record.key for record in self.shelf.prefixed(b"orders/order-state/")]
        assert len(states) == 1
        attention = self.shelf.records.get(attention_index_key(order))
        return Case(
            key=b"orders/order/12",
            order=order,
            payments=tuple(found.payments.values()),
            grants=tuple(found.grants.values()),
            refunds=tuple(found.refunds.values()),
            shipments=tuple(found.shipments.values()),
            returns=tuple(found.returns.values()),
            events=tuple(decode_event(record.value) for record in self.shelf.prefixed(b"orders/order-event/12/")),
            # Include the job that a real erasure would have queued.
            jobs=DurableJobs(
                frozenset([f"{FORGET_CUSTOMER}/7", *(f"{job.kind}/{job.subject}" for job in self.jobs())]),
                frozenset(),
            ),
            in_state_index=states == [state_index_key(order)],
            in_user_index=True,
            attention=attention.value.decode() if attention is not None else None,
            cart=None,
            has_address=found.has_address,
            has_proof=b"orders/order-proof/12" in self.shelf.records,
            open_returns=frozenset(record.key for record in self.shelf.prefixed(b"orders/open-return/")),
        )

    def stocks(self, case: Case) -> list[ProductStock]:
        promised = ExpectedStock()
        promised.add(case)
        stocks = []
        for line in case.order.lines:
            numbers = [self.shelf.number(f"orders/units/{line.sku}/{what}".encode()) for what in
                       ("on_hand", "reserved", "total")]  # fmt: skip
            stocks.append(
                ProductStock(
                    line.sku, True, *numbers, STOCK, promised.reserved[line.sku], promised.allocated[line.sku],
                    promised.shipped[line.sku], promised.restocked[line.sku],
                )
            )  # fmt: skip
        return stocks

    # --- final checks -------------------------------------------------------------------------------------------------

    def work_until_nothing_is_due(self) -> None:
        """Advance time and run jobs until none remain. The bank declines pending payments, and customers do nothing."""
        for _ in range(JOBS_MAX):
            self.the_bank_decides(False)
            due = self.jobs()
            if not due:
                break
            self.now_ms = max(self.now_ms, due[0].due_ms)
            self.do(due[0], "authorised", 0, lost=False)
            self.the_auditor_finds_nothing()
            self.the_bank_says_the_same()
        assert not self.jobs(), f"jobs remain after running {JOBS_MAX}: {self.jobs()}"

    def let_it_end(self) -> None:
        """Poll every payment for unreported changes, drain the job queue, and check the final state."""
        for payment in self.full_order().payments.values():
            self.shelf.write([jobs.put(Service.ORDERS, "payment", f"{ORDER_ID}-{payment.attempt}", once=True)])
        self.work_until_nothing_is_due()
        found = self.full_order()
        order = found.order
        assert order.refunds_pending == 0
        settled = sum(one.amount for one in found.refunds.values() if one.state == "settled_outside")
        twice = sum(one.given_twice for one in found.payments.values())
        left = sum(one.left for one in self.bank.accounts.values())
        assert order.captured - order.refunded - order.disputes.taken == left - settled + twice
        assert order.state is not OrderState.PENDING_PAYMENT
        states = {one.state for one in found.grants.values() if one.origin != "provider"}
        if order.state is OrderState.CANCELLING:
            assert "open" in states, "the order is still cancelling, but no job remains"
        assert all(
            payment.state in ("authorised", "captured", "partially_captured", "voided", "failed")
            for payment in found.payments.values()
        )
        if order.state is OrderState.COMPLETED:
            assert not any(one.holds for one in self.bank.accounts.values()), "a hold remains on a completed order"
        if order.state in (OrderState.CANCELLED, OrderState.EXPIRED):
            assert not any(one.holds for one in self.bank.accounts.values())
            assert order.refundable <= order.outstanding or "withdrawn" in states
            away = ExpectedStock()  # accounts for parcels lost before the cancellation
            away.add(self.case())
            for line in order.lines:
                left = STOCK - away.shipped[line.sku] + away.restocked[line.sku]
                assert self.shelf.number(f"orders/units/{line.sku}/on_hand".encode()) == left


# --- liveness: staff can always complete or cancel an order, and resolve its returns ----- ----------------------------

# In each round, staff capture, ship and deliver (or cancel, if shipping is rejected), and then all jobs run.
ROUNDS_MAX: Final = 6
_ENDED: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)


def bring_to_an_end(rules: OrderRules) -> None:
    """Drive an idle order to a final state with staff commands.

    Individual commands may be rejected, but the order must not get stuck.
    """
    for _ in range(ROUNDS_MAX):
        if rules.order.state in _ENDED and not rules.order.refunds_pending:
            break
        rules.attend()  # a refund or chargeback at the provider puts shipping on hold
        _take_the_money(rules)
        _send_the_goods(rules)
        for number in rules.full_order().grants:
            rules.settle_outside(number)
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
            or rules.command(lambda draft, goods=goods: cancellation_rules.cancel_lines(draft, goods, "lost", (), 0))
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
