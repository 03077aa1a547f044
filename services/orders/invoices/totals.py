"""Totals a period's documents. They are the documents of the export, so the two always agree."""

from __future__ import annotations

from collections import defaultdict

import kvstore
from services.contracts.invoices import DocumentKind, DocumentTotal, DocumentTotalsBody
from services.orders.invoices.export import find_spans, read_summary_pages
from services.orders.records.damage import decode_intact
from services.orders.records.invoices import decode_summary


async def total_documents(store: kvstore.Client, from_ms: int, to_ms: int) -> DocumentTotalsBody:
    """Return the totals of the documents issued in `[from_ms, to_ms)`. Raises `Problem` as `export` does."""
    net: defaultdict[tuple[str, int, DocumentKind], int] = defaultdict(int)
    tax = net.copy()
    documents = damaged = 0
    async for page in read_summary_pages(store, await find_spans(store, from_ms, to_ms)):
        summaries = await decode_intact(store, page, decode_summary)
        documents += len(summaries)
        damaged += len(page) - len(summaries)
        for summary in summaries:
            for taxed in summary.by_rate:
                group = summary.currency, taxed.rate, summary.kind
                net[group] += taxed.net
                tax[group] += taxed.tax
    totals = []
    for group in sorted(net):
        currency, rate, kind = group
        amounts = (kind.sign * amount for amount in (net[group], tax[group], net[group] + tax[group]))
        totals.append(DocumentTotal(currency, kind, rate, *amounts))
    return DocumentTotalsBody(totals, documents, damaged)
