"""Generate random sales and their accounting documents in memory."""

from __future__ import annotations

from random import Random

from msgspec.structs import asdict

from services.contracts.addresses import PostalAddress
from services.contracts.invoices import DocumentBody, DocumentKind, Invoicing, Seller
from services.contracts.orders import GrantOrigin, RefundLine
from services.contracts.prices import PriceMode, price_of_units, prorate_units, remaining_total
from services.contracts.states import GrantState, OrderState
from services.orders.invoices.contents import build_document
from services.orders.prices.calculation import Discount, Item, calculate
from services.orders.records.invoices import Cause, Counter
from services.orders.records.orders import Grant, Order, OrderLine

_NAMES = ("Lamp", "Tea <green> & black", "茶杯", "Odd \uffff sign")
_RATES = (19000, 7000, 5500, 9975, 0)
_SHOP = PostalAddress("Shop GmbH", "Musterstraße 1", "", "10115", "Berlin", "", "DE", "")
SELLERS = (
    Seller(_SHOP, "DE123456789"),
    Seller(_SHOP, "DE123456789", "12/345/67890", footer="Two\nlines"),
    Seller(_SHOP, tax_number="12/345/67890", exemption="A small business charges no tax"),
)
_NOW_MS = 1_800_000_000_000


def _random_order(rng: Random) -> Order:
    count = rng.choice((1, 2, 3, 12))
    items = [Item(rng.randint(10, 30_000), rng.randint(1, 7), rng.choice(_RATES)) for _ in range(count)]
    discount = rng.choice((Discount(), Discount("TEN", percent=10), Discount("FEW", amount=3)))
    shipping = rng.choice((0, 495))
    is_export = rng.random() < 0.2
    priced = calculate(
        items, rng.choice(list(PriceMode)), discount, lambda _: shipping, "CH" if is_export else "DE", is_export
    )
    lines = tuple(
        OrderLine(f"sku-{index}", rng.choice(_NAMES), item.quantity, **asdict(line))
        for index, (item, line) in enumerate(zip(items, priced.lines, strict=True))
    )
    currency = rng.choice(("EUR", "EUR", "USD", "JPY"))
    return Order(1, "A-1", 7, OrderState.CONFIRMED, currency, lines, priced.total, _NOW_MS, quote=priced.quote)


def random_sale(rng: Random) -> tuple[Order, list[DocumentBody]]:
    """Generate an order and its documents.

    The order is paid in full, in instalments, or after one unit has been cancelled. One unit may then be refunded, and
    that grant may be withdrawn.
    """
    order = _random_order(rng)
    settings = Invoicing(rng.choice(SELLERS), True, "Europe/Berlin", 10)
    country = rng.choice(("DE", "CH", "XK", ""))
    buyer = PostalAddress("Ada", "1 Street", "Flat 2", "", "Town", "North", country, "") if country else None
    documents: list[DocumentBody] = []

    def issue(kind: DocumentKind, amount: int, refund: Grant | None = None, cancelled: tuple[int, ...] = ()) -> None:
        uncharged = tuple(map(price_of_units, order.lines, cancelled))
        cause = Cause(
            kind,
            order.id,
            amount,
            "sandbox",
            "ch_1",
            *((refund.number, refund.by_rate) if refund else (0, ())),
            cancelled=cancelled,
            uncharged=uncharged,
        )
        earlier = [issued.summary for issued in documents]
        document = build_document(cause, Counter(len(documents) + 1, _NOW_MS), settings, order, refund, earlier)
        documents.append(DocumentBody(**asdict(document), buyer=buyer))

    roll = rng.random()
    line = order.lines[-1]
    if roll < 0.2 and len(order.lines) > 1:
        cancelled_units = (1, *[0] * (len(order.lines) - 1))
        issue(
            DocumentKind.INVOICE,
            remaining_total(order.total, zip(order.lines, cancelled_units, strict=True)),
            cancelled=cancelled_units,
        )
    else:
        if roll < 0.4:
            first, first_two = sorted(rng.sample(range(1, order.total), 2))
            issue(DocumentKind.INVOICE, first)
            issue(DocumentKind.INVOICE, first_two - first)
            issue(DocumentKind.CANCELLATION, first_two)
        issue(DocumentKind.INVOICE, order.total)
    if rng.random() < 0.7:
        unit = prorate_units(line, 0, 1)
        refund_lines = (RefundLine(line.sku, 1, unit.gross),)
        refund = Grant(
            1, 1, GrantState.SETTLED, GrantOrigin.STAFF, unit.gross, order.currency, "", 0, 0, refund_lines, (), (unit,)
        )
        issue(DocumentKind.CREDIT_NOTE, refund.amount, refund)
        if rng.random() < 0.3:
            issue(DocumentKind.CORRECTION, refund.amount, refund)
    return order, documents
