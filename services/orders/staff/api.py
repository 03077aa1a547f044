"""Endpoints of the notes that staff write on orders."""

from __future__ import annotations

from aiohttp import web

from services.contracts.orders import NoteBody
from services.orders.staff.notes import OrderNotes
from services.shared.store.idempotency import Answer
from services.shared.store.ids import Id
from services.shared.store.records import encode
from services.shared.web.answers import json_response
from services.shared.web.bodies import LongText, RequestBody
from services.shared.web.endpoints import Access, Call, get, post


class NoteInput(RequestBody, frozen=True):
    """The text of a note. It may have line feeds, but no other control characters."""

    text: LongText


class NoteEndpoints:
    def __init__(self, notes: OrderNotes) -> None:
        self._notes = notes

    @post(
        "/v1/orders/{id}/notes",
        {201: NoteBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("too_many_notes", "customer_erased"),
    )
    async def add_note(self, call: Call, id: Id, body: NoteInput) -> Answer:
        """Add a note to an order

        The customer sees it only in the export of their data. It cannot be changed, and erasure deletes it.
        """
        return await self._notes.add(call.command, call.caller.user_id, id, body.text)

    @get("/v1/orders/{id}/notes", {200: list[NoteBody]}, access=Access.STAFF)
    async def list_notes(self, call: Call, id: Id) -> web.Response:
        """List an order's notes, the oldest first"""
        return json_response(encode(await self._notes.read(call.staff, id)))
