"""Checks invoices, credit notes, and the money movements behind the sales statistics."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import astuple

import kvstore
from services.admin.audit.findings import Difference, declare
from services.admin.audit.orders.money import BY_HAND, counts
from services.admin.audit.orders.order_case import Case, DurableJobs
from services.admin.audit.view import PAGE_RECORDS, View, batched
from services.contracts.invoices import Document, Summary, begins_series
from services.contracts.prices import Taxed
from services.orders.invoices.issuing import FAILED_JOB
from services.orders.records.invoices import (
    COUNTER_KEY,
    DOCUMENTS,
    FAILED,
    ISSUE_JOB,
    SUMMARIES,
    WAITING,
    Cause,
    decode_cause,
    decode_counter,
    decode_document,
    decode_summary,
)
from services.orders.records.movements import MOVEMENTS, decode_movement

NUMBERS: Final = declare(
    "document_numbers",
    "Documents are numbered in chronological order from 1 to the counter, with gaps only where a new series starts.",
)
CHANGED: Final = declare("document_changed", "Documents are never rewritten, and match their summaries.")
SUMS: Final = declare(
    "document_sums",
    "Each document adds up. An order's invoices, net of cancellations, match its captured amount and its quoted tax. "
    "Each grant has exactly one credit note, net of corrections. Accounting entries exist for disputes, and for "
    "grants that were not refunded to the original charge.",
)
FORGOTTEN: Final = declare("forgotten_document", "A job is scheduled for documents that await a number.")
MOVEMENT_SUMS: Final = declare("movement_sums", "The totals in the statistics match the orders' net receipts.")
# Document kind -> (the total that it contributes to, sign).
_KINDS: Final = {
    "invoice": ("captured", 1), "cancellation": ("captured", -1),
    "credit_note": ("grant {}", -1), "correction": ("grant {}", 1),
    "loss": ("refunded twice", -1), "recovery": ("refunded twice", 1),
    "dispute_opened": ("disputed", -1), "dispute_won": ("disputed", 1), "dispute_lost": ("disputed", 0),
    "adjustment_in": ("adjusted", 1), "adjustment_out": ("adjusted", -1),
}  # fmt: skip


class DocumentPass:
    """Checks accounting documents. Call `start`, then `add` for each order, then `finish`.

    Only documents that have yet to be issued are held in memory.
    """

    def __init__(self, view: View, jobs: DurableJobs) -> None:
        self._view = view
        self._jobs = jobs
        self._waiting: defaultdict[int, list[Cause]] = defaultdict(list)
        self._of_orders = 0
        self._kept: Counter[str] = Counter()  # by currency, excluding amounts that need no movement record

    async def begin(self) -> None:
        """Load the documents that have yet to be issued."""
        async for record in self._view.scan(WAITING):
            if (cause := self._view.decode(decode_cause, record)) is not None:
                self._waiting[cause.order_id].append(cause)
        if self._waiting and not self._jobs.has(ISSUE_JOB, "all"):
            self._view.findings.add(FORGOTTEN, WAITING, f"a job {ISSUE_JOB}/all", "none")
        async for record in self._view.scan(FAILED):
            if (cause := self._view.decode(decode_cause, record)) is not None:
                self._waiting[cause.order_id].append(cause)
            subject = record.key.removeprefix(FAILED).partition(b"/")[0].decode()
            if not self._jobs.has(FAILED_JOB, subject):
                self._view.findings.add(FORGOTTEN, record.key, f"a job {FAILED_JOB}/{subject}", "none")

    def add(self, case: Case, records: Sequence[kvstore.Record]) -> None:
        """Check the documents of an order."""
        view, order = self._view, case.order
        self._of_orders += len(records)
        documents = [one for record in records if (one := view.decode(decode_document, record)) is not None]
        for difference in differences(case, documents, self._waiting.pop(order.id, [])):
            view.findings.add(SUMS, *difference)
        is_soon = order.paid_ms and 0 <= order.paid_ms - order.created_ms < 60_000
        kept = order.captured - order.refunded + order.refunds_pending - sum(one.given_twice for one in case.payments)
        kept -= order.disputes.open + order.disputes.lost
        self._kept[order.currency] += kept - (order.total if is_soon else 0)

    async def end(self) -> int:
        """Check the numbering and the movements, and return the number of documents."""
        view, findings = self._view, self._view.findings
        for order_id in self._waiting:
            findings.add(SUMS, WAITING, f"an order {order_id}", "none")
        last, last_at, count = 0, "", 0
        async for batch in batched(view.scan(SUMMARIES), PAGE_RECORDS):
            read = [(record, one) for record in batch if (one := view.decode(decode_summary, record)) is not None]
            full = await view.get([b"%b%d/%016d" % (DOCUMENTS, one.order_id, one.number) for _, one in read])
            for (record, summary), stored in zip(read, full, strict=True):
                is_next = summary.number == last + 1 or begins_series(summary.number)
                if not is_next or record.key != b"%b%016d" % (SUMMARIES, summary.number):
                    findings.add(NUMBERS, record.key, f"number {last + 1}", summary.number)
                if summary.issued_at < last_at:
                    findings.add(NUMBERS, record.key, f"{last_at} or later", summary.issued_at)
                last, last_at, count = summary.number, summary.issued_at, count + 1
                document = stored and view.decode(decode_document, stored)
                if not (stored and document) or astuple(document.summary) != astuple(summary):
                    findings.add(CHANGED, record.key, "a document with this summary", "a mismatch or no document")
                elif (record.version, stored.version) != (1, 1):
                    findings.add(CHANGED, record.key, "one write", max(record.version, stored.version))
        (counted,) = await view.get([COUNTER_KEY])
        counter = counted and view.decode(decode_counter, counted)
        if (found := (counter.number if counter else 0, self._of_orders)) != (last, count):
            findings.add(NUMBERS, COUNTER_KEY, f"counter {last} and {count} documents", found)
        async for record in view.scan(MOVEMENTS):
            if (movement := view.decode(decode_movement, record)) is not None:
                self._kept[movement.currency] -= movement.amount
        for currency, missing in self._kept.items():
            if missing:
                findings.add(MOVEMENT_SUMS, MOVEMENTS, f"no difference in {currency}", missing)
        return count


def differences(case: Case, documents: Sequence[Document], waiting: Sequence[Cause]) -> Iterator[Difference]:
    order = case.order
    if (count := len(documents) + len(waiting)) != order.documents or (count and not order.is_invoiced):
        yield Difference(case.key, f"{order.documents if order.is_invoiced else 0} documents", count)
    if not order.is_invoiced:
        return
    invoiced: Counter[tuple[int, str]] = Counter()
    for document in documents:
        summary, of_lines = document.summary, _by_rate([line.amount for line in document.lines])
        is_right = all(0 <= line.amount.tax == line.amount.gross - line.amount.net for line in document.lines)
        is_right &= of_lines == _by_rate(summary.by_rate) and summary.currency == order.currency
        if not is_right or sum(one.gross for one in summary.by_rate) != summary.total:
            yield Difference(case.key, f"consistent totals in document {summary.number}", summary.by_rate)
        if summary.kind == "invoice":
            invoiced += of_lines
        elif summary.kind == "cancellation":
            if of_lines != invoiced:
                yield Difference(case.key, f"a cancellation of {dict(invoiced)}", summary.by_rate)
            invoiced.clear()
    is_whole = order.payments == 1 and order.captured == order.total and not waiting
    if is_whole and not any(line.cancelled for line in order.lines) and invoiced != _by_rate(order.quote.by_rate):
        yield Difference(case.key, f"invoices for {order.quote.by_rate}", dict(invoiced))
    yield from _sums(case, [*(_as_cause(one.summary) for one in documents), *waiting])


def _as_cause(summary: Summary) -> Cause:
    return Cause(summary.kind, summary.order_id, summary.total, summary.provider, summary.charge, summary.refund)


def _sums(case: Case, documents: Sequence[Cause]) -> Iterator[Difference]:
    """Compare the totals of an order's issued and pending documents with its payments, grants and disputes."""
    order, refunds = case.order, list(filter(counts, case.refunds))
    expected = Counter({"captured": order.captured, "refunded twice": -sum(one.given_twice for one in case.payments)})
    expected["disputed"] = -order.disputes.open - order.disputes.lost
    # A chargeback is booked as a dispute, so the credit notes that it settles must not be counted again.
    expected["adjusted"] = sum(one.set_off for one in case.grants)
    expected["adjusted"] -= sum(one.amount for one in refunds if one.origin != "shop")
    for grant in case.grants:
        if grant.state != "withdrawn":
            expected.update({f"grant {grant.number}": -grant.amount, f"credit notes of grant {grant.number}": -1})
    found: Counter[str] = Counter()
    for one in documents:
        name, sign = _KINDS[one.kind]
        found[name.format(one.refund)] += sign * one.amount
        if one.refund:
            found[f"credit notes of grant {one.refund}"] += sign
    if not any(one.is_migrated for one in case.grants):  # up to 2.0.0, the credit note itself recorded how it was paid
        by_hand = {one.attempt for one in case.payments if one.flow in BY_HAND}
        outside = sum(one.amount for one in refunds if one.state == "settled_outside" and one.attempt not in by_hand)
        expected["paid elsewhere"] = -outside - sum(one.amount for one in refunds if one.to_credit)
        charges = {(one.provider, one.charge) for one in case.payments if one.captured}
        elsewhere = (one for one in documents if (one.provider, one.charge) not in charges)
        found["paid elsewhere"] = sum(_KINDS[one.kind][1] * one.amount for one in elsewhere)
    for name in sorted(expected.keys() | found.keys()):
        if expected[name] != found[name]:
            yield Difference(case.key, f"documents for {expected[name]} ({name})", found[name])


def _by_rate(parts: Sequence[Taxed]) -> Counter[tuple[int, str]]:
    sums: Counter[tuple[int, str]] = Counter()
    for part in parts:
        sums.update({(part.rate, "net"): part.net, (part.rate, "tax"): part.tax, (part.rate, "gross"): part.gross})
    return sums
