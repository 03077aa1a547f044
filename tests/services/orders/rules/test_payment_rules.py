"""Payments that are late, risky, too large or never made. Each order is for two lamps at 100.00."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from demo.sandbox.adapter import CARD
from services.contracts.orders import CaptureMode, HoldReason, LineItem
from services.orders.prices.calculation import Item
from services.orders.providers.provider import Charge
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from tests.services.orders.rules.sale import Sale

LAMPS = {"lamp": Item(10_000, 2, 19_000)}
ONE_LAMP = (LineItem("lamp", 1),)
AUTHORISED = Charge("card", "EUR", 20_000, 0, 0)


def switch_from_transfer_to_card() -> Sale:
    sale = Sale(LAMPS, by_transfer=True, is_paid=False)
    sale.apply(payment_rules.pay, CARD, "visa", CaptureMode.MANUAL)
    sale.apply(payment_rules.on_voided, 1)
    return sale


def test_transfer_cannot_be_marked_as_paid_after_a_switch_to_card() -> None:
    sale = switch_from_transfer_to_card()
    sale.apply(payment_rules.on_authorised, 2, AUTHORISED)
    with pytest.raises(Problem, match="switched to payment 2"):
        sale.apply(payment_rules.mark_paid, 1, None, "statement 1")


def test_risky_authorisation_holds_the_order_before_capture() -> None:
    sale = switch_from_transfer_to_card()
    sale.apply(payment_rules.on_authorised, 2, replace(AUTHORISED, is_risky=True))
    assert HoldReason.PAYMENT_RISKY in sale.full_order.order.holds
    sale.audit()


def test_method_rejects_a_large_amount_or_another_currency() -> None:
    sale = Sale(LAMPS, by_transfer=True, is_paid=False)
    with pytest.raises(Problem, match=r"accepts at most .*199\.99"):
        sale.apply(payment_rules.pay, replace(CARD, most={"EUR": 19_999}), "visa", CaptureMode.AUTOMATIC)
    with pytest.raises(Problem, match="accepts no EUR"):
        sale.apply(payment_rules.pay, replace(CARD, currencies=frozenset({"USD"})), "visa", CaptureMode.AUTOMATIC)
    assert sale.accepts(payment_rules.pay, replace(CARD, most={"EUR": 20_000}), "visa", CaptureMode.AUTOMATIC)


def test_late_transfer_cannot_reopen_an_order_with_written_off_goods() -> None:
    sale = Sale(LAMPS, by_transfer=True, is_paid=False)
    sale.apply(cancellation_rules.cancel, "broken", ONE_LAMP)
    sale.apply(Draft.set, is_cancelled_by_shop=True)
    sale.apply(payment_rules.on_voided, 1)
    with pytest.raises(Problem, match="shipped or written off"):
        sale.apply(payment_rules.accept_late, 1, None, "statement 1")


def test_cash_cannot_be_written_off_while_goods_are_in_transit() -> None:
    sale = Sale(LAMPS, on_delivery=True)
    sale.deliver(lamp=1)
    sale.apply(fulfilment_rules.ship, ONE_LAMP, "Post", "P")
    with pytest.raises(Problem, match="still in transit"):
        sale.apply(cancellation_rules.write_off, "never paid")
    sale.apply(fulfilment_rules.deliver, 2)
    sale.apply(fulfilment_rules.request_return, ONE_LAMP, "too blue")
    with pytest.raises(Problem, match="still in transit"):
        sale.apply(cancellation_rules.write_off, "never paid")
