"""The tax on an order's documents always matches the goods that the customer paid for."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test
from msgspec.structs import asdict, replace

import kvstore
from services.admin.audit.orders.invoices import check_documents
from services.contracts.invoices import Document, Invoicing, Reference
from services.contracts.orders import CaptureMode
from services.contracts.prices import Taxed, sum_by_rate
from services.orders.invoices.contents import build_document
from services.orders.order.writes import finalise
from services.orders.prices.calculation import Item, calculate
from services.orders.records.invoices import ISSUE_JOB, PENDING_DOCUMENTS, Counter, decode_cause
from services.orders.records.orders import OrderLine, order_key
from services.orders.rules.draft import Draft
from services.shared.store.records import encode
from tests.services.orders import order_events
from tests.services.orders.invoices.random_sales import SELLERS
from tests.services.orders.rules.order_rules import ORDER_ID, SKUS, OrderRules
from tests.support.length import length

_RATES: Final = (100_000, 50_000, 0)  # high, because these orders are worth only a few cents


class InvoicedRules(OrderRules):
    """Extend the order state machine with tax, and with documents that are issued immediately."""

    def __init__(self) -> None:
        super().__init__()
        self.documents: list[Document] = []

        def issue_immediately(draft: Draft) -> list[kvstore.Operation]:
            remaining = []
            for operation in finalise(draft):
                if isinstance(operation, kvstore.Append) and operation.prefix == PENDING_DOCUMENTS:
                    self.issue(draft, operation.value)
                elif not (isinstance(operation, kvstore.Put) and ISSUE_JOB.encode() in operation.key):
                    remaining.append(operation)
            return remaining

        self.patcher = patch.object(order_events, "finalise", issue_immediately)
        self.patcher.start()

    def teardown(self) -> None:
        try:
            super().teardown()
        finally:
            self.patcher.stop()

    def issue(self, draft: Draft, stored: bytes) -> None:
        cause = decode_cause(stored)
        earlier = [document.summary for document in self.documents]
        invoicing = Invoicing(SELLERS[0], True, "UTC", 10)
        refund = draft.grants.get(cause.refund)
        self.documents.append(build_document(cause, Counter(cause.place, 0), invoicing, draft.order, refund, earlier))

    def place(self, quantities: list[int], prices: list[int]) -> None:
        items = [Item(*fields) for fields in zip(prices, quantities, _RATES, strict=False)]
        priced = calculate(items)
        goods = zip(SKUS, items, priced.lines, strict=False)
        lines = tuple(OrderLine(sku, sku, item.quantity, **asdict(line)) for sku, item, line in goods)
        self.place_quoted(lines, priced.quote)
        self.store.write([kvstore.Put(order_key(ORDER_ID), encode(replace(self.order, is_invoiced=True)))])

    @property
    def books(self) -> tuple[Taxed, ...]:
        """The totals of the customer's documents by tax rate, omitting rates that sum to zero."""
        signed_amounts = (
            Taxed(taxed.rate, *(document.summary.kind.sign * part for part in (taxed.net, taxed.tax, taxed.gross)))
            for document in self.documents
            for taxed in document.summary.by_rate
            if document.summary.kind.is_for_customer
        )
        return tuple(taxed for taxed in sum_by_rate(signed_amounts) if taxed.net or taxed.tax)

    def run_to_completion(self) -> None:
        super().run_to_completion()
        assert not list(check_documents(self.audit_case(), self.documents, []))
        assert all(taxed.net >= 0 and taxed.tax >= 0 for taxed in self.books), self.books
        if self.order.state == "completed" and self.order.captured:
            invoice = [document for document in self.documents if document.summary.kind == "invoice"][-1]
            assert {line.kind for line in invoice.lines} == {"goods"}


def test_refunded_tax_never_exceeds_invoiced_tax() -> None:
    examples = length(short=6, long=100)
    config = settings(
        max_examples=examples, stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(InvoicedRules, settings=config)


@pytest.fixture
def rules() -> Iterator[InvoicedRules]:
    """An authorised but uncaptured order for a cup (600, including 300 tax) and a pot (600, including 200 tax)."""
    rules = InvoicedRules()
    try:
        rules.set_up([1, 1], [600, 600], CaptureMode.MANUAL, 2)
        yield rules
    finally:
        rules.teardown()


@pytest.mark.parametrize("first_capture", [600, 250])
def test_partial_payment_keeps_no_tax_for_goods_cancelled_later(rules: InvoicedRules, first_capture: int) -> None:
    rules.capture(1, first_capture)
    rules.run_jobs()
    rules.cancel_line("pot", 1)
    rules.capture(1, None)
    rules.run_jobs()
    assert rules.books == (Taxed(100_000, 300, 300, 600),)
    assert [line.sku for line in rules.documents[-1].lines] == ["cup"]


def test_refunding_a_partial_payment_reverses_the_invoiced_tax(rules: InvoicedRules) -> None:
    rules.capture(1, 600)
    rules.run_jobs()
    rules.cancel(0)
    rules.run_jobs()
    assert (rules.order.refunded, rules.books) == (600, ())
    assert rules.full_order().grants[1].by_rate == rules.documents[0].summary.by_rate


def test_partial_payment_cannot_be_refunded_until_its_goods_are_known(rules: InvoicedRules) -> None:
    rules.capture(1, 600)
    rules.run_jobs()
    for _ in range(2):
        rules.refund(100)
        rules.run_jobs()
        rules.cancel_line("pot", 1)
    assert rules.books == (Taxed(100_000, 250, 250, 500),)


def test_partial_payment_credit_note_is_reissued_after_a_cancellation(rules: InvoicedRules) -> None:
    rules.capture(1, 600)
    rules.run_jobs()
    rules.change_at_bank(100, "refund")
    rules.run_jobs()
    rules.cancel_line("pot", 1)
    assert rules.books == (Taxed(100_000, 250, 250, 500),)
    *_, invoice, credit_note = (document.summary for document in rules.documents)
    assert credit_note.refers_to == Reference(invoice.number, invoice.issued_on)
