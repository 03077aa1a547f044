"""A migration that increments numbers, and the records that it converts."""

from __future__ import annotations

from typing import Any

import kvstore
from services.shared.store.migrations import Conversion, Migration, Migrations
from services.shared.store.owners import Service

NUMBERS_PREFIX = b"orders/number/"


async def add_one(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Increment the value. This is deliberately not idempotent, so that a repeated conversion is visible."""
    return Conversion([kvstore.Put(record.key, b"%d" % (int(record.value) + 1))])


def build_migrations(convert: Any = add_one) -> Migrations:
    return Migrations(Service.ORDERS, Migration(1, "add one", NUMBERS_PREFIX, lambda _: True, convert))


async def put_zeros(store: kvstore.Client, count: int) -> None:
    for start in range(0, count, 500):
        await store.txn(
            success=[kvstore.Put(b"%b%05d" % (NUMBERS_PREFIX, n), b"0") for n in range(count)[start:][:500]]
        )


async def distinct_values(store: kvstore.Client) -> set[bytes]:
    return {record.value async for record in store.scan(prefix=NUMBERS_PREFIX)}
