"""The peer's HTTP service, which extends `orders.py` with addresses and payments.

| request | round trips to PostgreSQL |
|---|---|
| `POST /v1/orders`, with or without `payment` | one per batch of orders |
| `POST /v1/orders/{id}/payments` | one per batch of payments |
| `GET /v1/orders/{id}` | one per batch of reads |
| `POST /v1/webhooks/sandbox` | one, or none if the event duplicates a response to the worker |

Only `worker.py` calls the provider. The routes validate bodies with msgspec, which is faster than FastAPI's dependency
injection. `BENCH_SHOP_KEY` contains the hex-encoded key that encrypts addresses.
"""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import aiohttp
import asyncpg
import msgspec
from fastapi import FastAPI, Request, Response
from msgspec import Meta, Struct

from bench.peers.web.batches import Batcher
from bench.peers.web.orders import (
    OrderRequest,
    Orders,
    compute_fingerprint,
    json_response,
    open_pool,
    problem,
    readyz,
    stored_response,
)
from bench.peers.web.tokens import Refused
from demo.sandbox.adapter import open_sandbox
from services.contracts.addresses import AddressInput, validate_address
from services.contracts.orders import LINES_MAX
from services.orders.providers.provider import InvalidWebhook, News, Provider
from services.shared.problems import Problem
from services.shared.serving.serve import tune_gc
from services.shared.store.ids import now_ms, parse_id, timestamp
from services.shared.store.sealing import DataKey

SHOP_KEY_VARIABLE = "BENCH_SHOP_KEY"
_POOL_SIZE = 4  # one for each kind of batch, and one for the rest
_READ_ORDERS_SQL = """
SELECT id, number, user_id, state, currency, lines, total, created_ms, expires_ms FROM orders WHERE id = ANY($1)
"""
_SCHEDULE_LOOKUP_SQL = """
INSERT INTO job SELECT $3, order_id, attempt FROM payment
WHERE (order_id, attempt) = ($1, $2) AND state IN ('started', 'waiting')
"""
# These errors roll back the whole batch, after which its orders are placed individually.
_BATCH_ERRORS = (asyncpg.IntegrityConstraintViolationError, asyncpg.RaiseError, asyncpg.DeadlockDetectedError)
_encode = msgspec.json.Encoder().encode


class _Line(Struct, forbid_unknown_fields=True):
    sku: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")]
    quantity: Annotated[int, Meta(ge=1, le=1_000_000)]


class _Payment(Struct, forbid_unknown_fields=True):
    token: Annotated[str, Meta(pattern=r"\A[!-~]{1,200}\Z")]


class _Sale(Struct, forbid_unknown_fields=True):
    lines: Annotated[list[_Line], Meta(min_length=1, max_length=LINES_MAX)]
    ship_to: AddressInput
    payment: _Payment | None = None


_decode_sale = msgspec.json.Decoder(_Sale).decode
_decode_payment = msgspec.json.Decoder(_Payment).decode


class Sales(Orders):
    def __init__(self, pool: Any, key: DataKey, provider: Provider) -> None:
        super().__init__(pool)
        self._key = key
        self._provider = provider
        self._placements: Batcher[tuple[object, ...], None] = Batcher(self._place_all)
        self._payments: Batcher[tuple[object, ...], Any] = Batcher(self._pay_all)
        self._reads: Batcher[int, Any] = Batcher(self._read_all)

    async def sell(self, request: Request) -> Response:
        try:
            sale = _decode_sale(await request.body())
            ship_to = self._key.encrypt(_encode(validate_address(sale.ship_to)))
        except (msgspec.DecodeError, Problem):
            return problem(422, "invalid_body")
        lines = [(line.sku, line.quantity) for line in sale.lines]
        token = sale.payment.token if sale.payment else None
        return await self._place(request, OrderRequest(lines, compute_fingerprint(sale), ship_to, token))

    async def pay(self, request: Request) -> Response:
        order_id = parse_id(request.path_params["id"])
        scope_or_error = await self.idempotency_scope(request, f"/v1/orders/{order_id}/payments")
        if isinstance(scope_or_error, Response):
            return scope_or_error
        try:
            payment = _decode_payment(await request.body())
        except msgspec.DecodeError:
            return problem(422, "invalid_body")
        (user_id, scope), fingerprint = scope_or_error, compute_fingerprint(payment)
        record: Any = await self._payments.add((scope, fingerprint, order_id, user_id, payment.token, now_ms()))
        return stored_response(record, fingerprint, is_replay=record["is_replay"])

    async def read(self, request: Request) -> Response:
        try:
            caller = await self.authenticate(request)
        except Refused as error:
            return problem(401, str(error))
        row = await self._reads.add(parse_id(request.path_params["id"]) or 0)
        if row is None or row["user_id"] != caller.user_id:
            return problem(404, "not_found")
        order = dict(row)
        order["lines"] = msgspec.Raw(order["lines"])
        order["captured"] = order["total"] if order["state"] == "confirmed" else 0
        order["created_at"], order["expires_at"] = map(timestamp, (order.pop("created_ms"), order.pop("expires_ms")))
        return json_response(200, _encode(order), {})

    async def handle_webhook(self, request: Request) -> Response:
        try:
            webhook = await self._provider.verify(request.headers, await request.body(), time.time())
        except InvalidWebhook:
            return problem(400, "invalid_webhook")
        # Ignore events that duplicate a response, because the job is retried until that response is stored.
        for event in webhook.events:
            if event.news is News.ANSWER:
                continue
            order_id, attempt, _ = event.key.split(":")
            await self._pool.execute(_SCHEDULE_LOOKUP_SQL, int(order_id), int(attempt), now_ms())
        return Response(status_code=204)

    async def _store(self, *order: object) -> Any:
        try:
            return await self._placements.add(order)
        except _BATCH_ERRORS:
            return await super()._store(*order)

    async def _place_all(self, batch: list[tuple[object, ...]]) -> None:
        await self._pool.execute("SELECT place_orders($1)", batch)

    async def _pay_all(self, batch: list[tuple[object, ...]]) -> Any:
        return await self._pool.fetch("SELECT * FROM pay_orders($1)", batch)

    async def _read_all(self, ids: list[int]) -> list[Any]:
        rows = {row["id"]: row for row in await self._pool.fetch(_READ_ORDERS_SQL, ids)}
        return [rows.get(order_id) for order_id in ids]


def add_routes(application: FastAPI, sales: Sales) -> None:
    application.add_route("/v1/orders/{id}", sales.read, ["GET"])
    application.add_route("/v1/orders", sales.sell, ["POST"])
    application.add_route("/v1/webhooks/sandbox", sales.handle_webhook, ["POST"])
    application.add_route("/v1/orders/{id}/payments", sales.pay, ["POST"])
    application.add_api_route("/readyz", readyz)


@asynccontextmanager
async def _lifespan(application: FastAPI) -> AsyncIterator[None]:
    async with open_pool(_POOL_SIZE) as pool, aiohttp.ClientSession() as session:
        add_routes(
            application, Sales(pool, DataKey(0, bytes.fromhex(os.environ[SHOP_KEY_VARIABLE])), open_sandbox(session))
        )
        tune_gc()
        yield


app = FastAPI(lifespan=_lifespan, openapi_url=None)
