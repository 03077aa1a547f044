"""Checks staff notes. Their text is not checked, because the auditor has no encryption keys."""

from __future__ import annotations

from functools import partial
from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.orders.order_case import DurableJobs
from services.admin.audit.orders.orders import ORPHAN
from services.admin.audit.view import KEYS_PER_READ, RECORD_KEY, View, batched
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.records.orders import NOTES, Note, decode_order
from services.shared.store.sealing import decode_redacted

ERASED_NOTES: Final = declare(
    "erased_notes", "A job is scheduled to delete any staff notes that remain on an erased customer's orders."
)


async def check_notes(view: View, jobs: DurableJobs) -> int:
    """Check all notes, and return their count."""
    count = 0
    async for batch in batched(view.scan(NOTES), KEYS_PER_READ):
        count += len(batch)
        notes = {record.key: note for record in batch if (note := view.decode(partial(decode_redacted, Note), record))}
        orders = await view.get([b"orders/order/%d" % note.order_id for note in notes.values()])
        customers: dict[bytes, int] = {}
        for (key, note), record in zip(notes.items(), orders, strict=True):
            expected = b"%b%d/%06d" % (NOTES, note.order_id, note.number)
            if key != expected:
                view.findings.add(RECORD_KEY, key, expected.decode(), key.decode(errors="replace"))
            if record is None:
                view.findings.add(ORPHAN, key, "an order with this id", "no such order")
            elif (order := view.decode(decode_order, record)) is not None:
                customers[key] = order.user_id
        erasure_markers = await view.get(
            [b"orders/erased-user/%d" % user_id for user_id in customers.values()], keys_only=True
        )
        for (key, user_id), marker in zip(customers.items(), erasure_markers, strict=True):
            if marker is not None and not jobs.has(FORGET_CUSTOMER_JOB, str(user_id)):
                view.findings.add(ERASED_NOTES, key, f"no note, or a job {FORGET_CUSTOMER_JOB}/{user_id}", "a note")
    return count
