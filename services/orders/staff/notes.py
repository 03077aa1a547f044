"""Staff notes on orders. Customers see them only in their data export.

Notes are separate records that change neither the order nor its history, so the customer's order page does not reveal
that they exist.

Notes may contain personal data, so their text is encrypted with the shop's key and kept out of the audit log. Once a
customer is erased, new notes are rejected and `erasure.py` deletes the existing ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import kvstore
from services.contracts import events
from services.contracts.orders import NoteBody
from services.orders.order.order_store import order_not_found
from services.orders.records.orders import Note, Order, decode_order, note_key, notes_prefix, order_key
from services.orders.records.public_events import EVENT_LOG, order_event
from services.shared.problems import Problem
from services.shared.store.audit_log import AuditLog, Change, StaffRequest
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, erased_key, personal_data
from services.shared.store.records import body_of, encode, read_ranges

# An encrypted note is at most 11 KB, so all of an order's notes fit in one read (1 MiB).
NOTES_MAX: Final = 50


class OrderNotes:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._personal_data = personal_data(store, Service.ORDERS)
        self._audit = AuditLog(store, Service.ORDERS)

    async def add(self, command: IdempotentRequest, user_id: int, order_id: int, text: str) -> Response:
        """Add a note by staff member `user_id`. Raises `Problem`: `not_found`, `too_many_notes`, `customer_erased`."""

        async def render_body(number: int, created_ms: int) -> bytes:
            """Build the response from the request's text, because a stored response would outlive an erasure."""
            return encode(body_of(NoteBody, Note(order_id, number, text, user_id, created_ms)))

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            order, revision, notes = await self._read(order_id, keys_only=True)
            customer = order.user_id
            if order.forget_by_ms or await self._store.get(erased_key(Service.ORDERS, customer)) is not None:
                raise Problem("customer_erased", "Notes cannot be added to an erased customer's orders")
            if len(notes) >= NOTES_MAX:
                raise Problem("too_many_notes", f"An order may have at most {NOTES_MAX} notes")
            note = Note(order_id, len(notes) + 1, text, user_id, now_ms())
            key = note_key(order_id, note.number)
            event = EVENT_LOG.append(order_event(events.NOTE_ADDED, order, number=note.number))
            return Attempt(
                Response(
                    201, await render_body(note.number, note.created_ms), body_arguments=(note.number, note.created_ms)
                ),
                compare=[
                    kvstore.absent(key),
                    # A slow request must not write its note after an erasure, which for a guest marks only the order.
                    kvstore.absent(erased_key(Service.ORDERS, customer)),
                    kvstore.unchanged(order_key(order_id), revision),
                ],
                success=[kvstore.Put(key, await self._personal_data.encode(note, SHOP)), event],
                change=Change((customer,), after={"note": note.number}),
            )

        return await command.run(self._store, prepare, render_body)

    async def read(self, staff: StaffRequest, order_id: int) -> list[NoteBody]:
        """Return an order's notes, oldest first, and audit the access if there are any.

        Raises `Problem`: `not_found`, `invalid_token`.
        """
        order, _, records = await self._read(order_id)
        notes = await self._personal_data.decode_all(Note, [record.value for record in records])
        if notes:
            await self._audit.record_view(staff, order.user_id)
        return [body_of(NoteBody, note) for note in notes]

    async def _read(self, order_id: int, *, keys_only: bool = False) -> tuple[Order, int, tuple[kvstore.Record, ...]]:
        ranges = [kvstore.Range(order_key(order_id)), _notes_range(order_id, keys_only=keys_only)]
        order, notes = await read_ranges(self._store, ranges)
        if not order:
            raise order_not_found()
        return decode_order(order[0].value), order[0].mod_revision, notes


async def forget_notes(store: kvstore.Client, order_ids: Sequence[int]) -> None:
    ranges = [_notes_range(order_id, keys_only=True) for order_id in order_ids]
    for notes in await read_ranges(store, ranges):
        if notes:  # one transaction per order, to stay within the store's limits
            await store.txn(success=[kvstore.Delete(record.key) for record in notes])


def _notes_range(order_id: int, *, keys_only: bool) -> kvstore.Range:
    prefix = notes_prefix(order_id)
    return kvstore.Range(prefix, kvstore.prefix_end(prefix), keys_only=keys_only)
