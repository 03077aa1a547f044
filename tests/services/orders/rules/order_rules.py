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
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import kvstore
from demo.sandbox.adapter import CARD
from kvstore.unstable import Job
from services.admin.audit.findings import Findings
from services.admin.audit.orders import orders as _order_checks  # noqa: F401 (registers the checks)
from services.admin.audit.orders.order_case import ORDER_CHECKS, DurableJobs, OrderRecords
from services.admin.audit.orders.order_indexes import attention_index_key, expected_order_number, state_index_key
from services.admin.audit.orders.stock import PRODUCT_CHECKS, ExpectedStock, ProductStock
from services.contracts.orders import CaptureMode, HoldReason, LineItem, Payout, RefundLine
from services.contracts.prices import Quote
from services.contracts.states import OrderState
from services.orders.prices.calculation import Item, calculate
from services.orders.privacy import erasure
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.providers.provider import RequiresAction
from services.orders.records.full_order import FullOrder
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
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.orders.order_events import checked_operations
from tests.support.shop.job_runs import decode_job, job_put
from tests.support.shop.stories.order_fakes import Account, Bank, DictStore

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


def total_granted(full_order: FullOrder) -> int:
    return sum(grant.amount for grant in full_order.grants.values() if grant.is_valid and grant.origin != "provider")


