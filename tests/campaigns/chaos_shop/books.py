"""Checks that span the books of all providers. The auditor compares individual charges and refunds."""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import AsyncIterator, Container, Sequence
from decimal import Decimal

import kvstore
from services.orders.invoices.export import export
from services.orders.providers.provider import Books, ChargeEntry, RefundEntry
from services.orders.records.orders import decode_order, decode_payment, part_key
from services.shared.store.ids import now_ms


async def find_double_charges(all_books: Sequence[Books], ignored_charges: Container[str] = ()) -> list[str]:
    captures: Counter[str] = Counter()
    for books in all_books:
        async for entry in _charges(books):
            if entry.charge.captured > 0 and entry.charge.id not in ignored_charges:
                captures[entry.key.partition(":")[0]] += 1
    return [order for order, count in captures.items() if count > 1]


async def net_totals(store: kvstore.Client, all_books: Sequence[Books]) -> dict[str, tuple[int, int]]:
    """Return each provider's net revenue in cents, as (accounting export, provider's books).

    No payments or refunds may be in flight. Raises `ProviderUnknown`.
    """
    rows = list(csv.DictReader((await export(store, 0, now_ms())).decode().splitlines()))
    owed: Counter[str] = Counter()  # the export includes refunds that are owed but not yet paid
    async for record in store.scan(prefix=b"orders/order/"):
        order = decode_order(record.value)
        if order.outstanding and (payment := await store.get(part_key("payment", order.id, order.live_payment))):
            owed[decode_payment(payment.value).provider] += order.outstanding
    totals = {}
    for books in all_books:
        exported = sum(Decimal(row["gross"]) for row in rows if row["provider"] in books.method.names_on_books)
        captured = sum([entry.charge.captured - entry.charge.charged_back async for entry in _charges(books)])
        refunded = sum([refund.amount async for refund in _refunds(books) if refund.status == "succeeded"])
        totals[books.method.name] = (
            int(100 * exported),
            captured - refunded - sum(owed[name] for name in books.method.names_on_books),
        )
    return totals


async def _charges(books: Books) -> AsyncIterator[ChargeEntry]:
    after = ""
    while entries := await books.charges(after):
        for entry in entries:
            yield entry
        after = entries[-1].charge.id


async def _refunds(books: Books) -> AsyncIterator[RefundEntry]:
    after = ""
    while entries := await books.refunds(after):
        for entry in entries:
            yield entry
        after = entries[-1].id
