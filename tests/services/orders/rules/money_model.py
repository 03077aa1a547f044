"""A reference model of what the shop owes on one paid order, and a state machine that checks the rules against it.

The model follows the documentation and shares no code with the shop. It derives everything, including which commands
are rejected, from a list of debts and a list of payouts. Replacements are the exception: the shop may reject what it
finds ambiguous, and `CustomerGoods` judges the outcome of everything that it accepts.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from services.contracts.orders import Balance, LineItem, Payout, RefundLine
from services.contracts.prices import PriceMode
from services.orders.prices.calculation import Item
from services.orders.records.restores import Restore
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, refund_rules, withdrawal_rules
from services.orders.rules.actions import lines_to_pack
from services.orders.rules.fulfilment_rules import SHIPMENTS_MAX
from services.orders.rules.refund_parts import GrantTotals
from services.shared.problems import Problem
from tests.services.orders.rules.customer_goods import CustomerGoods
from tests.services.orders.rules.sale import Sale

SHIPPING: Final = "shipping"
RATES: Final = {"lamp": 19_000, "bulb": 7_000}


@dataclass(eq=False)
class Debt:
    """An amount owed to the customer.

    `itemised` breaks `amount` down by product and shipping, and any remainder is goodwill. `units` counts the units
    that were refunded without being cancelled.
    """

    amount: int
    itemised: Counter[str]
    units: Counter[str]
    set_off: int = 0
    needs_staff: bool = False
    is_withdrawn: bool = False
    is_manual: bool = False


@dataclass
class Transfer:
    debt: Debt
    amount: int
    via: str
    state: str


@dataclass
class Model:
    prices: dict[str, int]  # the total of each line, and shipping
    ordered: Counter[str]
    delivered: Counter[str]
    by_transfer: bool
    cancelled: Counter[str] = field(default_factory=Counter)
    returned: Counter[str] = field(default_factory=Counter)
    replaced: set[str] = field(default_factory=set)
    withdrawn: set[str] = field(default_factory=set)
    waived: Counter[str] = field(default_factory=Counter)  # amounts waived by staff, keyed like `prices`
    debts: list[Debt] = field(default_factory=list)
    payouts: list[Transfer] = field(default_factory=list)
    dashboard: list[int] = field(default_factory=list)
    disputed: int = 0
    lost: int = 0
    is_cancelled: bool = False

    @property
    def paid(self) -> int:
        return sum(self.prices.values())

    @property
    def valid_debts(self) -> list[Debt]:
        return [debt for debt in self.debts if not debt.is_withdrawn]

    @property
    def unpaid_debts(self) -> list[Debt]:
        return [debt for debt in self.valid_debts if self.owed(debt)]

    @property
    def ungranted(self) -> int:
        return self.paid - sum(debt.amount for debt in self.valid_debts)

    @property
    def unassigned(self) -> int:
        return sum(self.dashboard) + self.lost - sum(debt.set_off for debt in self.valid_debts)

    @property
    def unrefunded(self) -> int:
        return self.paid - self.payout_total("pending", "succeeded", "settled_outside") - sum(self.dashboard)

    @property
    def retained(self) -> int:
        return self.unrefunded - self.disputed - self.lost

    def payout_total(self, *states: str) -> int:
        return sum(payout.amount for payout in self.payouts if payout.state in states)

    def owed(self, debt: Debt) -> int:
        sent = sum(payout.amount for payout in self.payouts if payout.debt is debt and payout.state != "failed")
        return 0 if debt.is_withdrawn else debt.amount - sent - debt.set_off

    def refundable(self, name: str) -> int:
        return self.prices[name] - sum(debt.itemised[name] for debt in self.valid_debts)

    def refunded_units(self, sku: str) -> int:
        return min(self.delivered[sku], sum(debt.units[sku] for debt in self.valid_debts))

    def price(self, sku: str, before: int, count: int) -> int:
        """Return the price of the `count` units after the first `before`, capped at the line's refundable amount."""
        unit = Fraction(self.prices[sku], self.ordered[sku])
        return min(
            int(unit * (before + count) + Fraction(1, 2)) - int(unit * before + Fraction(1, 2)), self.refundable(sku)
        )

    def remove_units(self, units: Counter[str], sku: str, count: int) -> dict[str, int]:
        """Add `count` to `units` (the cancelled or returned counter), and return the refund due."""
        price = self.price(sku, self.cancelled[sku] + self.returned[sku], count)
        units[sku] += count
        return self.with_shipping(sku, price)

    @property
    def shortfall(self) -> Counter[str]:
        """The amounts paid for cancelled or returned goods that have been neither granted nor waived."""
        removed = self.ordered if self.is_cancelled else self.cancelled + self.returned
        shortfall = Counter({SHIPPING: self.refundable(SHIPPING) * (removed == self.ordered) - self.waived[SHIPPING]})
        shortfall.update({sku: min(self.uncovered(sku), self.refundable(sku)) for sku in removed})
        return +shortfall if self.ungranted else Counter()

    def uncovered(self, sku: str) -> int:
        count = self.ordered[sku] if self.is_cancelled else self.cancelled[sku] + self.returned[sku]
        paid = int(Fraction(self.prices[sku] * count, self.ordered[sku]) + Fraction(1, 2))
        return paid - sum(debt.itemised[sku] for debt in self.valid_debts if not debt.is_manual) - self.waived[sku]

    def waive(self, due: Counter[str], granted: Counter[str]) -> None:
        """Waive whatever is due but not granted. Waiving a product's entire remainder leaves nothing uncovered."""
        for name in +due:
            remainder = due[name] - granted[name]
            waives_all = name != SHIPPING and remainder == self.refundable(name)
            self.waived[name] += max(remainder, self.uncovered(name) if waives_all else 0)

    def is_shipping_ambiguous(self, count: int) -> bool:
        """Return whether removing `count` more units leaves the customer with nothing but possible replacements."""
        is_last = (self.ordered - self.cancelled - self.returned).total() == count
        return is_last and any(self.returned[sku] for sku in self.replaced)

    def reopen_exchange(self, sku: str) -> None:
        """Undo what staff waived for a replaced product if the customer has withdrawn from it."""
        if sku in self.replaced & self.withdrawn and self.refundable(sku) and self.ungranted:
            self.waived[sku] = 0
            self.waived[SHIPPING] = 0

    def with_shipping(self, sku: str, amount: int) -> dict[str, int]:
        keeps_nothing = self.cancelled + self.returned == self.ordered
        return {sku: max(0, amount), SHIPPING: self.refundable(SHIPPING) * keeps_nothing}

    def grant(self, itemised: dict[str, int], amount: int | None = None, **units: int) -> Debt:
        """Add a debt, allocating it to products first and to shipping last.

        `amount` defaults to the sum of `itemised`, capped at the order's ungranted amount.
        """
        amount = min(sum(itemised.values()), self.ungranted) if amount is None else amount
        debt = Debt(amount, Counter(), Counter(units), needs_staff=self.by_transfer)
        for name in self.prices:
            debt.itemised[name] = min(itemised.get(name, 0), amount - debt.itemised.total())
        if amount:
            self.debts.append(debt)
            self.set_off()
        return debt

    def grant_everything(self) -> Debt:
        remainders = {name: self.refundable(name) for name in self.prices}
        units = {sku: self.ordered[sku] - self.cancelled[sku] - self.refunded_units(sku) for sku in self.ordered}
        return self.grant(remainders, **{sku: count for sku, count in units.items() if remainders[sku]})

    def pay(self, debt: Debt, via: str) -> None:
        self.payouts.append(Transfer(debt, self.owed(debt), via, "settled_outside" if via == "outside" else "pending"))

    def withdraw(self, debt: Debt) -> None:
        repaid = debt.amount - self.owed(debt)
        debt.is_withdrawn = True
        repaid_debt = Debt(repaid, Counter(), Counter(), debt.set_off, is_manual=debt.is_manual)
        for name in self.prices:
            repaid_debt.itemised[name] = min(debt.itemised[name], repaid - repaid_debt.itemised.total())
        for payout in self.payouts if repaid else ():
            payout.debt = repaid_debt if payout.debt is debt else payout.debt
        self.debts += [repaid_debt] if repaid else []
        if debt.is_manual:
            self.waived.clear()
        else:
            self.waive(debt.itemised, repaid_debt.itemised)

    def set_off(self) -> None:
        for debt in self.valid_debts:
            debt.set_off += max(0, min(self.unassigned, self.owed(debt)))
        for debt in reversed(self.valid_debts):
            if reversal := max(0, min(-self.unassigned, debt.set_off)):
                debt.set_off = debt.set_off - reversal
                debt.needs_staff = True

    def pay_automatically(self) -> None:
        self.set_off()
        for debt in self.unpaid_debts:
            if not (debt.needs_staff or self.disputed):
                self.pay(debt, "provider")


