"""Endpoints for reviewing and confirming a restore from backup (`records/restores.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from aiohttp import web
from msgspec.structs import replace

import kvstore
from services.contracts.shop import LostBody, RestoreBody, UnknownPaymentBody
from services.contracts.states import OrderState
from services.orders.payments.unknown_payments import unknown_payments
from services.orders.records.damage import report_damage
from services.orders.records.id_indexes import order_id_at, state_index_prefixes
from services.orders.records.orders import decode_order, order_key
from services.orders.records.releases import upgrade_order
from services.orders.records.restores import RESTORE_KEY, Restore, read_restore, read_stored_restore
from services.shared.api.endpoints import Access, Call, get, post
from services.shared.api.paging import Page, PageQuery
from services.shared.http.bodies import RequestBody
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import TimestampInput, now_ms, parse_timestamp, timestamp
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS


class ConfirmationInput(RequestBody, frozen=True):
    """The `noticed_at` of the restore that the admin has checked."""

    noticed_at: TimestampInput


class RestoreEndpoints:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    @get("/v1/restore", {200: RestoreBody}, access=Access.STAFF)
    async def read_last_restore(self, call: Call) -> web.Response:
        """Read the status of the last restore, and the periods of data loss

        While `is_open` is true, no order can be shipped.
        """
        return json_response(_body(await read_restore(self._store)))

    @post(
        "/v1/restore/confirm", {200: RestoreBody}, access=Access.ADMIN, idempotent=True, problems=("restore_changed",)
    )
    async def confirm_restore(self, call: Call, body: ConfirmationInput) -> Response:
        """Confirm that the shop has been checked after a restore

        Shipping and the expiry of unpaid orders resume, but existing holds remain. Open orders from the backup are
        marked `may_have_left`, so staff must review any cancellation by the customer.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            restore, unchanged = await read_stored_restore(self._store)
            if not restore.is_open or parse_timestamp(body.noticed_at) != restore.detected_ms:
                raise Problem("restore_changed", "This restore is already confirmed, or superseded by a newer one")
            await self._mark_handovers_unknown(restore)
            restore = replace(restore, orders=None, accounts=None, confirmed_ms=now_ms())
            return Attempt(Response(200, _body(restore)), [unchanged], [kvstore.Put(RESTORE_KEY, encode(restore))])

        return await call.command.run(self._store, prepare)

    async def _mark_handovers_unknown(self, restore: Restore) -> None:
        """Mark the backup's open orders as possibly handed over to the warehouse.

        This includes unpaid orders, because the restore may have lost their payment too.
        """

        async def mark(key: bytes, txn: kvstore.Transaction) -> None:
            if (record := await txn.get(key)) and not (order := decode_order(record.value)).is_handover_unknown:
                order = await upgrade_order(self._store, order)
                txn.put(key, encode(replace(order, is_handover_unknown=True)))

        # Scan unpaid orders first, so that an order paid during the scan is not missed.
        for index in state_index_prefixes((OrderState.PENDING_PAYMENT, OrderState.CONFIRMED)):
            async for entry in self._store.scan(prefix=index):
                if restore.is_in_doubt(order_id := order_id_at(entry.key.removeprefix(index))):
                    try:
                        await self._store.run_transaction(partial(mark, order_key(order_id)))
                    except DECODE_ERRORS:
                        await report_damage(self._store, order_key(order_id))

    @get("/v1/unknown-payments", {200: Page[UnknownPaymentBody]}, access=Access.STAFF)
    async def list_unknown_payments(self, call: Call, query: PageQuery) -> web.Response:
        """List provider payments that the shop has no record of

        Refund each one through its provider, or ask the customer what they ordered. A payment is removed from the list
        once it is refunded, or after 120 days.
        """
        return json_response(encode(await unknown_payments(self._store, query)))


def _body(restore: Restore) -> bytes:
    orders, accounts = (
        None if gap is None else LostBody(timestamp(gap.from_ms) if gap.from_ms else None, timestamp(gap.until_ms))
        for gap in (restore.orders, restore.accounts)
    )
    noticed_at = timestamp(restore.detected_ms) if restore.is_open else None
    return encode(RestoreBody(restore.is_open, noticed_at, orders, accounts, restore.are_payments_listed))
