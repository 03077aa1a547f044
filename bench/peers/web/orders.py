"""Order placement for the service in `sales.py`, with the same guarantees as our order service.

An order takes one round trip to PostgreSQL (`place_order` in `orders.sql`). Products and verified tokens are cached as
in our service. `BENCH_POSTGRES` contains the database's DSN.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from typing import Any, NamedTuple

import asyncpg
import msgspec
from fastapi import Request, Response

from bench.peers.web.tokens import Caller, Refused, TokenVerifier
from services.shared.store.ids import IdGenerator, now_ms, order_number, timestamp

DSN_VARIABLE = "BENCH_POSTGRES"
EXPIRY_MS = 30 * 60 * 1000
# An attempt is retried only if a cached product has changed, or if another process generated the same id.
_ATTEMPTS_MAX = 8
_IDEMPOTENCY_KEY = re.compile(r"\A[!-~]{1,255}\Z")
_PLACE_ORDER_SQL = (
    "SELECT * FROM place_order($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)"
)
_STORE_REJECTION_SQL = "INSERT INTO idempotency VALUES ($1, $2, $3, '', $4, $5) ON CONFLICT DO NOTHING"
_encode = msgspec.json.Encoder().encode


class OrderRequest(NamedTuple):
    """An order to place, with (SKU, quantity) lines, an encrypted address and an optional card token."""

    lines: list[tuple[str, int]]
    fingerprint: str
    ship_to: bytes | None = None
    token: str | None = None


class Product(NamedTuple):
    sku: str
    name: str
    price: int
    currency: str
    version: int


class NoResetConnection(asyncpg.Connection):  # type: ignore[misc]  # asyncpg comes without types
    """Skips the pool's session reset, which is unnecessary because no query changes the session's state."""

    def get_reset_query(self) -> str:
        return ""


class Orders:
    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._verifier = TokenVerifier()
        self._refresh_lock = asyncio.Lock()
        self._products: dict[str, Product] = {}
        self._ids = IdGenerator()

    async def authenticate(self, request: Request) -> Caller:
        """Return the customer who sent the request. Raises `Refused`."""
        if self._verifier.is_stale():
            async with self._refresh_lock:
                if self._verifier.is_stale():
                    keys = await self._pool.fetch("SELECT kid, public FROM signing_key")
                    ended_sessions = await self._pool.fetch("SELECT id FROM ended_session")
                    self._verifier.refresh(
                        {row["kid"]: row["public"] for row in keys}, {row["id"] for row in ended_sessions}
                    )
        return self._verifier.authenticate(request.headers.get("authorization"))

    async def idempotency_scope(self, request: Request, path: str) -> tuple[int, str] | Response:
        """Return the customer's id and the idempotency record's key, or an error response."""
        try:
            caller = await self.authenticate(request)
        except Refused as error:
            return problem(401, str(error))
        key = request.headers.get("idempotency-key")
        if key is None or not _IDEMPOTENCY_KEY.match(key):
            return problem(400, "invalid_idempotency_key" if key else "idempotency_key_required")
        return caller.user_id, f"{caller.user_id} POST {path} {key}"

    async def _place(self, request: Request, order: OrderRequest) -> Response:
        scope_or_error = await self.idempotency_scope(request, "/v1/orders")
        if isinstance(scope_or_error, Response):
            return scope_or_error
        (user_id, scope), fingerprint = scope_or_error, order.fingerprint
        demand: dict[str, int] = {}
        for sku, quantity in order.lines:
            demand[sku] = demand.get(sku, 0) + quantity
        skus = sorted(demand)
        for _ in range(_ATTEMPTS_MAX):
            products = await self._load_products(skus)
            if products is None:
                return await self._reject(scope, fingerprint, 422, "unknown_product")
            if len({product.currency for product in products}) > 1:
                return await self._reject(scope, fingerprint, 422, "mixed_currencies")
            try:
                return await self._try_place(scope, order, user_id, products, demand)
            except asyncpg.RaiseError as error:
                if error.message == "insufficient_stock":
                    return await self._reject(scope, fingerprint, 409, error.message)
                for sku in skus:
                    self._products.pop(sku, None)
            except asyncpg.UniqueViolationError:  # id collision: retry with a new id, as our service does
                continue
        return problem(503, "contended")

    async def _try_place(
        self, scope: str, order: OrderRequest, user_id: int, products: list[Product], demand: dict[str, int]
    ) -> Response:
        order_id = self._ids.next()
        now = now_ms()
        lines = [
            {
                "sku": product.sku,
                "name": product.name,
                "quantity": demand[product.sku],
                "unit_price": product.price,
                "total": demand[product.sku] * product.price,
            }
            for product in products
        ]
        number = order_number(order_id)
        currency = products[0].currency
        total = sum(demand[product.sku] * product.price for product in products)
        location = f"/v1/orders/{order_id}"
        body = _encode(
            {
                "id": order_id,
                "number": number,
                "user_id": user_id,
                "state": "pending_payment",
                "currency": currency,
                "lines": lines,
                "total": total,
                "captured": 0,
                "created_at": timestamp(now),
            }
        )
        record = await self._store(
            scope, order.fingerprint, location, body.decode(), order_id, number, user_id, currency,
            _encode(lines).decode(), total, [product.sku for product in products],
            [demand[product.sku] for product in products], [product.version for product in products], now,
            now + EXPIRY_MS, order.ship_to, order.token,
        )  # fmt: skip
        if record is None:
            return json_response(201, body, {"Location": location})
        return stored_response(record, order.fingerprint, is_replay=True)

    async def _store(self, *order: object) -> Any:
        """Call `place_order`. Return None if the order was placed, or the stored response if this is a replay."""
        return await self._pool.fetchrow(_PLACE_ORDER_SQL, *order)

    async def _load_products(self, skus: list[str]) -> list[Product] | None:
        missing = [sku for sku in skus if sku not in self._products]
        if missing:
            rows = await self._pool.fetch(
                "SELECT sku, name, price, currency, version FROM product WHERE sku = ANY($1)", missing
            )
            self._products.update({row["sku"]: Product(*row) for row in rows})
        products = [self._products.get(sku) for sku in skus]
        existing = [product for product in products if product is not None]
        return existing if len(existing) == len(skus) else None

    async def _reject(self, scope: str, fingerprint: str, status: int, code: str) -> Response:
        response = problem(status, code)
        await self._pool.execute(
            _STORE_REJECTION_SQL, scope, fingerprint, status, bytes(response.body).decode(), now_ms()
        )
        return response


def compute_fingerprint(body: object) -> str:
    return hashlib.blake2b(_encode(body), digest_size=16).hexdigest()


def stored_response(record: Any, fingerprint: str, *, is_replay: bool) -> Response:
    """Return the response stored in an idempotency record, or 422 if the key was used with a different body."""
    if record["stored_fingerprint"] != fingerprint:
        return problem(422, "idempotency_key_reused")
    headers = {"Location": record["stored_location"], **({"Idempotent-Replayed": "true"} if is_replay else {})}
    return json_response(record["stored_status"], record["stored_body"].encode(), headers)


def json_response(status: int, body: bytes, headers: dict[str, str]) -> Response:
    media_type = "application/json" if status < 400 else "application/problem+json"
    return Response(body, status, {"Cache-Control": "no-store", **headers}, media_type=media_type)


def problem(status: int, code: str) -> Response:
    return json_response(status, _encode({"type": f"/problems/{code}", "status": status, "code": code}), {})


def open_pool(size: int) -> Any:
    return asyncpg.create_pool(
        os.environ[DSN_VARIABLE], min_size=size, max_size=size, connection_class=NoResetConnection
    )


async def readyz() -> Response:
    return Response(status_code=200)
