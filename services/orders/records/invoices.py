"""Invoice records and keys, and the logic that derives accounting documents from an order update.

| key, after `orders/` | holds |
|---|---|
| `invoicing` | `StoredInvoicing`. Never deleted. Updating it also bumps the price tables' version |
| `document-waiting/{revision}-{n}` | `Cause`: a document awaiting its number, in commit order |
| `document-failed/{order}/{revision}-{n}` | `Cause`: a document that could not be built. The order is 0 if unknown |
| `document-counter` | `Counter`: the last number issued, or the base of a series that is still empty |
| `document/{number}` | `StoredSummary` |
| `order-document/{order}/{number}` | `StoredDocument` |
| `document-buyer/{order}` | `Buyer`, written before the order's address is changed or erased (`buyers.py`) |
| `document-buyer/{order}/{edition}` | `Buyer` for a reissued invoice and subsequent documents |
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from datetime import datetime, time, timedelta
from typing import Final, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts import credit
from services.contracts.addresses import PostalAddress
from services.contracts.invoices import Document, DocumentKind, Invoicing, Summary
from services.contracts.orders import RefundOrigin
from services.contracts.prices import Taxed
from services.contracts.states import RefundState
from services.orders.records.orders import Grant, Order, Payment, Refund, ShipTo
from services.shared.store.owners import Service
from services.shared.store.records import body_of
from services.shared.time_zone import shop_zone
from services.shared.work import jobs

SETTINGS_KEY: Final = b"orders/invoicing"
PENDING_DOCUMENTS: Final = b"orders/document-waiting/"
FAILED_DOCUMENTS: Final = b"orders/document-failed/"
COUNTER_KEY: Final = b"orders/document-counter"
SUMMARIES: Final = b"orders/document/"
DOCUMENTS: Final = b"orders/order-document/"
BUYERS: Final = b"orders/document-buyer/"

ISSUE_JOB: Final = "issue-documents"
# Each reissue consumes new numbers and rewrites every credit note. Five is ample for correcting a name.
REISSUES_MAX: Final = 5
OUTSIDE: Final = "outside"  # provider name for money paid outside the shop
# Documents requested within one window are numbered by a single job at its end. The delay is invisible, because reading
# or exporting documents issues them immediately.
_BATCH_WINDOW_MS: Final = 1000
_DATE_AHEAD_MAX_MS: Final = 24 * 3_600_000  # a smaller error ends by itself, and is not worth a new series


class StoredInvoicing(Invoicing, frozen=True, tag_field="v", tag=1):
    def buyer_expiry_ms(self, document: Document) -> int:
        """Return the Unix time at which the retention of a document's buyer ends."""
        expires_on = self.last_day_kept(document.summary.issued_on) + timedelta(days=1)
        return int(datetime.combine(expires_on, time.min, shop_zone(self.time_zone)).timestamp()) * 1000


class StoredSummary(Summary, frozen=True, tag_field="v", tag=1):
    pass


class StoredDocument(Document, frozen=True, tag_field="v", tag=1):
    pass


class Buyer(PostalAddress, frozen=True, tag_field="v", tag=1):
    """The address on an order's documents, encrypted with the shop's key.

    It survives erasure, so it contains only what an invoice requires: no email, phone number or second address.
    """

    @classmethod
    def from_ship_to(cls, ship_to: ShipTo) -> Buyer:
        return body_of(cls, ship_to.bill_to or ship_to, phone="")


class Counter(Struct, frozen=True, tag_field="v", tag=1):
    number: int = 0
    issued_ms: int = 0

    def is_dated_ahead(self, now_ms: int) -> bool:
        """Return whether the next document would be dated over a day ahead, because dates never decrease."""
        return self.issued_ms > now_ms + _DATE_AHEAD_MAX_MS


