"""Skips damaged records, so that one of them cannot block work on all the others.

    orders = await decode_intact(store, records, decode_order)

Bulk reads skip a damaged record, log its key and alert the owner. Operations on a single order fail instead, because
they must not act on incomplete data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import structlog

import kvstore
from services.orders.records.alerts import AlertKind, raise_alert
from services.shared.store.sealing import DECODE_ERRORS

T = TypeVar("T")

log = structlog.get_logger("services.orders")


async def report_damage(store: kvstore.Client, key: bytes) -> None:
    log.error("skipping a damaged record", record=key.decode(errors="replace"))
    with store.outside():  # the caller may have read the record in a transaction
        await raise_alert(store, AlertKind.DAMAGED_RECORD)


async def decode_intact(
    store: kvstore.Client, records: Iterable[kvstore.Record | None], decode: Callable[[bytes], T]
) -> list[T]:
    """Decode the records, skipping missing ones and reporting damaged ones. Raises `KvError`."""
    values = []
    for record in records:
        if record is not None:
            try:
                values.append(decode(record.value))
            except DECODE_ERRORS:
                await report_damage(store, record.key)
    return values
