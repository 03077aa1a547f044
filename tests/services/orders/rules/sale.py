"""An in-memory paid order with invoicing. No workers run, so each test decides the outcome of every refund."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import asdict, replace

import kvstore
from demo.sandbox.adapter import CARD
from services.admin.audit.findings import Findings
from services.admin.audit.orders.invoices import check_documents
from services.admin.audit.orders.order_case import ORDER_CHECKS
from services.contracts.invoices import Document, Invoicing
from services.contracts.orders import Balance, CaptureMode, LineItem, RefundLine
from services.contracts.prices import PriceMode
from services.orders.invoices.contents import build_document
from services.orders.order.writes import finalise
from services.orders.prices.calculation import Discount, Item, calculate
from services.orders.providers.offline import BankTransfer, CashOnDelivery
from services.orders.providers.provider import Charge, RequiresAction
from services.orders.records.invoices import PENDING_DOCUMENTS, Counter, decode_cause
from services.orders.records.orders import OrderLine, order_key
from services.orders.records.restores import Restore
from services.orders.rules import fulfilment_rules, payment_rules, reconciliation_rules, refund_rules
from services.orders.rules.actions import build_overview
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from services.shared.store.records import encode
from tests.services.orders.invoices.random_sales import SELLERS
from tests.services.orders.rules.order_rules import ORDER_ID, OrderRules

_INVOICING: Final = Invoicing(SELLERS[0], True, "UTC", 10)
_TRANSFER: Final = BankTransfer("IBAN").method


class Sale:
    def __init__(
        self, items: Mapping[str, Item], shipping: int = 0, percent: int = 0, mode: PriceMode = PriceMode.GROSS,
        *, by_transfer: bool = False, on_delivery: bool = False, is_paid: bool = True, surcharge: int = 0,
    ) -> None:  # fmt: skip
        priced = calculate(list(items.values()), mode, Discount("SALE" if percent else "", percent), lambda _: shipping)
        goods = zip(items.items(), priced.lines, strict=True)
        lines = tuple(OrderLine(sku, sku, item.quantity, **asdict(line)) for (sku, item), line in goods)
        self._rules = OrderRules()
        self._rules.teardown()  # restore the real limits
        self._rules.place_quoted(lines, replace(priced.quote, shipping_surcharge=surcharge))
        self._rules.store.write(
            [kvstore.Put(order_key(ORDER_ID), encode(replace(self._rules.order, is_invoiced=True)))]
        )
        self.full_order = self._rules.full_order()
        self.documents: list[Document] = []
        self._charge = Charge("ch", "EUR", self.full_order.order.total, self.full_order.order.total, 0)
        method = CashOnDelivery().method if on_delivery else _TRANSFER if by_transfer else CARD
        self.apply(payment_rules.pay, method, "", CaptureMode.AUTOMATIC)
        if by_transfer:
            self.apply(payment_rules.on_action_required, 1, RequiresAction("ch", instructions="IBAN"))
            if is_paid:
                self.apply(payment_rules.mark_paid, 1, None, "statement 1")
        else:
            self.apply(
                payment_rules.on_authorised, 1, replace(self._charge, captured=0) if on_delivery else self._charge
            )

    def apply(self, rule: Callable[..., object], *arguments: Any, **options: Any) -> None:
        """Apply a rule, store the change and issue its documents. Raise `Problem` if the rule rejects it."""
        draft = Draft(self.full_order, self._rules.now_ms)
        writes = []
        rule(draft, *arguments, **options)
        for operation in finalise(draft):
            if isinstance(operation, kvstore.Append) and operation.prefix == PENDING_DOCUMENTS:
                cause = decode_cause(operation.value)
                earlier = [document.summary for document in self.documents]
                number, grant = Counter(cause.place, 0), draft.grants.get(cause.refund)
                self.documents.append(build_document(cause, number, _INVOICING, draft.order, grant, earlier))
            elif not isinstance(operation, kvstore.Append):
                writes.append(operation)
        self._rules.store.write(writes)
        self.full_order = self._rules.full_order()

    def accepts(self, rule: Callable[..., object], *arguments: Any, **options: Any) -> bool:
        try:
            self.apply(rule, *arguments, **options)
        except Problem:
            return False
        return True

    def deliver(self, **units: int) -> None:
        self.apply(fulfilment_rules.ship, tuple(LineItem(*item) for item in units.items()), "Post", "P")
        self.apply(fulfilment_rules.deliver, self.full_order.order.shipments)

    def refund(self, amount: int | None = None, *lines: RefundLine, shipping: int = 0, to_credit: bool = False) -> None:
        self.apply(refund_rules.refund, amount, "sorry", lines, shipping, to_credit=to_credit, in_addition=True)

    def receive(self, sku: str, count: int = 1, agreed: int | None = None, **options: bool) -> None:
        """Request, approve and receive a return, all in one change."""

        def receive(draft: Draft) -> None:
            number = fulfilment_rules.request_return(draft, (LineItem(sku, count),), "too blue").number
            fulfilment_rules.approve_return(draft, number, "")
            fulfilment_rules.receive_return(draft, number, None, (), agreed, "", **options)

        self.apply(receive)

    def succeed(self, number: int = 0) -> None:
        """Mark a refund as succeeded, by default the latest."""
        self.apply(refund_rules.refund_succeeded, number or self.full_order.order.refunds, "re")

    def fail(self, number: int = 0) -> None:
        """Mark a refund as failed, by default the latest."""
        self.apply(refund_rules.refund_failed, number or self.full_order.order.refunds, "refund_failed")

    def reconcile(self, *, dashboard: int = 0, disputed: int = 0, lost: int = 0) -> None:
        """Reconcile the order with the provider's totals for dashboard refunds, open disputes and lost disputes."""
        shop_refunds = (
            refund for refund in self.full_order.refunds.values() if refund.origin == "shop" and not refund.to_credit
        )
        refunded = dashboard + sum(refund.amount for refund in shop_refunds if refund.state in ("pending", "succeeded"))
        charge = replace(self._charge, refunded=refunded, charged_back=disputed + lost, lost=lost)
        self.apply(reconciliation_rules.reconcile, 1, charge)

    @property
    def balance(self) -> Balance:
        return build_overview(self.full_order, self._rules.now_ms, Restore(), is_staff=False).balance

    def books(self, field: str) -> dict[int, int]:
        """Return the invoiced `net`, `tax` or `gross` amount minus credit notes, by tax rate."""
        totals: dict[int, int] = {}
        for document in self.documents:
            sign = {"invoice": 1, "credit_note": -1, "correction": 1}.get(document.summary.kind, 0)
            for part in document.summary.by_rate if sign else ():
                totals[part.rate] = totals.get(part.rate, 0) + sign * getattr(part, field)
        return totals

    def audit(self) -> None:
        findings = Findings()
        case = self._rules.audit_case()
        ORDER_CHECKS.run(case, findings)
        assert [*findings.violations, *check_documents(case, self.documents, [])] == []
