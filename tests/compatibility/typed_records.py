"""The indexed collection and the failed job that archives contain since 4.0.0."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Final

import pytest

import kvstore


@dataclass
class Transfer:
    reference: str
    amount: Decimal
    at: datetime


_INDEXES: Final = {"reference": kvstore.Unique("reference"), "size": kvstore.Index("amount", "at")}
_AT: Final = datetime(2025, 1, 31, 12, tzinfo=UTC)
_TRANSFERS: Final = {
    date(2025, 1, 30): Transfer("茶-7", Decimal("10.5"), _AT),
    date(2025, 1, 31): Transfer("psp-8", Decimal("-9.75"), _AT),
}


async def write_typed_records(store: kvstore.Client) -> None:
    transfers = store.collection("transfers", Transfer, indexes=_INDEXES)
    await transfers.build_indexes()
    for day, transfer in _TRANSFERS.items():
        await transfers.put(day, transfer)

    async def fail(_txn: object, _job: object) -> None:
        raise ValueError("no such table")

    bookings = store.queue("bookings", str)
    await bookings.put("table 7")
    assert (await bookings.work_due(fail)).retried == 1


async def check_typed_records(store: kvstore.Client) -> None:
    """Check that the stored indexes are read and maintained without being rebuilt, and that the job kept its error."""
    transfers = store.collection("transfers", Transfer, indexes=_INDEXES)
    page = await transfers.by("size").page()
    assert [(item.key, item.value) for item in page.records] == list(reversed(_TRANSFERS.items()))
    with pytest.raises(kvstore.NotUnique):
        await transfers.put(date(2025, 2, 1), Transfer("茶-7", Decimal(1), _AT))

    (job,) = [job async for job in store.queue("bookings", str).jobs()]
    assert job.attempt == 1
    assert "no such table" in job.detail
