"""Admission control for the API, with the same priorities as the storefront (`shared/http/admission.py`).

Calls from the storefront are always admitted, because its visitors have already queued there. While the storefront has
a backlog, an order sent directly to the API waits as long as a new visitor, so that it cannot jump the queue.
"""

from __future__ import annotations

import time
from typing import Final

from aiohttp import web
from cachetools import TLRUCache

from services.shared.api.endpoints import Endpoint
from services.shared.http.admission import BACKLOG_TTL_S, GATE, RETRY_GRACE_S, Overloaded, Stage
from services.shared.http.client_addresses import client_of

SLOTS: Final = 128  # concurrent orders share the store's log entries, so fewer would lower the throughput
_ORDER_PATHS: Final = ("/v1/orders", "/v1/guest-orders")
_TRACKED_REJECTIONS_MAX: Final = 50_000  # about 15 MB. Beyond this, the oldest requests lose their position


class OrderAdmission:
    def __init__(self) -> None:
        # Maps the hash of a rejected request's path and idempotency key to (first arrival time, retry interval).
        self._arrivals: TLRUCache[int, tuple[float, int]] = TLRUCache(
            _TRACKED_REJECTIONS_MAX, lambda _, position, now_s: now_s + position[1] + RETRY_GRACE_S
        )
        self._backlog_s = self._backlog_until_s = 0.0  # as reported by the storefront

    def stage_of(self, endpoint: Endpoint) -> Stage:
        path, is_read = endpoint.path, endpoint.method == "GET"
        if path.startswith("/v1/orders/{id}"):
            return Stage.CONFIRMATION if is_read and "/documents" not in path else Stage.ORDER
        if not is_read and path in (*_ORDER_PATHS, "/v1/carts", "/v1/quote"):
            return Stage.ORDER if path in _ORDER_PATHS else Stage.NEW_CART
        if path.startswith(("/v1/carts", "/v1/payment-methods")):
            return Stage.CART
        if path.startswith(("/v1/pictures/", "/v1/shop/logo")):
            return Stage.FILE
        return Stage.SEARCH if path == "/v1/products" else Stage.PAGE

    async def enter(self, request: web.Request, stage: Stage) -> None:
        """Wait for a slot. A retry with the same idempotency key keeps its position. Raises `Overloaded`."""
        key, now_s = request.headers.get("Idempotency-Key"), time.time()
        if (backlog_s := client_of(request).storefront_backlog_s) is not None:
            if backlog_s:
                self._backlog_s, self._backlog_until_s = backlog_s, now_s + BACKLOG_TTL_S
            return
        arrived_at = self._arrivals.pop(request_hash := hash((request.path, key)), (now_s, 0))[0]
        is_behind_queue = now_s < self._backlog_until_s and stage is Stage.ORDER and request.path in _ORDER_PATHS
        try:
            if is_behind_queue and (remaining_s := arrived_at + self._backlog_s - now_s) > 0:
                raise Overloaded(remaining_s, is_greedy=request.app[GATE].is_greedy(request, stage))
            await request.app[GATE].enter(request, stage, arrived_at)
        except Overloaded as error:
            if key is not None and not error.is_greedy:
                self._arrivals[request_hash] = arrived_at, error.retry_s
            raise
