"""Resumes the refunds that were dead-lettered, up to 3.2.0, because they stayed pending at the provider."""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.states import IN_FLIGHT_STATES
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise
from services.orders.payments.payment_jobs import PROVIDER_PENDING
from services.orders.records.orders import ATTENTION_INDEX
from services.orders.rules.draft import REFUND_JOB, Draft
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.migrations import Conversion
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of

DEAD_LETTERS: Final = queue_of(Service.ORDERS).parked_key(REFUND_JOB, "")


def has_pending_code(record: kvstore.Record) -> bool:
    return PROVIDER_PENDING.encode() in record.value


async def resume_polling(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Requeue a refund's job, which was dead-lettered after the refund had been pending for two hours."""
    change = queue_of(Service.ORDERS).unpark(record)
    if change is None:
        raise LookupError("the dead letter cannot be decoded")
    _, compare, writes = change
    return Conversion(writes, compare)


async def clear_pending_flag(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Clear the flag that such a dead letter left on its order, unless it may refer to an unfinished payment."""
    stored = await OrderStore(store).read(ID_MAX - int(record.key.removeprefix(ATTENTION_INDEX)))
    if stored is None or stored.order.is_unmigrated:
        raise LookupError("the order is missing, or its refunds have not been migrated")
    draft = Draft(stored, now_ms())
    if not any(payment.state in IN_FLIGHT_STATES for payment in stored.payments.values()):
        draft.clear_flags(PROVIDER_PENDING)
    return Conversion(finalise(draft), [draft.before.unchanged])
