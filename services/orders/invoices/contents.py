"""Pure functions that build an invoice or credit note from its `Cause` and the order's frozen quote."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from datetime import date, datetime
from functools import partial

from services.contracts.addresses import EU_COUNTRIES
from services.contracts.invoices import DocumentKind, DocumentLine, Invoicing, LineKind, Reference, Summary
from services.contracts.prices import Taxed, line_amount, price_of_units, prorate, sum_by_rate
from services.orders.records.invoices import Cause, Counter, StoredDocument
from services.orders.records.orders import Grant, Order
from services.orders.rules.refund_parts import allocate_by_rate, subtract_by_rate
from services.shared.store.ids import timestamp
from services.shared.time_zone import shop_zone


def build_document(
    cause: Cause,
    counter: Counter,
    settings: Invoicing,
    order: Order,
    grant: Grant | None,
    earlier: Sequence[Summary],
    shipped_ms: int = 0,
) -> StoredDocument:
    """Build a document, taking its number and issue time from `counter`.

    `grant` is the grant that the cause refers to, `earlier` lists the order's previous documents oldest first, and
    `shipped_ms` is the time of its first shipment, or 0.
    """
    last_cancellation = max((doc.number for doc in earlier if doc.kind is DocumentKind.CANCELLATION), default=0)
    invoices = [doc for doc in earlier if doc.kind is DocumentKind.INVOICE and doc.number > last_cancellation]
    references: Sequence[Summary] = ()
    sold_on = None
    if cause.kind is DocumentKind.INVOICE:
        lines = _invoice_lines(cause, order, invoices)
        if cause.edition:  # a reissue
            references = [doc for doc in earlier if doc.kind is DocumentKind.INVOICE][-1:]
            sold_on = earlier[0].issued_on
    elif cause.kind is DocumentKind.CANCELLATION:
        lines = _charged_lines(cause, order)
        references = invoices
        if sum_by_rate(line.amount for line in lines) != _balance(invoices):  # the invoices covered partial payments
            lines = _amount_lines(_balance(invoices))
    elif cause.kind is DocumentKind.CREDIT_NOTE:
        # A grant's tax split assumes full payment. After a partial payment, less tax has been invoiced.
        balance = _balance([doc for doc in earlier if doc.kind.is_for_customer])
        is_covered = sum(part.gross for part in balance) >= cause.amount  # otherwise the same change adds a correction
        parts = allocate_by_rate(balance, cause.amount, cause.by_rate) if is_covered else cause.by_rate
        lines = _amount_lines(parts)
        references = invoices
    elif cause.kind is DocumentKind.CORRECTION:
        references = [doc for doc in earlier if doc.refund == cause.refund][-1:]
        lines = _amount_lines(references[0].by_rate)
    else:
        lines = [DocumentLine(LineKind.AMOUNT, Taxed(0, cause.amount, 0, cause.amount))]
    assert sum(line.amount.gross for line in lines) == cause.amount, (cause, lines)
    quote = order.quote
    summary = Summary(
        number=counter.number,
        kind=cause.kind,
        issued_at=timestamp(counter.issued_ms),
        issued_on=_local_date(counter.issued_ms, settings),
        order_id=order.id,
        currency=order.currency,
        total=cause.amount,
        by_rate=sum_by_rate(line.amount for line in lines),
        country=quote.country,
        is_export=quote.is_export,
        provider=cause.provider,
        charge=cause.charge,
        refund=cause.refund,
        refers_to=Reference(references[0].number, references[0].issued_on) if references else None,
    )
    delivered_on = None
    if cause.kind is DocumentKind.INVOICE and settings.seller.address.country in EU_COUNTRIES:
        delivered_on = _local_date(shipped_ms, settings) if shipped_ms else sold_on or summary.issued_on
    refunded = _refunded_goods(grant, order), grant is not None and bool(grant.shipping)
    return StoredDocument(
        summary,
        settings.seller,
        order.number,
        quote.prices,
        quote.coupon,
        tuple(lines),
        *refunded,
        cause.edition,
        sold_on,
        delivered_on,
        is_printed_negative=cause.kind is DocumentKind.CANCELLATION,
    )


def _local_date(at_ms: int, settings: Invoicing) -> date:
    return datetime.fromtimestamp(at_ms // 1000, shop_zone(settings.time_zone)).date()


def _invoice_lines(cause: Cause, order: Order, invoices: Sequence[Summary]) -> list[DocumentLine]:
    """Return an invoice's lines.

    A full payment lists the goods. Any other amount is split across tax rates according to what is not yet invoiced.
    """
    lines = _charged_lines(cause, order)
    charged = sum_by_rate(line.amount for line in lines)
    if sum(part.gross for part in charged) == cause.amount:
        return lines
    uninvoiced = subtract_by_rate(charged, _balance(invoices))
    if sum(part.gross for part in uninvoiced) < cause.amount:  # a repeat payment, or the provider overcharged
        factor = cause.amount // order.total + 1
        uninvoiced = sum_by_rate(
            Taxed(part.rate, part.net * factor, part.tax * factor, part.gross * factor) for part in order.quote.by_rate
        )
    return _amount_lines(allocate_by_rate(uninvoiced, cause.amount))


def _charged_lines(cause: Cause, order: Order) -> list[DocumentLine]:
    """Return the lines for charged goods and shipping.

    Units that were cancelled too late to avoid the charge are included, because their refund gets a credit note.
    """
    lines = []
    zeros = [0] * len(order.lines)
    for line, cancelled, uncharged in zip(order.lines, cause.cancelled or zeros, cause.uncharged or zeros, strict=True):
        uncharged_units = bisect_right(range(1, cancelled + 1), uncharged, key=partial(price_of_units, line))
        if uncharged_units < line.quantity:
            amount = prorate(line_amount(line), uncharged, line.total - uncharged)
            price = (0, 0) if uncharged_units or uncharged else (line.unit_price, line.discount)
            lines.append(
                DocumentLine(LineKind.GOODS, amount, line.quantity - uncharged_units, line.sku, line.name, *price)
            )
    return [*lines, *(DocumentLine(LineKind.SHIPPING, part) for part in order.quote.shipping)]


def _balance(documents: Sequence[Summary]) -> tuple[Taxed, ...]:
    """Return the documents' combined effect on sales, by tax rate."""
    sales, refunds = ([part for doc in documents if doc.kind.sign == sign for part in doc.by_rate] for sign in (1, -1))
    return subtract_by_rate(sales, refunds)


def _amount_lines(parts: Sequence[Taxed]) -> list[DocumentLine]:
    return [DocumentLine(LineKind.AMOUNT, part) for part in parts if part.gross]


def _refunded_goods(grant: Grant | None, order: Order) -> tuple[str, ...]:
    if grant is None:
        return ()
    names = {line.sku: line.name for line in order.lines}
    return tuple(f"{line.quantity} × {names[line.sku]}" if line.quantity else names[line.sku] for line in grant.lines)