class Cause(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A movement of money that requires a document.

    - `place`: the 1-based position among the order's documents.
    - `cancelled`, `uncharged`: a snapshot of these fields for each line. Empty if no units are cancelled, or if the
      document lists no goods.
    - `refund`, `by_rate`: the grant's number and its split by tax rate.
    - `edition`: see `Order.edition`.
    """

    kind: DocumentKind
    order_id: int
    amount: int
    provider: str
    charge: str
    refund: int = 0
    by_rate: tuple[Taxed, ...] = ()
    place: int = 0
    at_ms: int = 0
    cancelled: tuple[int, ...] = ()
    uncharged: tuple[int, ...] = ()
    edition: int = 0


decode_settings = msgspec.json.Decoder(StoredInvoicing).decode
decode_summary = msgspec.json.Decoder(StoredSummary).decode
decode_document = msgspec.json.Decoder(StoredDocument).decode
decode_counter = msgspec.json.Decoder(Counter).decode
decode_cause = msgspec.json.Decoder(Cause).decode


def summary_key(number: int) -> bytes:
    return b"%b%016d" % (SUMMARIES, number)


def documents_prefix(order_id: int) -> bytes:
    return b"%b%d/" % (DOCUMENTS, order_id)


def document_key(order_id: int, number: int) -> bytes:
    return b"%b%016d" % (documents_prefix(order_id), number)


def failed_documents_prefix(order_id: int) -> bytes:
    return b"%b%d/" % (FAILED_DOCUMENTS, order_id)


def buyer_key(order_id: int, edition: int = 0) -> bytes:
    return b"%b%d/%d" % (BUYERS, order_id, edition) if edition else b"%b%d" % (BUYERS, order_id)


def issue_job(now_ms: int) -> kvstore.Put:
    due_ms = (now_ms // _BATCH_WINDOW_MS + 1) * _BATCH_WINDOW_MS
    return jobs.put(Service.ORDERS, ISSUE_JOB, "all", due_ms=due_ms, traceparent="")


class Books(Protocol):
    """An order and its financial records, before or after an update."""

    @property
    def order(self) -> Order: ...
    @property
    def payments(self) -> Mapping[int, Payment]: ...
    @property
    def grants(self) -> Mapping[int, Grant]: ...
    @property
    def refunds(self) -> Mapping[int, Refund]: ...


def required_documents(old: Books, new: Books) -> Iterator[Cause]:
    """Yield the documents that an update requires. They are derived from a diff, so no rule can omit one."""
    edition = old.order.edition
    for cause in _movement_documents(old, new):
        yield replace(cause, edition=edition) if edition else cause
    if new.order.edition != edition:
        payment = new.payments[new.order.live_payment]
        yield from _reissue_documents(new, payment, new.order.captured, edition, new.order.edition)


def _reissue_documents(
    books: Books, payment: Payment, invoiced: int, old_edition: int = 0, new_edition: int = 0
) -> Iterator[Cause]:
    """Yield the documents that replace the existing invoices with one for the full captured amount.

    `invoiced` is their total in minor units. Credit notes are replaced too, so that they refer to the new invoice and
    use its tax rates.
    """
    grants = [grant for grant in books.grants.values() if grant.is_valid]
    account = payment.provider, payment.charge
    yield from (_grant_document(DocumentKind.CORRECTION, grant, books, old_edition) for grant in grants)
    yield Cause(DocumentKind.CANCELLATION, payment.order_id, invoiced, *account, edition=old_edition)
    yield Cause(DocumentKind.INVOICE, payment.order_id, payment.captured, *account, edition=new_edition)
    yield from (_grant_document(DocumentKind.CREDIT_NOTE, grant, books, new_edition) for grant in grants)


def _movement_documents(old: Books, new: Books) -> Iterator[Cause]:
    for attempt, payment in new.payments.items():
        previous = old.payments.get(attempt)
        account = (payment.provider, payment.charge)
        invoiced = previous.captured if previous else 0
        # Tax on a partial payment is an estimate, since goods may still be cancelled. Once the order is fully paid, one
        # invoice replaces the partial ones.
        if invoiced and payment.captured == new.order.captured and _is_paid(new.order) and not _is_paid(old.order):
            yield from _reissue_documents(old, payment, invoiced)
        elif payment.captured > invoiced:
            yield Cause(DocumentKind.INVOICE, payment.order_id, payment.captured - invoiced, *account)
        if excess := payment.given_twice - (previous.given_twice if previous else 0):
            yield Cause(
                DocumentKind.LOSS if excess > 0 else DocumentKind.RECOVERY, payment.order_id, abs(excess), *account
            )
    if new.grants:
        before, after = ({number for number, grant in books.grants.items() if grant.is_valid} for books in (old, new))
        for number in sorted(before - after):
            yield _grant_document(DocumentKind.CORRECTION, new.grants[number], new)
        for number in sorted(after - before):
            yield _grant_document(DocumentKind.CREDIT_NOTE, new.grants[number], new)
        old_totals = _adjustments(old)
        new_totals = _adjustments(new)
        for account in new_totals | old_totals:
            if change := new_totals[account] - old_totals[account]:
                kind = DocumentKind.ADJUSTMENT_IN if change > 0 else DocumentKind.ADJUSTMENT_OUT
                yield Cause(kind, new.order.id, abs(change), *account)
    for event, amount in new.order.disputes.changes_since(old.order.disputes):
        payment = new.payments[new.order.live_payment]
        yield Cause(DocumentKind(event), payment.order_id, amount, payment.provider, payment.charge)


def _is_paid(order: Order) -> bool:
    return order.captured + sum(line.uncharged for line in order.lines) >= order.total


def _grant_document(kind: DocumentKind, grant: Grant, books: Books, edition: int = 0) -> Cause:
    payment = books.payments[books.order.live_payment]
    account = payment.provider, payment.charge
    return Cause(kind, grant.order_id, grant.amount, *account, grant.number, grant.by_rate, edition=edition)


def _adjustments(books: Books) -> defaultdict[tuple[str, str], int]:
    """Return the total adjustment for each (provider, charge) pair.

    A credit note is booked against the payment's charge, but it may be paid out elsewhere or already be booked as a
    dispute.
    """
    sums: defaultdict[tuple[str, str], int] = defaultdict(int)
    if books.grants:
        payment = books.payments[books.order.live_payment]
        charge = payment.provider, payment.charge
        sums[charge] = sum(grant.set_off for grant in books.grants.values())
        for refund in books.refunds.values():
            is_void = refund.state is RefundState.FAILED or (refund.grant and not books.grants[refund.grant].is_valid)
            amount = 0 if is_void else refund.amount
            if refund.origin is not RefundOrigin.SHOP:
                sums[charge] -= amount
            elif refund.to_credit or (refund.state is RefundState.SETTLED_OUTSIDE and not payment.flow.is_manual):
                sums[charge] += amount
                sums[credit.PROVIDER if refund.to_credit else OUTSIDE, ""] -= amount
    return sums
