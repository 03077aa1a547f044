"""Pure functions that build an invoice or credit note from its `Cause` and the order's frozen quote."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from datetime import date, datetime
from functools import partial

from services.contracts.addresses import EU_COUNTRIES
from services.contracts.invoices import DocumentKind, DocumentLine, Invoicing, LineKind, Reference, Summary
from services.contracts.prices import Taxed, by_rate, first_units, part_of, whole_line
from services.orders.records.invoices import Cause, Counter, StoredDocument
from services.orders.records.orders import Grant, Order
from services.orders.rules.refund_parts import allocate_by_rate, subtract_by_rate
from services.shared.store.ids import timestamp
from services.shared.time_zone import shop_zone


def document_of(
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
    cancelled_at = max((one.number for one in earlier if one.kind is DocumentKind.CANCELLATION), default=0)
    invoices = [one for one in earlier if one.kind is DocumentKind.INVOICE and one.number > cancelled_at]
    named: Sequence[Summary] = ()
    sold_on = None
    if cause.kind is DocumentKind.INVOICE:
        lines = _sold(cause, order, invoices)
        if cause.edition:  # a reissue
            named, sold_on = [one for one in earlier if one.kind is DocumentKind.INVOICE][-1:], earlier[0].issued_on
    elif cause.kind is DocumentKind.CANCELLATION:
        lines, named = _goods(cause, order), invoices
        if by_rate(line.amount for line in lines) != _sum_of(invoices):  # the invoices covered partial payments
            lines = _amounts(_sum_of(invoices))
    elif cause.kind is DocumentKind.CREDIT_NOTE:
        # A grant's tax split assumes full payment. After a partial payment, less tax has been invoiced.
        left = _sum_of([one for one in earlier if one.kind.is_for_customer])
        is_enough = sum(one.gross for one in left) >= cause.amount  # otherwise the same change adds a correction
        parts = allocate_by_rate(left, cause.amount, cause.by_rate) if is_enough else cause.by_rate
        lines, named = _amounts(parts), invoices
    elif cause.kind is DocumentKind.CORRECTION:
        named = [one for one in earlier if one.refund == cause.refund][-1:]
        lines = _amounts(named[0].by_rate)
    else:
        lines = [DocumentLine(LineKind.AMOUNT, Taxed(0, cause.amount, 0, cause.amount))]
    assert sum(line.amount.gross for line in lines) == cause.amount, (cause, lines)
    quote = order.quote
    summary = Summary(
        number=counter.number,
        kind=cause.kind,
        issued_at=timestamp(counter.issued_ms),
        issued_on=_day(counter.issued_ms, settings),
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
    delivered_on = None
    if cause.kind is DocumentKind.INVOICE and settings.seller.address.country in EU_COUNTRIES:
        delivered_on = _day(shipped_ms, settings) if shipped_ms else sold_on or summary.issued_on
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


def _day(at_ms: int, settings: Invoicing) -> date:
    return datetime.fromtimestamp(at_ms // 1000, shop_zone(settings.time_zone)).date()


def _sold(cause: Cause, order: Order, invoices: Sequence[Summary]) -> list[DocumentLine]:
    """Return an invoice's lines: the goods for a full payment, or else the amount split over the uninvoiced rates."""
    lines = _goods(cause, order)
    charged = by_rate(line.amount for line in lines)
    if sum(one.gross for one in charged) == cause.amount:
        return lines
    left = subtract_by_rate(charged, _sum_of(invoices))
    if sum(one.gross for one in left) < cause.amount:  # a repeat payment, or the provider overcharged
        times = cause.amount // order.total + 1
        left = by_rate(
            Taxed(one.rate, one.net * times, one.tax * times, one.gross * times) for one in order.quote.by_rate
        )
    return _amounts(allocate_by_rate(left, cause.amount))


def _goods(cause: Cause, order: Order) -> list[DocumentLine]:
    """Return the lines for charged goods and shipping.

    Units that were cancelled too late to avoid the charge are included, because their refund gets a credit note.
    """
    lines, none = [], [0] * len(order.lines)
    for line, cancelled, uncharged in zip(order.lines, cause.cancelled or none, cause.uncharged or none, strict=True):
        gone = bisect_right(range(1, cancelled + 1), uncharged, key=partial(first_units, line))
        if gone < line.quantity:
            amount = part_of(whole_line(line), uncharged, line.total - uncharged)
            price = (0, 0) if gone or uncharged else (line.unit_price, line.discount)
            lines.append(DocumentLine(LineKind.GOODS, amount, line.quantity - gone, line.sku, line.name, *price))
    return [*lines, *(DocumentLine(LineKind.SHIPPING, one) for one in order.quote.shipping)]


def _sum_of(documents: Sequence[Summary]) -> tuple[Taxed, ...]:
    """Return the documents' combined effect on sales, by tax rate."""
    added, taken = ([part for one in documents if one.kind.sign == sign for part in one.by_rate] for sign in (1, -1))
    return subtract_by_rate(added, taken)


def _amounts(parts: Sequence[Taxed]) -> list[DocumentLine]:
    return [DocumentLine(LineKind.AMOUNT, one) for one in parts if one.gross]


def _refunded_goods(grant: Grant | None, order: Order) -> tuple[str, ...]:
    if grant is None:
        return ()
    names = {line.sku: line.name for line in order.lines}
    return tuple(f"{one.quantity} × {names[one.sku]}" if one.quantity else names[one.sku] for one in grant.lines)