class OrderRules(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.store, self.bank = DictStore(), Bank()
        self.now_ms = 1
        self.captures_immediately = False
        self.patches = [patch.object(payment_rules, "PAYMENTS_MAX", 3), patch.object(refund_rules, "GRANTS_MAX", 3)]
        self.patches += [
            patch.object(fulfilment_rules, name, 3) for name in ("SHIPMENTS_MAX", "RETURNS_MAX", "OPEN_RETURNS_MAX")
        ]
        self.patches.append(patch.object(payment_rules, "PAY_AGAIN_WINDOW_MS", EXPIRES_MS))
        self.patches.append(patch.object(jobs, "now_ms", lambda: self.now_ms))
        for patcher in self.patches:
            patcher.start()

    def teardown(self) -> None:
        try:
            # Skip this after a failure, whose cause would be masked by follow-on errors.
            if self.store.records and sys.exception() is None:
                self.run_to_completion()
                finish_as_staff(self)
                self.run_to_completion()
        finally:
            for patcher in self.patches:
                patcher.stop()

    @initialize(
        quantities=st.lists(quantity, min_size=1, max_size=3),
        prices=st.lists(st.integers(0, 4), min_size=3),
        capture=st.sampled_from(CaptureMode),
        stage=st.sampled_from([0, 1, 1, 1, 2, 2, 3, 4, 4, 4]),
        outcome=outcomes,
        lost=st.booleans(),
        shortfall=st.sampled_from([0, 0, 1]),
        immediate_capture=st.booleans(),
    )
    def set_up(
        self, quantities: list[int], prices: list[int], capture: CaptureMode, stage: int,
        outcome: str = "authorised", lost: bool = False, shortfall: int = 0, immediate_capture: bool = False,
    ) -> None:  # fmt: skip
        """Place an order and advance it to `stage`, because random commands rarely get far.

        The stages are 0 (placed), 1 (payment sent), 2 (payment processed), 3 (shipped) and 4 (delivered).
        """
        self.captures_immediately = immediate_capture
        self.place(quantities, prices)
        if stage >= 1:
            self.pay(capture)
        if stage == 1:
            self.run_due_job(0, outcome, shortfall, lost=lost, twice=False)
        if stage >= 2:
            self.run_jobs()
        if stage >= 3:
            self.ship("cup", 1)
            self.ship("cup", 1)
        if stage >= 4:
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
        self.store.write(writes)

    # --- current state ------------------------------------------------------------------------------------------------

    def full_order(self) -> FullOrder:
        return self.store.full_order(ORDER_ID)

    @property
    def order(self) -> Order:
        return self.full_order().order

    def jobs(self) -> list[Job]:
        return [decode_job(record.value) for record in self.store.prefixed(b"orders/job/")]

    def account(self, payment: Payment) -> Account:
        return self.bank.accounts[f"{ORDER_ID}:{payment.attempt}:authorise"]

    # --- commands: applied, or rejected without side effects ----------------------------------------------------------

    def try_command(self, decide: Callable[[Draft], object]) -> bool:
        full_order = self.full_order()
        draft = Draft(full_order, self.now_ms)
        try:
            decide(draft)
        except Problem as error:
            problem = error
        else:
            self.store.write(checked_operations(draft))
            return True
        assert problem.kind.status in (404, 409, 422)
        assert full_order == self.full_order()  # rules must not mutate their input
        return False

    @precondition(lambda self: self.store.records)
    @invariant()
    def check_overview(self) -> None:
        """Build the overview, which dry-runs rules in arbitrary states. They may reject, but must not crash."""
        full_order = self.full_order()
        build_overview(full_order, self.now_ms, Restore(), is_staff=True)
        assert full_order == self.full_order()

    @rule(capture=st.sampled_from(CaptureMode), card=st.sampled_from(["tok", "tok", "another"]))
    def pay(self, capture: CaptureMode, card: str = "tok") -> None:
        before = self.full_order()
        if self.try_command(lambda draft: payment_rules.pay(draft, CARD, card, capture)):
            assert self.now_ms < before.order.expires_ms
            assert not any(payment.captured for payment in before.payments.values())
            if before.order.live_payment in self.full_order().payments and before.order.live_payment:
                abandoned = self.full_order().payments[before.order.live_payment]
                assert abandoned.state == "failed" or abandoned.is_unwanted

    @rule(attempt=st.integers(1, 3), amount=st.none() | st.integers(1, 30))
    def capture(self, attempt: int, amount: int | None) -> None:
        """Capture a payment. With `amount`, start a partial capture as version 1.0.0 did."""

        def capture(draft: Draft) -> None:
            payment = payment_rules.capture(draft, attempt)
            if amount is not None:
                draft.put(payment, capture_amount=min(amount, payment.capture_amount))

        self.try_command(capture)

    @rule(amount=st.none() | st.integers(1, 30))
    def refund(self, amount: int | None) -> None:
        before = total_granted(self.full_order())
        if self.try_command(lambda draft: refund_rules.refund(draft, amount, "late", in_addition=True)):
            assert total_granted(self.full_order()) == (self.order.captured if amount is None else before + amount)

    @rule(sku=st.sampled_from(SKUS), count=quantity, is_amount=st.booleans())
    def refund_line(self, sku: str, count: int, is_amount: bool = False) -> None:
        line = RefundLine(sku, 0, count) if is_amount else RefundLine(sku, count, 0)
        self.try_command(lambda draft: refund_rules.refund(draft, None, "broken", [line], in_addition=True))

    @rule(number=st.integers(1, 4))
    def fail_completed_refund(self, number: int) -> None:
        full_order = self.full_order()
        refund = full_order.refunds.get(number)
        if refund is not None and refund.state == "succeeded" and refund.origin == "shop":
            self.account(full_order.payments[refund.attempt]).refunds[refund.request_key] = (refund.amount, "failed")
            self.apply(lambda draft: refund_rules.refund_failed(draft, number, "refund_failed"))

    @rule(number=st.integers(1, 4))
    def settle_outside(self, number: int) -> None:
        before = self.full_order()
        if self.try_command(lambda draft: refund_rules.pay_out(draft, number, Payout.OUTSIDE, "by transfer")):
            assert self.order.refunded == before.order.refunded + before.grants[number].outstanding

    @rule(number=st.integers(1, 4))
    def retry(self, number: int) -> None:
        self.try_command(lambda draft: refund_rules.pay_out(draft, number, Payout.PROVIDER))

    @rule(number=st.integers(1, 4))
    def withdraw_grant(self, number: int) -> None:
        self.try_command(lambda draft: refund_rules.withdraw_grant(draft, number, "a mistake"))

    @rule(skip=st.integers(0, 3), is_broken=st.booleans())
    def cancel(self, skip: int, is_broken: bool = False) -> None:
        if skip:  # keep cancellation rare, because little can happen after it
            return
        before = self.order
        if self.try_command(
            lambda draft: cancellation_rules.cancel(draft, "no", (LineItem("cup", 1),) if is_broken else ())
        ):
            assert not any(line.shipped for line in before.lines)
            assert self.order.state in (OrderState.CANCELLING, OrderState.CANCELLED)

    @rule(sku=st.sampled_from(SKUS), count=quantity, restocked=st.integers(0, 2), amount=st.none() | st.integers(0, 9))
    def cancel_line(self, sku: str, count: int, restocked: int = 0, amount: int | None = None) -> None:
        before = self.full_order()
        restocked_items = (LineItem(sku, restocked),) if restocked else ()
        goods = (LineItem(sku, count),)
        if not self.try_command(
            lambda draft: cancellation_rules.cancel_lines(draft, goods, "gone", restocked_items, amount)
        ):
            return
        if amount is None:
            self.check_grant(before, {sku: count})
        else:
            assert total_granted(self.full_order()) == total_granted(before) + amount

    def check_grant(self, before: FullOrder, units: dict[str, int]) -> None:
        """Check the amount granted for the cancelled or returned `units`.

        It never exceeds their price, and equals it unless an earlier grant may cover them or too little money remains.
        """
        order = before.order
        price = sum(line.unit_price * units.get(line.sku, 0) for line in order.lines)
        granted = total_granted(self.full_order()) - total_granted(before)
        assert 0 <= granted <= price
        may_overlap = any(
            line.sku in units for grant in before.grants.values() if grant.is_valid for line in grant.lines
        )
        if order.captured >= order.owed and not may_overlap:
            assert granted == min(price, order.captured - total_granted(before))

    @rule(sku=st.sampled_from(SKUS), count=quantity)
    def ship(self, sku: str, count: int) -> None:
        before = self.order
        if self.try_command(lambda draft: fulfilment_rules.ship(draft, (LineItem(sku, count),), "Post", "P")):
            assert before.state is OrderState.CONFIRMED
            assert before.captured >= before.owed
            assert self.full_order().has_address
            assert before.holds <= {HoldReason.UNDELIVERED}

    @rule()
    def hand_over(self) -> None:
        if lines_to_pack(self.full_order(), self.now_ms, Restore()):
            self.apply(fulfilment_rules.hand_over)

    @precondition(lambda self: self.store.records and self.order.is_handed_over)
    @invariant()
    def check_handover(self) -> None:
        assert self.order.state is OrderState.CONFIRMED
        assert any(line.open for line in self.order.lines)

    @precondition(lambda self: self.store.records and HoldReason.UNDELIVERED in self.order.holds)
    @invariant()
    def check_undelivered_hold(self) -> None:
        assert self.order.state is OrderState.CONFIRMED
        assert any(line.missed for line in self.order.lines)

    @rule(count=quantity)
    def send_replacement(self, count: int) -> None:
        before = self.full_order()
        if self.try_command(
            lambda draft: fulfilment_rules.send_replacement(draft, (LineItem("cup", count),), "Post", "P")
        ):
            assert count <= before.order.lines[0].delivered
            assert before.order.holds <= {HoldReason.UNDELIVERED}
            assert (self.order.lines, self.full_order().grants) == (before.order.lines, before.grants)

    @rule()
    def clear_flags(self) -> None:
        self.try_command(lambda draft: draft.clear_flags(*draft.order.holds))
        self.try_command(payment_rules.dismiss_flags)

    @rule()
    def change_address(self) -> None:
        before = self.order
        if self.try_command(lambda draft: fulfilment_rules.change_address(draft, ADDRESS)):
            assert before.is_in_progress
            assert not 0 < before.forget_by_ms <= self.now_ms

    @rule()
    def erase_customer(self) -> None:
        """Erase the customer, or rerun the erasure job before or after its deadline."""
        by_ms = self.order.forget_by_ms or self.now_ms + FORGET_WITHIN_MS
        deadline_passed = self.now_ms >= by_ms
        self.try_command(lambda draft: erasure.forget(draft, by_ms, deadline_passed=deadline_passed))
        if deadline_passed:
            assert not self.full_order().has_address

    @invariant()
    def check_address_retention(self) -> None:
        if not self.store.records:
            return
        full_order = self.full_order()
        if full_order.order.forget_by_ms and not (full_order.order.is_in_progress or full_order.order.owes_refund):
            assert not full_order.has_address
        if full_order.order.is_in_progress and not 0 < full_order.order.forget_by_ms <= self.now_ms:
            assert full_order.has_address

    @rule(number=st.integers(1, 3))
    def deliver(self, number: int) -> None:
        self.try_command(lambda draft: fulfilment_rules.deliver(draft, number))

    @rule(number=st.integers(1, 3), count=st.none() | quantity)
    def lose_parcel(self, number: int, count: int | None = None) -> None:
        """Mark a parcel as lost, or only `count` units of its first product."""
        before = self.full_order()
        shipment = before.shipments.get(number)
        lost = (
            None
            if count is None or shipment is None
            else (LineItem((shipment.lines or shipment.replacements)[0].sku, count),)
        )
        if self.try_command(lambda draft: fulfilment_rules.mark_lost(draft, number, lost, "nobody has seen it")):
            assert shipment is not None
            self.check_units_reopened(before, shipment.goods if lost is None else lost)

    @rule(number=st.integers(1, 3), restocked=st.none() | st.builds(LineItem, st.sampled_from(SKUS), quantity))
    def take_back(self, number: int, restocked: LineItem | None) -> None:
        before = self.full_order()
        goods = () if restocked is None else (restocked,)
        if not self.try_command(lambda draft: fulfilment_rules.take_back(draft, number, goods, "moved")):
            return
        if before.shipments[number].state == "shipped":
            self.check_units_reopened(before, before.shipments[number].goods)

    def check_units_reopened(self, before: FullOrder, goods: tuple[LineItem, ...]) -> None:
        assert self.order.state is (OrderState.CONFIRMED if goods else before.order.state)  # empty for a replacement
        open_before = sum(line.open for line in before.order.lines)
        assert sum(line.open for line in self.order.lines) == open_before + sum(item.quantity for item in goods)

    @rule(sku=st.sampled_from(SKUS), count=quantity, is_accepted=st.booleans())
    def request_return(self, sku: str, count: int, is_accepted: bool) -> None:
        self.try_command(lambda draft: fulfilment_rules.request_return(draft, (LineItem(sku, count),), "too blue"))
        if is_accepted:
            self.approve(self.order.returns)

    @rule(number=st.integers(1, 3))
    def approve(self, number: int) -> None:
        self.try_command(lambda draft: fulfilment_rules.approve_return(draft, number, ""))

    @rule(number=st.integers(1, 3))
    def reject(self, number: int) -> None:
        self.try_command(lambda draft: fulfilment_rules.reject_return(draft, number, ""))

    @rule(
        number=st.integers(1, 3),
        arrived=st.none() | quantity,
        restocked=st.none() | st.builds(LineItem, st.sampled_from(SKUS), quantity),
        amount=st.none() | st.integers(0, 9),
    )
    def receive(self, number: int, arrived: int | None, restocked: LineItem | None, amount: int | None) -> None:
        """Receive `arrived` units of a return, or all outstanding units if it is None."""
        before = self.full_order()
        return_request = before.returns.get(number)
        items = None if arrived is None or return_request is None else (LineItem(return_request.lines[0].sku, arrived),)
        goods = () if restocked is None else (restocked,)
        if not self.try_command(lambda draft: fulfilment_rules.receive_return(draft, number, items, goods, amount, "")):
            return
        assert return_request is not None
        (received,) = return_request.awaited_lines if items is None else items
        assert self.returned() == sum(line.returned for line in before.order.lines) + received.quantity
        if amount is None:
            self.check_grant(before, {received.sku: received.quantity})

    @rule(number=st.integers(1, 3))
    def close(self, number: int) -> None:
        """Close a return, which makes any units that never arrived returnable again."""
        returned = self.returned()
        if self.try_command(lambda draft: fulfilment_rules.close_return(draft, number, "")):
            assert self.returned() == returned
            assert self.order.return_status == "closed" or number < self.order.returns

    def returned(self) -> int:
        return sum(line.returned for line in self.order.lines)

    @rule(elapsed_ms=st.sampled_from([1, 100, EXPIRES_MS]))
    def wait(self, elapsed_ms: int) -> None:
        self.now_ms += elapsed_ms

    @rule()
    def pass_deadline(self) -> None:
        self.now_ms = max(self.now_ms, self.order.expires_ms)
        for job in self.jobs():
            if job.kind == "expire" and job.due_ms <= self.now_ms:
                self.run_job(job, "", 0, lost=False)

    # --- workers, modelled on `payment_jobs.py` -----------------------------------------------------------------------

    @rule(
        choice=st.integers(0, 9), outcome=outcomes, shortfall=st.sampled_from([0, 0, 0, 1]),
        lost=st.booleans(), twice=st.booleans(),
    )  # fmt: skip
    def run_due_job(self, choice: int, outcome: str, shortfall: int, lost: bool, twice: bool) -> None:
        """Run one due job.

        With `lost`, the bank acts but its response is lost. With `twice`, the job runs again, as after a webhook.
        """
        due = [job for job in self.jobs() if job.due_ms <= self.now_ms]
        if due:
            job = due[choice % len(due)]
            self.run_job(job, outcome, shortfall, lost=lost)
            if twice:
                self.run_job(job, outcome, shortfall, lost=False)

    @rule()
    def run_jobs(self) -> None:
        """Run up to five due jobs without injecting failures."""
        for _ in range(5):
            self.run_due_job(0, "authorised", 0, lost=False, twice=False)

    @rule(approve=st.booleans())
    def resolve_pending(self, approve: bool) -> None:
        self.decide("pending", approve=approve)

    @rule(approve=st.booleans())
    def resolve_challenge(self, approve: bool) -> None:
        self.decide("action", approve=approve)

    @rule(skip=st.integers(0, 3))
    def capture_at_bank(self, skip: int) -> None:
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is not None and not skip:
                self.bank.capture_externally(account)

    @rule(
        amount=st.integers(1, 9),
        event=st.sampled_from(
            ["refund", "refund", "charge back", "charge back what was refunded", "win", "lose", "lapse"]
        ),
    )
    def change_at_bank(self, amount: int, event: str) -> None:
        """Simulate an external refund, chargeback, dispute outcome or expired hold, and queue a job to detect it."""
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is None:
                continue
            if event == "refund":
                account.refunded_externally += min(amount, max(0, account.net_captured))
            elif event == "charge back":
                account.charged_back += min(amount, max(0, account.net_captured))
            elif event == "charge back what was refunded":
                account.charged_back += min(amount, account.captured - account.charged_back)
            elif event == "win":
                account.charged_back = account.lost
            elif event == "lose":
                account.lost = account.charged_back
            elif account.has_open_hold:
                account.state = "lapsed"
            self.store.write([jobs.put(Service.ORDERS, "payment", f"{ORDER_ID}-{payment.attempt}", once=True)])

    def decide(self, state: str, *, approve: bool) -> None:
        for payment in self.full_order().payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is not None and account.state == state:
                self.bank.decide(account, payment.amount, approve=approve)

    def run_job(self, job: Job, outcome: str, shortfall: int, *, lost: bool) -> None:
        match job.kind:
            case "expire":
                self.finish(job, cancellation_rules.expire)
            case "payment":
                self.run_payment_job(job, outcome, shortfall, lost=lost)
            case "refund":
                self.run_refund_job(job, outcome, lost=lost)
            case "forget-guest":
                self.finish(job, lambda draft: erasure.forget(draft, self.now_ms, deadline_passed=True))
            case _:
                raise AssertionError(job)

    def run_payment_job(self, job: Job, outcome: str, shortfall: int, *, lost: bool) -> None:
        attempt = int(job.subject.partition("-")[2])
        payment = self.full_order().payments[attempt]
        match payment.state:
            case "authorising" | "unknown":
                immediate_capture = self.captures_immediately and payment.capture is CaptureMode.AUTOMATIC
                account = self.bank.authorise(
                    payment.request_key, payment.amount, outcome, shortfall, auto_capture=immediate_capture
                )
                if lost:
                    self.apply(lambda draft: payment_rules.on_no_response(draft, attempt))
                else:
                    self.record_authorisation(job, payment, account)
            case "requires_action":
                self.record_authorisation(job, payment, self.account(payment))
            case "capturing" if (
                outcome == "declined"
                and not self.account(payment).is_captured_externally
                and payment.request_key not in self.account(payment).captures
            ):
                if not lost:
                    self.finish(job, lambda draft: payment_rules.on_capture_rejected(draft, attempt))
            case "capturing":
                account = self.account(payment)
                charge = self.bank.capture(payment.request_key, account, payment.capture_amount)
                if charge is None and not lost:
                    current = self.bank.charge(account)
                    self.finish(job, lambda draft: payment_rules.on_capture_rejected(draft, attempt, current))
                elif charge is not None and not lost:
                    self.finish(job, lambda draft: payment_rules.on_captured(draft, attempt, charge))
            case "voiding":
                account = self.account(payment)
                if not self.bank.void(account) and account.captured:
                    captured = self.bank.charge(account)
                    self.finish(job, lambda draft: payment_rules.on_captured(draft, attempt, captured))
                elif not lost:
                    self.finish(job, lambda draft: payment_rules.on_voided(draft, attempt))
            case "authorised" | "partially_captured" | "captured":
                current = self.bank.current_charge(self.account(payment))
                self.finish(job, lambda draft: reconciliation_rules.reconcile(draft, attempt, current))
            case _:
                self.finish(job, lambda draft: None)

    def record_authorisation(self, job: Job, payment: Payment, account: Account) -> None:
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

    def run_refund_job(self, job: Job, outcome: str, *, lost: bool) -> None:
        full_order = self.full_order()
        number = int(job.subject.partition("-")[2])
        refund = full_order.refunds[number]
        if refund.state != "pending":
            self.finish(job, lambda draft: None)
            return
        account = self.account(full_order.payments[refund.attempt])
        refund_outcome = {"declined": "failed", "pending": "pending"}.get(outcome, "succeeded")
        state = self.bank.refund(refund.request_key, account, refund.amount, refund_outcome)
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
        self.store.write(checked_operations(draft))

    def finish(self, job: Job, decide: Callable[[Draft], object]) -> None:
        """Apply a job's changes and delete the job in one transaction, like `JobRun.finish`."""
        draft = Draft(self.full_order(), self.now_ms)
        decide(draft)
        operations = checked_operations(draft)
        written = {op.key if isinstance(op, kvstore.Put) else op.start for op in operations
                   if isinstance(op, kvstore.Put | kvstore.Delete)}  # fmt: skip
        key = job_put(job).key
        self.store.write([*operations, *([] if key in written else [kvstore.Delete(key)])])

    # --- stale responses ----------------------------------------------------------------------------------------------

    @rule(attempt=st.integers(1, 3), number=st.integers(1, 4), index=st.integers(0, 6))
    def apply_stale_response(self, attempt: int, number: int, index: int) -> None:
        """Check that the rules reject a stale response, even though job fencing already prevents one."""
        full_order = self.full_order()
        payment = full_order.payments.get(attempt)
        refund = full_order.refunds.get(number)
        charge = self.bank.charge(Account("ch-x", "authorised", 9, 9))
        hold = self.bank.charge(Account("ch-x", "authorised", 9))
        response, valid_states = [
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
        ][index]
        subject = refund if index == 6 else payment
        if subject is None or subject.state not in valid_states:
            assert not self.try_command(response)

    # --- invariants ---------------------------------------------------------------------------------------------------

    @precondition(lambda self: self.store.records)
    @invariant()
    def check_audit(self) -> None:
        findings = Findings()
        ORDER_CHECKS.run(self.audit_case(), findings)
        for stock in self.stocks(self.audit_case()):
            PRODUCT_CHECKS.run(stock, findings)
        assert not findings.violations, findings.violations[0]

    @precondition(lambda self: self.store.records)
    @invariant()
    def check_bank(self) -> None:
        full_order = self.full_order()
        total = full_order.order.total
        assert sum(account.captured for account in self.bank.accounts.values()) <= total
        assert (
            len([account for account in self.bank.accounts.values() if account.has_open_hold or account.captured]) <= 1
        ), "the bank has more than one active charge for the order"
        for payment in full_order.payments.values():
            account = self.bank.accounts.get(f"{ORDER_ID}:{payment.attempt}:authorise")
            if account is None:
                assert payment.state in ("created", "authorising", "unknown", "failed")
                if payment.state == "failed":  # otherwise a stalled worker could still send it
                    events = [
                        event.type for event in self.audit_case().events if event.data == {"attempt": payment.attempt}
                    ]
                    assert "payment.authorising" not in events, (
                        "the payment was queued, then failed without reaching the bank"
                    )
                assert payment.authorised == 0
                continue
            if account.is_captured_externally:
                assert payment.captured in (0, account.captured)
            elif payment.state == "capturing":
                assert account.captured in (payment.captured, payment.captured + payment.capture_amount)
            else:
                assert account.captured == payment.captured
            if payment.state == "failed":
                assert account.state in ("declined", "lapsed")
            if payment.state == "voided":
                assert account.state in ("voided", "declined", "lapsed")

    def audit_case(self) -> OrderRecords:
        full_order = self.full_order()
        order = full_order.order
        states = [record.key for record in self.store.prefixed(b"orders/order-state/")]
        assert len(states) == 1
        attention = self.store.records.get(attention_index_key(order))
        return OrderRecords(
            key=b"orders/order/12",
            order=order,
            payments=tuple(full_order.payments.values()),
            grants=tuple(full_order.grants.values()),
            refunds=tuple(full_order.refunds.values()),
            shipments=tuple(full_order.shipments.values()),
            returns=tuple(full_order.returns.values()),
            events=tuple(decode_event(record.value) for record in self.store.prefixed(b"orders/order-event/12/")),
            # Include the job that a real erasure would have queued.
            jobs=DurableJobs(
                frozenset([f"{FORGET_CUSTOMER_JOB}/7", *(f"{job.kind}/{job.subject}" for job in self.jobs())]),
                frozenset(),
            ),
            in_state_index=states == [state_index_key(order)],
            in_user_index=True,
            attention_entry=attention.value.decode() if attention is not None else None,
            cart=None,
            has_address=full_order.has_address,
            has_dispute_evidence=b"orders/order-proof/12" in self.store.records,
            open_returns=frozenset(record.key for record in self.store.prefixed(b"orders/open-return/")),
        )

    def stocks(self, case: OrderRecords) -> list[ProductStock]:
        expected = ExpectedStock()
        expected.add(case)
        stocks = []
        for line in case.order.lines:
            counts = [self.store.number(f"orders/units/{line.sku}/{name}".encode()) for name in
                       ("on_hand", "reserved", "total")]  # fmt: skip
            stocks.append(
                ProductStock(
                    line.sku, True, *counts, STOCK, expected.reserved[line.sku], expected.allocated[line.sku],
                    expected.shipped[line.sku], expected.restocked[line.sku],
                )
            )  # fmt: skip
        return stocks

    # --- final checks -------------------------------------------------------------------------------------------------

    def drain_jobs(self) -> None:
        """Advance time and run jobs until none remain. The bank declines pending payments, and customers do nothing."""
        for _ in range(JOBS_MAX):
            self.resolve_pending(False)
            queued_jobs = self.jobs()
            if not queued_jobs:
                break
            self.now_ms = max(self.now_ms, queued_jobs[0].due_ms)
            self.run_job(queued_jobs[0], "authorised", 0, lost=False)
            self.check_audit()
            self.check_bank()
        assert not self.jobs(), f"the queue is not empty after running {JOBS_MAX} jobs: {self.jobs()}"

    def run_to_completion(self) -> None:
        """Poll every payment for unreported changes, drain the job queue, and check the final state."""
        for payment in self.full_order().payments.values():
            self.store.write([jobs.put(Service.ORDERS, "payment", f"{ORDER_ID}-{payment.attempt}", once=True)])
        self.drain_jobs()
        full_order = self.full_order()
        order = full_order.order
        assert order.refunds_pending == 0
        settled = sum(refund.amount for refund in full_order.refunds.values() if refund.state == "settled_outside")
        repaid_twice = sum(payment.given_twice for payment in full_order.payments.values())
        remaining = sum(account.net_captured for account in self.bank.accounts.values())
        assert order.captured - order.refunded - order.disputes.taken == remaining - settled + repaid_twice
        assert order.state is not OrderState.PENDING_PAYMENT
        states = {grant.state for grant in full_order.grants.values() if grant.origin != "provider"}
        if order.state is OrderState.CANCELLING:
            assert "open" in states, "the order is still cancelling, but no job remains"
        assert all(
            payment.state in ("authorised", "captured", "partially_captured", "voided", "failed")
            for payment in full_order.payments.values()
        )
        if order.state is OrderState.COMPLETED:
            assert not any(account.has_open_hold for account in self.bank.accounts.values()), (
                "a hold remains on a completed order"
            )
        if order.state in (OrderState.CANCELLED, OrderState.EXPIRED):
            assert not any(account.has_open_hold for account in self.bank.accounts.values())
            assert order.refundable <= order.outstanding or "withdrawn" in states
            movements = ExpectedStock()  # accounts for parcels lost before the cancellation
            movements.add(self.audit_case())
            for line in order.lines:
                remaining = STOCK - movements.shipped[line.sku] + movements.restocked[line.sku]
                assert self.store.number(f"orders/units/{line.sku}/on_hand".encode()) == remaining


# --- liveness: staff can always complete or cancel an order, and resolve its returns ----------------------------------

# In each round, staff capture, ship and deliver (or cancel, if shipping is rejected), and then all jobs run.
ROUNDS_MAX: Final = 6
_FINAL_STATES: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)