skus = st.sampled_from(list(RATES))
counts = st.sampled_from([1, 1, 1, 2])
amounts = st.sampled_from([490, 1, 2000, 3000, 10_000]) | st.integers(1, 1000) | st.integers(1, 30_000)
picks = st.integers(0, 5)


class RefundStateMachine(RuleBasedStateMachine):
    """Apply each step to both a real order and the model, then check that they agree."""

    sale: Sale
    model: Model
    goods: CustomerGoods

    @initialize(
        prices=st.just((10_000, 2000)) | st.tuples(st.integers(5, 9999), st.integers(500, 9999)),
        ordered=st.sampled_from([(4, 3), (3, 2), (4, 2), (2, 2), (1, 1)]),
        delivered=st.sampled_from([(2, 1), (0, 0), (1, 0), (1, 1), (3, 1), (4, 3)]),
        shipping=st.sampled_from([490, 0]),
        percent=st.sampled_from([0, 10, 33]),
        mode=st.sampled_from(PriceMode),
        by_transfer=st.sampled_from([False] * 5 + [True]),
    )
    def sell(
        self, prices: tuple[int, int], ordered: tuple[int, int], delivered: tuple[int, int], shipping: int,
        percent: int, mode: PriceMode, by_transfer: bool,
    ) -> None:  # fmt: skip
        items = {
            sku: Item(*price_and_quantity, RATES[sku])
            for sku, *price_and_quantity in zip(RATES, prices, ordered, strict=True)
        }
        self.sale = Sale(items, shipping, percent, mode, by_transfer=by_transfer)
        order = self.sale.full_order.order
        units = Counter(dict(zip(RATES, ordered, strict=True)))
        totals = {line.sku: line.total for line in order.lines}
        totals[SHIPPING] = order.total - sum(totals.values())
        self.model = Model(totals, units, units & Counter(dict(zip(RATES, delivered, strict=True))), by_transfer)
        self.goods = CustomerGoods(working=self.model.delivered.copy())
        if self.model.delivered:
            self.sale.deliver(**self.model.delivered)

    def teardown(self) -> None:
        if hasattr(self, "model") and sys.exception() is None:
            self.sale.audit()
            model = self.model
            sale = self.sale
            provisional = max(0, model.unassigned - model.lost)
            granted = model.paid - model.ungranted + provisional
            pending = model.payout_total("pending")
            owed = sum(map(model.owed, model.debts))
            paid_out = model.payout_total("succeeded", "settled_outside") + sum(
                debt.set_off for debt in model.valid_debts
            )
            assert sale.balance == Balance(model.paid, granted, paid_out + provisional, pending, owed, model.unassigned)
            if not model.is_cancelled:
                self.withdraw_and_send_everything_back()

    def withdraw_and_send_everything_back(self) -> None:
        """End the sequence with a full withdrawal. Staff pay for the working units in its return, if there is one."""
        sale = self.sale
        goods = self.goods
        returns_before = sale.full_order.order.returns
        sale.apply(withdrawal_rules.declare, "Ada", (), needs_staff=False)
        if sale.full_order.order.has_open_withdrawal:
            sale.apply(withdrawal_rules.apply, len(sale.full_order.order.withdrawals), ())
        if return_ := sale.full_order.returns.get(returns_before + 1):
            goods.chosen_returns.add(return_.number)
            for item in return_.lines:
                working = max(0, item.quantity - goods.broken[item.sku])
                price = math.ceil(Fraction(self.model.prices[item.sku] * working, self.model.ordered[item.sku]))
                amount = min(price, GrantTotals(sale.full_order.order, sale.full_order.grants.values()).ungranted)
                sale.apply(fulfilment_rules.receive_return, return_.number, (item,), (), amount, "")
        goods.given_up = self.model.ordered.copy()
        goods.check(sale.full_order)
        sale.audit()

    # --- grants -------------------------------------------------------------------------------------------------------

    def refund(self, is_allowed: bool, amount: int | None, *lines: RefundLine, shipping: int = 0, credit: bool) -> bool:
        """Request a refund, and assert that it is accepted if and only if `is_allowed`.

        Store credit is not requested during a dispute, which could delay the payout.
        """
        options = {"to_credit": credit and not self.model.disputed, "in_addition": bool(self.model.unpaid_debts)}
        assert self.sale.accepts(refund_rules.refund, amount, "sorry", lines, shipping, **options) == is_allowed
        return is_allowed

    def record_grant(self, debt: Debt, *, credit: bool, is_manual: bool = True) -> None:
        debt.is_manual = is_manual
        if credit and not self.model.disputed and self.model.owed(debt):
            self.model.pay(debt, "store_credit")

    @rule(amount=amounts, credit=st.booleans())
    def give_goodwill(self, amount: int, credit: bool) -> None:
        if self.refund(amount <= self.model.ungranted, amount, credit=credit):
            self.record_grant(self.model.grant({}, amount), credit=credit)

    @rule(name=st.sampled_from([*RATES, SHIPPING]), amount=amounts, credit=st.booleans())
    def reduce_price(self, name: str, amount: int, credit: bool) -> None:
        lines = () if name == SHIPPING else (RefundLine(name, 0, amount),)
        is_allowed = amount <= min(self.model.ungranted, self.model.refundable(name))
        if self.refund(is_allowed, None, *lines, shipping=0 if lines else amount, credit=credit):
            self.record_grant(self.model.grant({name: amount}), credit=credit)

    @precondition(lambda self: self.model.delivered)
    @rule(sku=skus, count=counts, credit=st.booleans())
    def refund_units(self, sku: str, count: int, credit: bool) -> None:
        model = self.model
        before = self.model.refunded_units(sku)
        price = model.price(sku, sum(debt.units[sku] for debt in model.valid_debts if debt.is_manual), count)
        is_allowed = before + count <= model.delivered[sku] and min(price, model.ungranted) > 0
        if self.refund(is_allowed, None, RefundLine(sku, count, 0), credit=credit):
            self.record_grant(model.grant({sku: price}, **{sku: count}), credit=credit)

    @precondition(lambda self: len(self.model.debts) > 2)  # keep it rare: it leaves nothing to grant
    @rule(credit=st.booleans())
    def refund_everything(self, credit: bool) -> None:
        if self.refund(self.model.ungranted > 0, None, credit=credit):
            self.record_grant(self.model.grant_everything(), credit=credit)

    @precondition(lambda self: self.model.ordered - self.model.delivered - self.model.cancelled)
    @rule(sku=skus, count=counts)
    def cancel_units(self, sku: str, count: int) -> None:
        model = self.model
        after = model.cancelled + Counter({sku: count})
        is_allowed = after + model.delivered <= model.ordered and after != model.ordered and not model.is_cancelled
        is_accepted = self.sale.accepts(cancellation_rules.cancel_lines, (LineItem(sku, count),), "gone")
        assert is_accepted == is_allowed or (is_allowed and model.is_shipping_ambiguous(count))
        if is_accepted:
            self.goods.given_up[sku] += count
            model.grant(model.remove_units(model.cancelled, sku, count))

    @precondition(lambda self: not self.model.delivered and not self.model.is_cancelled)
    @rule()
    def cancel_order(self) -> None:
        self.sale.apply(cancellation_rules.cancel, "too slow")
        self.goods.given_up = self.model.ordered.copy()
        self.model.is_cancelled = True
        self.model.grant_everything()

    @precondition(lambda self: self.model.delivered - self.model.returned)
    @rule(pick=picks, count=counts, agreed=st.none() | st.just(0) | amounts, credit=st.booleans())
    def receive_return(self, pick: int, count: int, agreed: int | None, credit: bool) -> None:
        model = self.model
        kept = self.model.delivered - self.model.returned
        sku = list(kept)[pick % len(kept)]
        count = min(count, kept[sku])
        error = "amount_too_large" if (agreed or 0) > model.ungranted else None
        was_refunded = any(debt.is_manual and debt.itemised[sku] for debt in model.valid_debts)
        if agreed is None and was_refunded and model.refundable(sku) and model.ungranted:
            error = "refund_amount_required"
        try:
            self.sale.receive(sku, count, agreed, to_credit=credit and not model.disputed)
        except Problem as problem:
            if agreed is None and (sku in model.replaced or model.is_shipping_ambiguous(count)):
                error = "refund_amount_required"
            if problem.code != error:
                raise
            return
        assert error is None
        due = model.remove_units(model.returned, sku, count)
        debt = model.grant(due, agreed, **{sku: count if due[sku] else 0})
        self.goods.send_back(sku, count, is_decided=agreed is not None)
        if agreed is not None:
            self.goods.chosen_returns.add(self.sale.full_order.order.returns)
            waived_before = model.waived[sku]
            model.waive(Counter(due), debt.itemised)
            if model.waived[sku] > waived_before:
                model.reopen_exchange(sku)
        self.record_grant(debt, credit=credit, is_manual=False)

    @precondition(lambda self: self.model.shortfall)
    @rule()
    def accept_shortfall(self) -> None:
        self.sale.apply(payment_rules.dismiss_flags, "refund_incomplete")
        self.model.waive(self.model.shortfall, Counter())
        self.goods.accept_refunds()

    @precondition(lambda self: self.model.delivered)
    @rule(sku=skus, count=counts, is_lost=st.booleans())
    def send_replacement(self, sku: str, count: int, is_lost: bool) -> None:
        """Send a replacement, which creates no debt or document. The shop may reject it after a refund."""
        order = self.sale.full_order.order
        is_allowed = count <= self.model.delivered[sku] and not order.holds and order.shipments < SHIPMENTS_MAX
        is_refunded = self.model.refundable(sku) < self.model.prices[sku] or not self.model.ungranted
        is_accepted = self.sale.accepts(fulfilment_rules.send_replacement, (LineItem(sku, count),), "", "")
        assert is_accepted == is_allowed or (is_allowed and is_refunded)
        assert self.sale.full_order.order.lines == order.lines
        if not is_accepted:
            return
        self.model.replaced.add(sku)
        if is_lost:
            self.sale.apply(fulfilment_rules.mark_lost, order.shipments + 1, None, "stolen")
            assert "replacement_failed" in self.sale.full_order.order.attention_codes
        else:
            self.goods.receive_replacement(sku, count)

    @precondition(lambda self: self.model.delivered - self.model.returned)
    @rule(agreed=st.sampled_from([0, None]))
    def exchange(self, agreed: int | None) -> None:
        """Replace a unit and receive the broken one, which separate steps would rarely combine."""
        sku = next(iter(self.model.delivered - self.model.returned))
        self.send_replacement(sku, 1, is_lost=False)
        self.receive_return(0, 1, agreed, credit=False)

    @precondition(lambda self: any(parcel.has_failed for parcel in self.sale.full_order.shipments.values()))
    @rule()
    def find_lost_replacement(self) -> None:
        parcel = next(parcel for parcel in self.sale.full_order.shipments.values() if parcel.has_failed)
        if self.sale.accepts(fulfilment_rules.deliver, parcel.number):
            (item,) = parcel.replacements
            self.goods.receive_replacement(item.sku, item.quantity)

    @precondition(
        lambda self: (
            len(self.sale.full_order.order.withdrawals) < 5 and lines_to_pack(self.sale.full_order, 1, Restore())
        )
    )
    @precondition(lambda self: not self.model.is_shipping_ambiguous(1))
    @rule(is_dispatched=st.booleans())
    def withdraw_after_handover(self, is_dispatched: bool) -> None:
        model = self.model
        sale = self.sale
        packed = lines_to_pack(self.sale.full_order, 1, Restore())[0]
        sale.apply(fulfilment_rules.hand_over)
        sale.apply(withdrawal_rules.declare, "Ada", (LineItem(packed.sku, 1),), needs_staff=False)
        self.compare_money()
        if is_dispatched:
            sale.deliver(**{packed.sku: packed.quantity})
            model.delivered[packed.sku] += packed.quantity
            self.goods.working[packed.sku] += packed.quantity
        else:
            self.goods.given_up[packed.sku] += 1
        model.withdrawn.add(packed.sku)
        sale.apply(withdrawal_rules.apply, len(sale.full_order.order.withdrawals), ())
        if is_dispatched:
            sale.apply(fulfilment_rules.close_return, sale.full_order.order.returns, "it never arrived")
        elif (model.ordered - model.cancelled).total() == 1:
            model.is_cancelled = True
            model.grant_everything()
        else:
            model.grant(model.remove_units(model.cancelled, packed.sku, 1))

    def grant_number(self, debt: Debt) -> int:
        numbers = [grant.number for grant in self.sale.full_order.grants.values() if grant.origin != "provider"]
        return numbers[self.model.debts.index(debt)]

    @precondition(lambda self: self.model.unpaid_debts)
    @rule(pick=picks)
    def withdraw(self, pick: int) -> None:
        debt = self.model.unpaid_debts[pick % len(self.model.unpaid_debts)]
        self.sale.apply(refund_rules.withdraw_grant, self.grant_number(debt), "a mistake")
        self.model.withdraw(debt)
        if not debt.is_manual:
            self.goods.accept_refunds()

    # --- payouts ------------------------------------------------------------------------------------------------------

    @precondition(lambda self: self.model.debts)
    @rule(pick=picks, via=st.sampled_from(Payout))
    def pay_out(self, pick: int, via: Payout) -> None:
        model = self.model
        debts = model.unpaid_debts or model.debts
        debt = debts[pick % len(debts)]
        is_allowed = 0 < model.owed(debt) <= model.retained and not (model.by_transfer and via == "provider")
        assert self.sale.accepts(refund_rules.pay_out, self.grant_number(debt), via) == is_allowed
        if is_allowed:
            model.pay(debt, via)

    def pick_payout(self, pick: int, *states: str) -> tuple[int, Transfer]:
        numbers = [refund.number for refund in self.sale.full_order.refunds.values() if refund.origin == "shop"]
        payouts = [pair for pair in zip(numbers, self.model.payouts, strict=True) if pair[1].state in states]
        return payouts[-1 - pick % len(payouts)]

    @precondition(lambda self: self.model.payout_total("pending"))
    @rule(pick=picks)
    def complete_refund(self, pick: int) -> None:
        number, payout = self.pick_payout(pick, "pending")
        self.sale.succeed(number)
        payout.state = "succeeded"

    @precondition(lambda self: self.model.payout_total("pending", "succeeded", "settled_outside"))
    @rule(pick=picks)
    def fail_refund(self, pick: int) -> None:
        number, payout = self.pick_payout(pick, "pending", "succeeded", "settled_outside")
        if payout.via == "outside":
            self.sale.apply(refund_rules.mark_failed, number, "the account is closed")
        else:
            self.sale.fail(number)
        payout.state = "failed"
        payout.debt.needs_staff = True

    # --- changes made at the provider ---------------------------------------------------------------------------------

    def notify_shop(self) -> None:
        self.sale.reconcile(dashboard=sum(self.model.dashboard), disputed=self.model.disputed, lost=self.model.lost)

    @precondition(lambda self: not self.model.by_transfer)
    @rule(amount=amounts | st.just(10**6))
    def open_dispute(self, amount: int) -> None:
        """Open a dispute, which may include money that was already refunded."""
        self.model.disputed = min(self.model.disputed + amount, self.model.paid - self.model.lost)
        self.notify_shop()

    @precondition(lambda self: self.model.disputed)
    @rule(lost=st.sampled_from([0, 0, 10**6]) | amounts)
    def resolve_dispute(self, lost: int) -> None:
        self.model.lost = self.model.lost + min(lost, self.model.disputed)
        self.model.disputed = 0
        self.notify_shop()

    @precondition(lambda self: not self.model.by_transfer and self.model.unrefunded)
    @rule(amount=amounts)
    def refund_in_dashboard(self, amount: int) -> None:
        self.model.dashboard.append(min(amount, self.model.unrefunded))
        self.notify_shop()

    # The shop cannot detect a drop in the provider's total while one of its own refunds is pending.
    @precondition(lambda self: self.model.dashboard and not self.model.payout_total("pending"))
    @rule(pick=picks)
    def fail_dashboard_refund(self, pick: int) -> None:
        self.model.dashboard.pop(pick % len(self.model.dashboard))
        self.notify_shop()

    # --- the comparison -----------------------------------------------------------------------------------------------

    @invariant()
    def compare(self) -> None:
        self.goods.check(self.sale.full_order)
        self.model.pay_automatically()
        self.compare_money()
        self.compare_documents()

    def compare_money(self) -> None:
        model = self.model
        full_order = self.sale.full_order
        grants = [grant for grant in full_order.grants.values() if grant.origin != "provider"]
        needs_staff = [bool(debt.needs_staff and model.owed(debt)) for debt in model.debts]
        assert [(grant.amount, grant.outstanding) for grant in grants] == [
            (debt.amount, model.owed(debt)) for debt in model.debts
        ]
        assert [grant.state == "open" for grant in grants] == needs_staff
        assert bool({"refund_failed", "refund_by_hand"} & set(full_order.order.attention_codes)) == any(needs_staff)
        refunds = [
            (refund.grant, refund.amount, refund.state)
            for refund in full_order.refunds.values()
            if refund.origin == "shop"
        ]
        assert refunds == [(self.grant_number(payout.debt), payout.amount, payout.state) for payout in model.payouts]
        assert ("refund_incomplete" in full_order.order.attention_codes) == bool(model.shortfall)
        assert model.ungranted >= 0
        assert all(model.refundable(name) >= 0 for name in model.prices)
        if model.is_cancelled and not model.unpaid_debts and not model.payout_total("pending"):
            assert full_order.order.state == "cancelled"

    def compare_documents(self) -> None:
        model = self.model
        sale = self.sale
        summaries = [document.summary for document in sale.documents]
        for debt in model.debts:
            number = self.grant_number(debt)
            kinds = ["credit_note", "correction"] if debt.is_withdrawn else ["credit_note"]
            expected = [(kind, debt.amount, sale.full_order.grants[number].by_rate) for kind in kinds]
            assert [
                (summary.kind, summary.total, summary.by_rate) for summary in summaries if summary.refund == number
            ] == expected
        assert sum(summary.kind.sign * summary.total for summary in summaries) == model.retained - sum(
            map(model.owed, model.debts)
        )
        gross = sale.books("gross")
        tax = sale.books("tax")
        provisional = max(0, model.unassigned - model.lost)
        assert sum(gross.values()) == model.ungranted - provisional
        for rate, amount in gross.items():
            assert 0 <= tax[rate] <= amount
            # Each document is rounded separately.
            assert abs(tax[rate] - Fraction(amount * rate, 100_000 + rate)) <= 3 + len(summaries)
        if not provisional and all(debt.itemised.total() == debt.amount for debt in model.debts):
            assert all(gross[rate] >= model.refundable(sku) for sku, rate in RATES.items())
