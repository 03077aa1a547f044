"""Makes a document from its cause. This is pure, and takes all figures from the order's frozen quote."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from zoneinfo import ZoneInfo

from services.contracts.invoices import DocumentKind, DocumentLine, Invoicing, LineKind, Reference, Summary
from services.contracts.prices import Taxed, by_rate, half_up, pieces_of, spread
from services.orders.invoices.records import Cause, Counter, StoredDocument
from services.orders.order.records import Order, Refund
from services.shared.store.ids import timestamp


def document_of(
    cause: Cause, counter: Counter, settings: Invoicing, order: Order, refund: Refund | None, earlier: Sequence[Summary]
) -> StoredDocument:
    """Return the document with the number and the time of `counter`. `refund` is the one that the cause names.
    `earlier` are the order's documents so far, the oldest first."""
    invoices = [one for one in earlier if one.kind is DocumentKind.INVOICE]
    named: Sequence[Summary] = ()
    if cause.kind is DocumentKind.INVOICE:
        lines = _sold(cause, order, invoices)
    elif refund is not None:
        lines = [DocumentLine(LineKind.AMOUNT, one) for one in cause.by_rate]
        of_refund = [one for one in earlier if one.refund == refund.number]
        named = invoices[:1] if cause.kind is DocumentKind.CREDIT_NOTE else of_refund[-1:]
    else:
        lines = [DocumentLine(LineKind.AMOUNT, Taxed(0, cause.amount, 0, cause.amount))]
    assert sum(line.amount.gross for line in lines) == cause.amount, (cause, lines)
    quote = order.quote
    summary = Summary(
        number=counter.number,
        kind=cause.kind,
        issued_at=timestamp(counter.issued_ms),
        issued_on=datetime.fromtimestamp(counter.issued_ms // 1000, ZoneInfo(settings.time_zone)).date(),
        order_id=order.id,
        currency=order.currency,
        total=cause.amount,
        by_rate=by_rate(line.amount for line in lines),
        country=quote.country,
        is_export=quote.is_export,
        provider=cause.provider,
        charge=cause.charge,
        refund=cause.refund,
        refers_to=Reference(named[0].number, named[0].issued_on) if named else None,
    )
    refunded = _refunded_goods(refund, order), refund is not None and bool(refund.shipping)
    return StoredDocument(summary, settings.seller, order.number, quote.prices, quote.coupon, tuple(lines), *refunded)


def _sold(cause: Cause, order: Order, invoices: Sequence[Summary]) -> list[DocumentLine]:
    """Return the lines of an invoice. If the money pays the whole order, or all that was not cancelled, these are its
    goods. Otherwise it is a part payment, which is spread over the tax rates that earlier invoices have left."""
    whole = _goods(order, [0] * len(order.lines))
    choices = [_goods(order, cause.cancelled), whole] if cause.cancelled else [whole]
    for lines in choices:
        if sum(line.amount.gross for line in lines) == cause.amount:
            return lines
    taken = [Taxed(one.rate, -one.net, -one.tax, -one.gross) for invoice in invoices for one in invoice.by_rate]
    for lines in choices:
        left = [one for one in by_rate([*(line.amount for line in lines), *taken]) if one.gross > 0]
        if sum(one.gross for one in left) >= cause.amount:
            return _shares(cause.amount, left)
    return _shares(cause.amount, by_rate(line.amount for line in whole))  # it is paid again, after a refund


def _goods(order: Order, cancelled: Sequence[int]) -> list[DocumentLine]:
    """Return the pieces that were not cancelled, and shipping."""
    lines = [
        DocumentLine(
            LineKind.GOODS,
            pieces_of(line, gone, line.quantity - gone),
            line.quantity - gone,
            line.sku,
            line.name,
            unit_price=0 if gone else line.unit_price,
            discount=0 if gone else line.discount,
        )
        for line, gone in zip(order.lines, cancelled, strict=True)
        if gone < line.quantity
    ]
    return lines and [*lines, *(DocumentLine(LineKind.SHIPPING, one) for one in order.quote.shipping)]


def _shares(amount: int, wholes: Sequence[Taxed]) -> list[DocumentLine]:
    """Return `amount` as a line for each tax rate, in the proportions of `wholes`."""
    lines = []
    for whole, share in zip(wholes, spread(amount, [one.gross for one in wholes]), strict=True):
        if share:
            tax = min(share, half_up(max(whole.tax, 0) * share, whole.gross))
            lines.append(DocumentLine(LineKind.AMOUNT, Taxed(whole.rate, share - tax, tax, share)))
    return lines


def _refunded_goods(refund: Refund | None, order: Order) -> tuple[str, ...]:
    if refund is None:
        return ()
    names = {line.sku: line.name for line in order.lines}
    return tuple(f"{one.quantity} × {names[one.sku]}" if one.quantity else names[one.sku] for one in refund.lines)