def finish_as_staff(rules: OrderRules) -> None:
    """Drive an idle order to a final state with staff commands.

    Individual commands may be rejected, but the order must not get stuck.
    """
    for _ in range(ROUNDS_MAX):
        if rules.order.state in _FINAL_STATES and not rules.order.refunds_pending:
            break
        rules.clear_flags()  # a refund or chargeback at the provider puts shipping on hold
        _capture_payments(rules)
        _deliver_or_cancel(rules)
        for number in rules.full_order().grants:
            rules.settle_outside(number)
        rules.drain_jobs()
    order = rules.order
    assert order.state in _FINAL_STATES, f"staff cannot complete an order that is {order.state}: {order}"
    _resolve_returns(rules)


def _capture_payments(rules: OrderRules) -> None:
    for attempt in rules.full_order().payments:
        rules.try_command(lambda draft, attempt=attempt: payment_rules.capture(draft, attempt))
    rules.drain_jobs()


def _deliver_or_cancel(rules: OrderRules) -> None:
    for line in rules.order.lines:
        goods = (LineItem(line.sku, line.open),)
        if line.open and not (
            rules.try_command(lambda draft, goods=goods: fulfilment_rules.ship(draft, goods, "Post", "P"))
            or rules.try_command(
                lambda draft, goods=goods: cancellation_rules.cancel_lines(draft, goods, "it cannot be shipped")
            )
            or rules.try_command(
                lambda draft, goods=goods: cancellation_rules.cancel_lines(draft, goods, "lost", (), 0)
            )
        ):
            rules.try_command(lambda draft: cancellation_rules.cancel(draft, "it cannot be shipped"))
    for number, shipment in rules.full_order().shipments.items():
        if shipment.state == "shipped":
            assert rules.try_command(lambda draft, number=number: fulfilment_rules.deliver(draft, number))


def _resolve_returns(rules: OrderRules) -> None:
    for number, return_request in rules.full_order().returns.items():
        if return_request.state == "requested":
            assert rules.try_command(lambda draft, number=number: fulfilment_rules.reject_return(draft, number, ""))
        elif return_request.state in ("approved", "partially_received"):
            assert rules.try_command(lambda draft, number=number: fulfilment_rules.close_return(draft, number, ""))
    assert not any(line.returning for line in rules.order.lines)
