"""Helpers for following the shop's events and verifying its access tokens. Copy this file unchanged."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import aiohttp
import jwt
from aiohttp import web
from opentelemetry import propagate, trace

import kvstore

Event = dict[str, Any]
EventHandler = Callable[[kvstore.Transaction, Event], Awaitable[None]]
tracer = trace.get_tracer(__name__)
UNTRACED = trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=False))  # its children are not sampled


def is_transient(error: Exception) -> bool:
    """Return whether a failed call to the store or the shop may succeed later."""
    if isinstance(error, kvstore.Refused):
        return error.is_transient
    if isinstance(error, aiohttp.ClientResponseError):
        return error.status == 429 or error.status >= 500
    network_errors = aiohttp.ClientError | jwt.PyJWKClientConnectionError | TimeoutError
    return isinstance(error, kvstore.Unavailable | kvstore.OutcomeUnknown | network_errors)


async def follow(
    kv: kvstore.Client,
    cursor_key: tuple[str, ...],
    url: str,
    token: str,
    handle: EventHandler,
    on_caught_up: Callable[[], None] = lambda: None,
) -> None:
    """Commit the writes of `handle` exactly once per event, until cancelled. Raise any error that is not transient."""

    async def advance(old: str, new: str, event: Event | None, txn: kvstore.Transaction) -> None:
        record = await txn.get(cursor_key)
        if (record.text if record else "") == old:  # otherwise another instance has already advanced the cursor
            txn.put(cursor_key, new)
            if event:
                await handle(txn, event)

    async def process_page(http: aiohttp.ClientSession) -> bool:
        cursor = (await kv.get(cursor_key, "")).text
        async with http.get("/v1/events", params={"starting_after": cursor} if cursor else {}) as response:
            response.raise_for_status()
            page = await response.json()
        for event in page["data"]:
            if event["type"] == "event.unreadable":
                logging.error("Event %s from %s is damaged", event["id"], url)
            with tracer.start_as_current_span(event["type"], propagate.extract(event), trace.SpanKind.CONSUMER):
                await kv.run_transaction(partial(advance, cursor, event["id"], event))
            cursor = event["id"]
        if page["next_cursor"] not in (None, cursor):  # skip the events that the subscription filters out
            await kv.run_transaction(partial(advance, cursor, page["next_cursor"], None))
        return bool(page["has_more"])

    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(url, headers=headers, timeout=aiohttp.ClientTimeout(total=10)) as http:
        while True:
            try:
                with trace.use_span(UNTRACED):  # only events are traced, not the polling
                    if await process_page(http):
                        continue
                on_caught_up()
            except Exception as error:
                if not is_transient(error):
                    raise
                logging.warning("Retrying events from %s after %s: %s", url, type(error).__name__, error)
            await asyncio.sleep(1)


class Sessions:
    """Verifies access tokens. To learn of revocations, `follow` the user service with `on_event` and `on_caught_up`."""

    def __init__(self, kv: kvstore.Client, prefix: str, users_url: str) -> None:
        self.keys = jwt.PyJWKClient(f"{users_url}/.well-known/jwks.json", lifespan=60, timeout=5, cooldown_duration=1)
        self.revoked = kv.collection((prefix, "revoked"), bool)
        self.cutoffs = kv.collection((prefix, "cutoffs"), int)
        self.current_until = 0.0

    async def on_event(self, txn: kvstore.Transaction, event: Event) -> None:
        if event["type"] == "session.ended":
            self.revoked.within(txn).put(event["data"]["session_id"], True, ttl=15 * 60)  # tokens last ten minutes
        elif event["type"] == "session.all_ended":  # the shop was restored
            self.cutoffs.within(txn).put("issued_ms", event["data"]["ended_ms"], ttl=15 * 60)

    def on_caught_up(self) -> None:
        self.current_until = time.monotonic() + 10

    def check_current(self) -> None:
        if time.monotonic() > self.current_until:
            raise TimeoutError("The list of revoked sessions is out of date")

    async def authenticate(self, request: web.Request) -> int:
        """Return the caller's user id. Raise `HTTPUnauthorized`, or a transient error."""
        self.check_current()
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            key = await asyncio.to_thread(self.keys.get_signing_key_from_jwt, token)
            claims = jwt.decode(token, key, ["EdDSA"], issuer="users", audience="services", leeway=5)
            cutoff_ms = await self.cutoffs.get("issued_ms")
            if await self.revoked.get(claims["sid"]) or (cutoff_ms and claims["iat"] * 1000 < cutoff_ms):
                raise jwt.InvalidTokenError("The session was revoked")
        except (jwt.PyJWTError, UnicodeError) as error:
            if is_transient(error):
                raise
            raise web.HTTPUnauthorized(headers={"WWW-Authenticate": "Bearer"}) from error
        return int(claims["sub"])
