"""The inbox for payment provider events, which arrive by webhook or from the provider's event feed."""

from __future__ import annotations

from typing import Any, Final

import kvstore
from services.contracts.states import IN_FLIGHT_STATES, LIVE_STATES, RefundState
from services.orders.order.order_store import OrderStore
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENT_JOB
from services.orders.providers.provider import News, Operation, WebhookEvent, parts_of_key, payment_key
from services.orders.records.damage import decode_intact, report_damage
from services.orders.records.orders import InboxMark, decode_payment, decode_refund, inbox_key, order_key, part_key
from services.orders.rules.draft import PAYMENT_JOB, REFUND_JOB, job_subject
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.work import jobs

# Providers retry webhooks for up to three days. Keeping the markers for a month also helps with troubleshooting.
INBOX_TTL_S: Final = 30 * 24 * 3600.0


class Inbox:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._orders = OrderStore(store)

    async def receive(self, provider: str, event: WebhookEvent) -> None:
        """Enqueue a provider lookup, unless the event is a duplicate or its result is already stored.

        After a restore, the event may refer to a request that we have no record of. The worker then reconciles the
        charge with its payment, or lists it as unknown.

        A fraud warning puts the order on hold immediately, even if the payment has no result yet. Raises `Again`.
        """
        order_id, attempt, operation, request_number = parts_of_key(event.key)
        is_refund = operation is Operation.REFUND
        number = request_number if is_refund else attempt
        key = inbox_key(provider, event.id)
        marker, record = await self._store.get_many(
            (key, part_key("refund" if is_refund else "payment", order_id, number))
        )
        kind = PAYMENT_JOB
        subject = job_subject(order_id, attempt)
        is_stored = False
        for refund in await decode_intact(self._store, [record] if is_refund else [], decode_refund):
            kind, subject, state = REFUND_JOB, job_subject(order_id, number), refund.state
            may_be_reversed = state is RefundState.SUCCEEDED and event.news is not News.ANSWER
            is_stored = state is not RefundState.PENDING and not may_be_reversed
        for payment in await decode_intact(self._store, [] if is_refund else [record], decode_payment):
            is_known = operation == Operation.AUTHORISE or event.key == payment.request_key
            may_be_late = payment.flow.may_arrive_late and payment.state not in LIVE_STATES
            is_stored = is_known and payment.state not in IN_FLIGHT_STATES and not may_be_late
        if marker is not None or (is_stored and event.news is not News.CHANGE):
            return
        if (warning := event.warning) is not None:  # before the marker, so that a crash cannot lose it
            try:
                await self._orders.apply(order_id, lambda draft: draft.hold(warning))
            except DECODE_ERRORS:  # a damaged order cannot be shipped anyway
                await report_damage(self._store, order_key(order_id))
        job = jobs.put(Service.ORDERS, kind, subject, once=True)
        if record is None and await self._store.get(part_key("payment", order_id, attempt)) is None:
            arguments: dict[str, Any] = {"provider": provider, "key": payment_key(event.key), "charge": event.charge_id}
            job = jobs.put(Service.ORDERS, UNKNOWN_PAYMENT_JOB, subject, **arguments)
        put_marker = kvstore.Put(
            key, encode(InboxMark(event.kind, event.key, now_ms())), lease=kvstore.lease_for(INBOX_TTL_S)
        )
        await self._store.txn(compare=[kvstore.absent(key)], success=[put_marker, job])
