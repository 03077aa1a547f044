"""Stores the counters of the buyers' queue (`shared/queue/`), so that the storefront needs no access to the store."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import msgspec
from aiohttp import web
from cachetools import TTLCache
from msgspec.structs import replace

import kvstore
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.writes import StoredProduct
from services.orders.limited_releases.waitlists import Waitlists
from services.orders.records.limited_releases import WAITLISTS
from services.orders.records.products import SALE_STARTS, sale_start_key
from services.shared.api.endpoints import Call, post
from services.shared.http.client_addresses import client_of
from services.shared.http.responses import json_response
from services.shared.metering import unpaused
from services.shared.problems import Problem
from services.shared.queue.counters import CALL_TTL_S, Counters
from services.shared.queue.member import QUEUE
from services.shared.queue.messages import PASS_TTL_S, REPORTS_PATH, SKUS_MAX, TICKET_HEADER, QueueReport, QueueStatus
from services.shared.store.idempotency import SingleUse
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.records import encode, record_of, revision_of

COUNTERS_KEY: Final = b"orders/buyer-queue/counters"
USED_TICKETS: Final = b"orders/buyer-queue/used/"
_USED_TICKET_LEASE: Final = kvstore.lease_for(CALL_TTL_S + PASS_TTL_S)  # outlives the ticket and its last pass
_ATTEMPTS_MAX: Final = 8  # each conflict means that another process has succeeded
_PRODUCT_TTL_S: Final = 10  # handles and variants rarely change during a sale
_STARTS_MAX: Final = 32  # products; bounds the status. Early buyers of any others are rejected after queueing


def _reads() -> list[kvstore.Range]:
    """Read waitlists and start times along with the counters, so that they cost no extra request."""
    return [
        kvstore.Range(COUNTERS_KEY),
        kvstore.Range(WAITLISTS, kvstore.prefix_end(WAITLISTS), limit=1, keys_only=True),
        kvstore.Range(sale_start_key(timestamp(now_ms()), 0), kvstore.prefix_end(SALE_STARTS), limit=_STARTS_MAX),
    ]


class StoredQueue:
    def __init__(self, store: kvstore.Client, catalogue: Catalogue, waitlists: Waitlists) -> None:
        self.starts: dict[str, str] = {}
        self._store = store
        self._catalogue = catalogue
        self._waitlists = waitlists
        self._record: kvstore.Record | None = None  # the last version seen, which saves a read before each write
        self._lock = asyncio.Lock()
        self._products: TTLCache[str, StoredProduct | None] = TTLCache(SKUS_MAX, _PRODUCT_TTL_S)

    @post(REPORTS_PATH, {200: QueueStatus}, reads_token=False, problems=("forbidden",))
    async def report_queue(self, call: Call, body: QueueReport) -> web.Response:
        """Report a storefront's tickets

        Only the storefront may call this endpoint, as a trusted proxy. It returns the status of the buyers' queue.
        """
        if not client_of(call.request).is_storefront:
            raise Problem("forbidden", "Only the storefront may report tickets. List its address in --trusted-proxy")
        counters, stock = await asyncio.gather(self.apply(body, is_storefront=True), self._read_stock())
        status = self._waitlists.add_to(counters.status(time.time(), stock))
        if status.issued > status.serving:  # without waiting for this process's own next report
            call.request.app[QUEUE].start_queueing(status)
        return json_response(encode(replace(status, starts=self.starts, closed_pages=await self._closed_pages(status))))

    async def apply(self, report: QueueReport, *, is_storefront: bool) -> Counters:
        """Apply a report, which writes nothing while nobody waits. Raises `KvError`, or `Problem` `contended`."""
        async with unpaused(), self._lock:
            if not self._counters().is_changed_by(report):
                self._remember(await self._store.txn(success=_reads()))
            for _ in range(_ATTEMPTS_MAX):
                counters = self._counters()
                if not counters.is_changed_by(report):
                    return counters
                counters.apply(report, time.time(), is_storefront=is_storefront)
                unchanged = kvstore.unchanged(COUNTERS_KEY, revision_of(self._record))
                result = await self._store.txn(
                    [unchanged], [kvstore.Put(COUNTERS_KEY, encode(counters)), *_reads()], _reads()
                )
                self._remember(result)
                if result.succeeded:
                    return counters
        raise Problem("contended", "Other processes were reporting at the same time; try again")

    def _remember(self, result: kvstore.TxnResult) -> None:
        counters, waitlists, starts = result.ranges
        self.starts = {sku: at for record in starts.records for sku, at in msgspec.json.decode(record.value).items()}
        self._record = record_of(counters)
        if waitlists.records:
            self._waitlists.wake()

    def _counters(self) -> Counters:
        return Counters() if self._record is None else msgspec.json.decode(self._record.value, type=Counters)

    async def _read_stock(self) -> dict[str, int]:
        levels = await self._catalogue.stocks(self._counters().wanted_skus(time.time()), for_staff=False)
        return {
            sku: level.available
            for sku, level in levels.items()
            if level.item.is_active and level.available is not None
        }

    async def _closed_pages(self, status: QueueStatus) -> dict[str, str]:
        unavailable = {*status.closed, *(sku for sku, units in status.stock.items() if not units)}
        products = await asyncio.gather(*map(self._product_of, status.closed))
        return {
            stored.product.handle: sku
            for sku, stored in zip(status.closed, products, strict=True)
            if stored and all(variant.sku in unavailable for variant in stored.product.variants if variant.is_active)
        }

    async def _product_of(self, sku: str) -> StoredProduct | None:
        stored = self._products.get(sku)
        if stored is None:
            stored = self._products[sku] = await self._catalogue.by_sku(sku)
        return stored


def ticket_claim(request: web.Request) -> SingleUse | None:
    """Return the claim on the ticket that the storefront sent with an order, if any."""
    ticket_id = request.headers.get(TICKET_HEADER)
    if ticket_id is None or not client_of(request).is_storefront:
        return None
    problem = Problem("ticket_used", "Another order has used this place in the queue; queue again")
    return SingleUse(kvstore.Put(USED_TICKETS + ticket_id.encode(), b"", lease=_USED_TICKET_LEASE), problem)
