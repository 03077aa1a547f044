"""Admission control for the API, with the same priorities as the storefront (`shared/http/admission.py`).

Calls from the storefront are always admitted, because its visitors have already queued there. While they queue, an
order sent directly to the API takes a ticket too. The process remembers it by the order's idempotency key, so a client
only has to repeat its request. A request for a place in a limited release queues likewise, and its holder does not
queue again.
"""

from __future__ import annotations

import time
from typing import Annotated, Final

import msgspec
import structlog
from aiohttp import web
from cachetools import TTLCache

import kvstore
from services.contracts.limited_releases import PLACES_PATH
from services.contracts.orders import LINES_MAX, LineItem
from services.orders.api.queue import StoredQueue
from services.orders.limited_releases.eligibility import check_started
from services.orders.limited_releases.waitlists import Waitlists
from services.shared.api.endpoints import Endpoint
from services.shared.http.admission import GATE, Overloaded, Stage
from services.shared.http.client_addresses import client_of
from services.shared.http.responses import CONTEXT
from services.shared.problems import Problem
from services.shared.queue.counters import CALL_TTL_S
from services.shared.queue.member import HOARDER_RETRY_S, QUEUE, Ticket
from services.shared.queue.messages import QueueReport, QueueStatus

SLOTS: Final = 128  # concurrent orders share the store's log entries, so fewer would lower the throughput
_ORDER_PATHS: Final = ("/v1/orders", "/v1/guest-orders", PLACES_PATH)
_TICKETS_MAX: Final = 50_000  # about 15 MB. Beyond this, the clients that retried longest ago lose their tickets

log = structlog.get_logger("services")


class _OrderedLines(msgspec.Struct):
    lines: Annotated[list[LineItem], msgspec.Meta(max_length=LINES_MAX)]


def _requested_skus(request: web.Request, body: bytes) -> list[str]:
    try:
        if request.path == PLACES_PATH:
            return [msgspec.json.decode(body, type=LineItem).sku]
        return [line.sku for line in msgspec.json.decode(body, type=_OrderedLines).lines]
    except (msgspec.DecodeError, UnicodeError, RecursionError):  # an order from a cart, or an invalid one
        return []


class OrderAdmission:
    def __init__(self, stored_queue: StoredQueue, waitlists: Waitlists) -> None:
        self._stored_queue = stored_queue
        self._waitlists = waitlists
        self._tickets: TTLCache[int, Ticket] = TTLCache(_TICKETS_MAX, CALL_TTL_S)

    def stage_of(self, endpoint: Endpoint) -> Stage:
        path = endpoint.path
        is_read = endpoint.method == "GET"
        if path.startswith("/v1/orders/{id}"):
            return Stage.CONFIRMATION if is_read and "/documents" not in path else Stage.ORDER
        if not is_read and path in (*_ORDER_PATHS, "/v1/carts", "/v1/quote"):
            return Stage.ORDER if path in _ORDER_PATHS else Stage.NEW_CART
        if path.startswith(("/v1/carts", "/v1/payment-methods")):
            return Stage.CART
        if path.startswith(("/v1/pictures/", "/v1/shop/logo")):
            return Stage.FILE
        return Stage.SEARCH if path == "/v1/products" else Stage.PAGE

    async def enter(self, request: web.Request, stage: Stage, body: bytes) -> None:
        """Wait for a slot. Raises `Overloaded`, or `Problem` `release_not_started` instead of issuing a ticket."""
        if client_of(request).is_storefront:
            return
        if stage is Stage.ORDER and request.path in _ORDER_PATHS:
            await request.app[QUEUE].refresh()
            if request.app[QUEUE].is_queueing:
                skus = _requested_skus(request, body)
                for sku in skus:
                    check_started(sku, self._stored_queue.starts.get(sku))
                if not await self._has_place(request, skus):
                    await self._take_turn(request)
                    return
        await request.app[GATE].enter(request, stage, time.time())

    async def _has_place(self, request: web.Request, skus: list[str]) -> bool:
        """Return whether the request is only for a variant for which its sender already has a place."""
        user_id = request[CONTEXT].caller_id
        if not user_id or len(skus) != 1:  # other products must not skip the queue
            return False
        return await self._waitlists.has_place(user_id, skus[0])

    async def _take_turn(self, request: web.Request) -> None:
        queue = request.app[QUEUE]
        # This is the scope of an idempotency key, so a ticket admits one order and its retries.
        order_hash = hash((request[CONTEXT].caller_id, request.path, request.headers.get("Idempotency-Key")))
        ticket = self._tickets.get(order_hash)
        if ticket is None or not queue.is_valid(ticket):
            if queue.is_hoarding(request):
                raise Overloaded(HOARDER_RETRY_S, is_greedy=True)
            ticket = queue.issue(request)
        self._tickets[order_hash] = ticket
        if ticket.number > queue.status.ordering:
            is_greedy = request.app[GATE].is_greedy(request, Stage.NEW_CART)
            raise Overloaded(queue.retry_delay_s(ticket), is_greedy=is_greedy)
        await queue.enter(request, ticket)

    async def exchange(self, report: QueueReport) -> QueueStatus | None:
        """Store this process's report, and return the status, or None after a transient error."""
        try:
            counters = await self._stored_queue.apply(report, is_storefront=False)
        except (kvstore.KvError, Problem) as error:
            if report.issued:
                log.warning("the queue is paused until the store responds", error=error.code)
            return None
        return counters.status(time.time(), {})
