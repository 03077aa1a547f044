"""Customers earn one point per euro, and redeem their points over HTTP."""

from datetime import UTC, datetime
from typing import Annotated

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from opentelemetry import propagate, trace

import kvstore

from .shop import Event, Sessions, is_transient, tracer


class Redemption(msgspec.Struct, forbid_unknown_fields=True):
    points: Annotated[int, msgspec.Meta(gt=0, le=10**9)]


class Reward(msgspec.Struct):
    user_id: int
    points: int
    at: datetime


class Loyalty:
    def __init__(self, kv: kvstore.Client, users_url: str) -> None:
        self.kv = kv
        self.sessions = Sessions(kv, "loyalty", users_url)
        self.balances = kv.collection(("loyalty", "balances"), int)  # by user id
        self.erased = kv.collection(("loyalty", "erased"), bool)  # by user id
        indexes = {"history": kvstore.Index("user_id", "at")}
        self.rewards = kv.collection(("loyalty", "rewards"), Reward, indexes=indexes)  # by order id
        self.app = web.Application(middlewares=[trace_and_report_outages])
        self.app.router.add_get("/points", self.show_balance)
        self.app.router.add_get("/rewards", self.list_rewards)
        self.app.router.add_post("/redemptions", self.redeem)
        self.app.router.add_get("/readyz", self.check_ready)

    async def on_event(self, txn: kvstore.Transaction, event: Event) -> None:
        await self.sessions.on_event(txn, event)
        balances = self.balances.within(txn)
        erased = self.erased.within(txn)
        rewards = self.rewards.within(txn)
        match event["type"], event["data"]:
            case "order.confirmed", {"currency": "EUR", "is_guest": False, "order_id": order_id, "user_id": user_id}:
                if not await rewards.get(order_id) and not await erased.get(user_id):  # orders can be reconfirmed
                    points = event["data"]["total"] // 100
                    rewards.put(order_id, Reward(user_id, points, datetime.now(UTC)))
                    balances.add(user_id, points)
            case "order.cancelled" | "order.expired", {"order_id": order_id, "user_id": user_id}:
                if (reward := await rewards.get(order_id)) and not await erased.get(user_id):
                    rewards.delete(order_id)
                    balances.add(user_id, -reward.points)
            case "account.erased", {"user_id": user_id}:
                balances.delete(user_id)
                for item in await rewards.by("history").range(prefix=user_id):
                    rewards.delete(item.key)
                erased.put(user_id, True)  # events for their orders may still arrive

    async def show_balance(self, request: web.Request) -> web.Response:
        user_id = await self.sessions.authenticate(request)
        return web.json_response({"points": await self.balances.get(user_id, default=0)})

    async def list_rewards(self, request: web.Request) -> web.Response:
        user_id = await self.sessions.authenticate(request)
        cursor = request.query.get("cursor")
        try:
            page = await self.rewards.by("history").page(prefix=user_id, reverse=True, limit=50, cursor=cursor)
        except ValueError as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        rewards = [{"order_id": item.key, "points": item.value.points} for item in page.records]
        return web.json_response({"rewards": rewards, "cursor": page.cursor})

    async def redeem(self, request: web.Request) -> web.Response:
        user_id = await self.sessions.authenticate(request)
        key = request.headers.get("Idempotency-Key", "")
        if not (key.isascii() and 0 < len(key) <= 255):
            raise web.HTTPBadRequest(text="Send an Idempotency-Key of 1 to 255 ASCII characters")
        try:
            points = msgspec.json.decode(await request.read(), type=Redemption).points
        except (msgspec.DecodeError, UnicodeError) as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        try:
            await self.kv.run_transaction(self.spend, user_id, points, once=(user_id, key))
        except kvstore.OutOfRange as error:
            raise web.HTTPConflict(text="You do not have enough points") from error
        except kvstore.KeyReused as error:
            raise web.HTTPUnprocessableEntity(text="This Idempotency-Key was used with a different amount") from error
        return web.json_response({"redeemed": points}, status=201)

    async def spend(self, txn: kvstore.Transaction, user_id: int, points: int) -> None:
        self.balances.within(txn).add(user_id, -points, min=0)

    async def check_ready(self, request: web.Request) -> web.Response:
        self.sessions.check_current()
        await self.balances.get(0, timeout=1)  # any read needs a quorum
        return web.Response(text="ready\n")


@web.middleware
async def trace_and_report_outages(request: web.Request, handler: Handler) -> web.StreamResponse:
    with tracer.start_as_current_span(request.method, propagate.extract(request.headers), trace.SpanKind.SERVER):
        try:
            return await handler(request)
        except Exception as error:
            if is_transient(error):
                raise web.HTTPServiceUnavailable(headers={"Retry-After": "1"}) from error
            raise
