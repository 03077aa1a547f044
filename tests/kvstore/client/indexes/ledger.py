"""A small collection with a unique and an ordered index."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from kvstore import Index, Unique

INDEXES = {"ref": Unique("reference"), "statement": Index("account", "at")}


def day(number):
    return datetime(2027, 3, number, tzinfo=UTC)


@dataclass
class Transfer:
    account: str
    at: datetime | None
    reference: str | None = None
    note: str = ""


def keys(items):
    return [item.key for item in items]


async def scanned(lookup, **filters):
    return [item.key async for item in lookup.scan(**filters)]
