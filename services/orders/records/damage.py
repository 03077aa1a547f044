"""One damaged record must not stop the work on all others.

    orders = await readable(store, records, decode_order)

Code that reads the records of many orders leaves a damaged one out. The log names its key, and the owner gets an alert.
Code that works on one order fails instead, because it must not decide without a part of that order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import structlog

import kvstore
from services.orders.records.alerts import Alarm, raise_alert
from services.shared.store.sealing import DECODE_ERRORS

T = TypeVar("T")

log = structlog.get_logger("services.orders")


async def report_damage(store: kvstore.Client, key: bytes) -> None:
    """Log the key of a damaged record, and raise the alert. Raises `KvError`."""
    log.error("a damaged record is left out", record=key.decode(errors="replace"))
    await raise_alert(store, Alarm.DAMAGED_RECORD)


async def readable(
    store: kvstore.Client, records: Iterable[kvstore.Record | None], decode: Callable[[bytes], T]
) -> list[T]:
    """Return the values of the records that exist and are not damaged. Raises `KvError`."""
    values = []
    for record in records:
        if record is not None:
            try:
                values.append(decode(record.value))
            except DECODE_ERRORS:
                await report_damage(store, record.key)
    return values
