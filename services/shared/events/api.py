"""Event and subscription endpoints, which each service exposes for its own log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec
from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION
from msgspec import Meta, Struct

import kvstore
from services.shared.api.endpoints import Access, Api, Call, EventStream, Query, bearer_token, delete, get, patch, post
from services.shared.api.paging import Limit, Page, PageQuery
from services.shared.auth.tokens import Role, Scope, Tokens
from services.shared.events.delivery import Delivery
from services.shared.events.envelope import UNREADABLE_TYPE, Event, EventId
from services.shared.events.log import Batch
from services.shared.events.subscriptions import (
    TOKEN_PREFIX,
    GivenUpBody,
    ReplayInput,
    RotationInput,
    SubscriptionBody,
    SubscriptionChange,
    SubscriptionInput,
    Subscriptions,
    SubscriptionSecretsBody,
)
from services.shared.http.responses import json_response
from services.shared.http.streams import Frames, Streams, event_frame
from services.shared.problems import Problem, parameter_problem
from services.shared.store.idempotency import Response
from services.shared.store.ids import Id
from services.shared.store.records import encode

_PAGE_SIZE: Final = 100
_BATCH_DELAY_S: Final = 0.02  # between stream reads, so that events are batched under load
_CHECK_EVERY_S: Final = 5.0  # how long a stream may outlive a change to its subscription

_READ_PROBLEMS: Final = (
    "authentication_required", "invalid_token", "token_expired", "forbidden", "cursor_expired", "cursor_unknown",
)  # fmt: skip
_reader_get: Final = partial(get, reads_token=False, checks_token=True, scope=Scope.READ_EVENTS)
_ADMIN_COMMAND: Final = {"access": Access.ADMIN, "idempotent": True}
_ACCESS_GRANT_COMMAND: Final = {**_ADMIN_COMMAND, "grants_access": True}


def add_event_endpoints(
    api: Api, store: kvstore.Client, delivery: Delivery, types: Mapping[str, type], tokens: Tokens, streams: Streams
) -> None:
    """Add the endpoints to a service's API. `types` maps each event type to the type of its data."""
    api.event_data = {**types, UNREADABLE_TYPE: dict}
    subscriptions = Subscriptions(store, delivery, types)
    api.add(EventEndpoints(store, delivery, subscriptions, tokens, streams), tag="Events")
    api.add(SubscriptionEndpoints(subscriptions), tag="Events")


class StreamQuery(Query, frozen=True):
    starting_after: Annotated[EventId, Meta(description="The id of your last event, or a `next_cursor`.")] | None = None
    type: Annotated[
        str,
        Meta(max_length=700, description="Comma-separated event types. Supports wildcards such as `order.*`."),
    ] = ""


class EventsQuery(StreamQuery, frozen=True):
    limit: Limit = _PAGE_SIZE


class EventPage(Struct, frozen=True):
    """A page of events, oldest first. Send `next_cursor` with your next request, even if `has_more` is false. It is
    null only while the log is empty."""

    data: list[Event]
    has_more: bool
    next_cursor: str | None


class _Reader(NamedTuple):
    """An authorised consumer, restricted to `types` unless that is empty."""

    name: str
    types: tuple[str, ...]
    may_continue: Callable[[], Awaitable[bool]]


class EventEndpoints:
    def __init__(
        self, store: kvstore.Client, delivery: Delivery, subscriptions: Subscriptions, tokens: Tokens, streams: Streams
    ) -> None:
        self._store = store
        self._log = delivery.events
        self._decrypt_strings = delivery.decrypt_strings
        self._subscriptions = subscriptions
        self._tokens = tokens
        self._streams = streams

    @_reader_get("/v1/events", {200: EventPage}, problems=_READ_PROBLEMS)
    async def list_all_events(self, call: Call, query: EventsQuery) -> web.Response:
        """List this service's events

        Requires a subscription token or an admin's token. Events are listed oldest first. A filtered page may be short
        or even empty, so check `has_more`.
        """
        reader = await self._authenticate(call)
        after = query.starting_after or ""
        batch = await self._log.resume(self._store, after, query.limit, self._requested_types(query))
        events = [event for event in batch.events if event.matches_types(reader.types)]
        return json_response(encode(EventPage(events, batch.has_more, batch.last.id if batch.last else after or None)))

    @_reader_get("/v1/events/stream", {200: EventStream}, problems=(*_READ_PROBLEMS, "too_many_streams"))
    async def stream_all_events(self, call: Call, query: StreamQuery) -> web.StreamResponse:
        """Stream this service's events

        Requires a subscription token or an admin's token. The response is a stream of server-sent events, each with an
        `Event` as its data. To resume a stream, send its last id as `Last-Event-ID`.
        """
        reader = await self._authenticate(call)
        types = self._requested_types(query)
        after = call.request.headers.get("Last-Event-ID", "").strip() or query.starting_after or ""
        try:
            if after:
                msgspec.convert(after, EventId)
        except ValueError:
            raise Problem("malformed_request", "Last-Event-ID must be an event id from this service") from None
        frames = self._frames(after, types, reader.types)
        return await self._streams.serve(call.request, reader.name, frames, reader.may_continue)

    async def _frames(self, after: str, types: list[str], allowed_types: tuple[str, ...]) -> Frames:
        while True:
            batch = await self._log.resume(self._store, after, _PAGE_SIZE, types)
            after = batch.last.id if batch.last else after
            yield await self._decrypt_strings(_encode_frames(batch, allowed_types))
            if not batch.has_more:
                await asyncio.sleep(_BATCH_DELAY_S)
                start = batch.revision + 1
                async with self._store.watch(prefix=self._log.prefix, from_revision=start, deletes=False) as watch:
                    await anext(watch)

    def _requested_types(self, query: StreamQuery) -> list[str]:
        types = query.type.split(",") if query.type else []
        if error := self._subscriptions.filter_error(types):
            raise parameter_problem("type", "unknown_type", error)
        return types

    async def _authenticate(self, call: Call) -> _Reader:
        token = bearer_token(call.request)
        if not token.startswith(TOKEN_PREFIX):
            caller = call.caller_if_any or await self._tokens.verify(call.request.headers.get(AUTHORIZATION))
            if caller.role is not Role.ADMIN and Scope.READ_EVENTS not in caller.scopes:
                raise Problem("forbidden", "This endpoint requires a subscription token or the admin role")
            return _Reader(f"users/{caller.user_id}", (), partial(self._tokens.is_still_valid, caller))
        subscription = await self._subscriptions.find_by_token(token)
        if subscription is None:
            detail = "The token is unknown or its subscription is suspended. Ask an admin for a new one"
            raise Problem("invalid_token", detail, headers={"WWW-Authenticate": 'Bearer error="invalid_token"'})
        checked_at_s = time.monotonic()

        async def may_continue() -> bool:
            nonlocal checked_at_s
            if time.monotonic() < checked_at_s + _CHECK_EVERY_S:
                return True
            checked_at_s = time.monotonic()
            return await self._subscriptions.find_by_token(token) == subscription

        return _Reader(f"subscriptions/{subscription.id}", subscription.types, may_continue)


def _encode_frames(batch: Batch, allowed_types: tuple[str, ...]) -> bytes:
    events = [event for event in batch.events if event.matches_types(allowed_types)]
    frames = [event_frame(event.id, event.type, encode(event)) for event in events]
    if batch.last is not None and events[-1:] != [batch.last]:
        # An id-only frame advances the client past filtered events, so that its cursor does not expire.
        frames.append(b"id: %b\n\n" % batch.last.id.encode())
    return b"".join(frames)


class SubscriptionEndpoints:
    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions

    @post(
        "/v1/subscriptions",
        {201: SubscriptionSecretsBody},
        problems=("too_many_subscriptions",),
        **_ACCESS_GRANT_COMMAND,
    )
    async def create_subscription(self, call: Call, body: SubscriptionInput) -> Response:
        """Subscribe a third-party service to events

        The token and secret are shown only in this response and its replays. Webhooks start with the next event.
        """
        return await self._subscriptions.create(call.command, body)

    @get("/v1/subscriptions", {200: Page[SubscriptionBody]}, access=Access.ADMIN)
    async def list_subscriptions(self, call: Call, query: PageQuery) -> web.Response:
        """List subscriptions"""
        return json_response(encode(await self._subscriptions.page(query)))

    @get("/v1/subscriptions/{id}", {200: SubscriptionBody}, access=Access.ADMIN)
    async def read_subscription(self, call: Call, id: Id) -> web.Response:
        """Read a subscription"""
        return json_response(encode(await self._subscriptions.read(id)))

    @patch("/v1/subscriptions/{id}", {200: SubscriptionBody}, **_ACCESS_GRANT_COMMAND)
    async def change_subscription(self, call: Call, id: Id, body: SubscriptionChange) -> Response:
        """Update a subscription

        Pending retries are sent to the new URL.
        """
        return await self._subscriptions.change(call.command, id, body)

    @delete("/v1/subscriptions/{id}", {200: SubscriptionBody}, **_ADMIN_COMMAND)
    async def delete_subscription(self, call: Call, id: Id) -> Response:
        """Delete a subscription

        Its token is revoked immediately. Its streams and webhooks stop within a few seconds.
        """
        return await self._subscriptions.delete(call.command, id)

    @post("/v1/subscriptions/{id}/rotate", {200: SubscriptionSecretsBody}, **_ACCESS_GRANT_COMMAND)
    async def rotate_subscription(self, call: Call, id: Id, body: RotationInput) -> Response:
        """Rotate a subscription's token and secret"""
        return await self._subscriptions.rotate(call.command, id, body.overlap_s)

    @post(
        "/v1/subscriptions/{id}/replay",
        {202: SubscriptionBody},
        problems=("no_webhooks", "cursor_expired", "cursor_unknown"),
        **_ADMIN_COMMAND,
    )
    async def replay_events(self, call: Call, id: Id, body: ReplayInput) -> Response:
        """Replay events

        Replayed events keep their ids. Events that predate the subscription can be replayed too.
        """
        return await self._subscriptions.replay(call.command, id, body.after or "")

    @get("/v1/subscriptions/{id}/given-up", {200: Page[GivenUpBody]}, access=Access.ADMIN)
    async def list_given_up_events(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List dead-lettered events

        Events are listed oldest first, until they are replayed or expire from the log.
        """
        return json_response(encode(await self._subscriptions.list_dead_letters(id, query)))

    @post("/v1/subscriptions/{id}/given-up/{event}/replay", {202: SubscriptionBody}, **_ADMIN_COMMAND)
    async def replay_given_up_event(self, call: Call, id: Id, event: EventId) -> Response:
        """Replay a dead-lettered event

        Delivery is retried for another three days.
        """
        return await self._subscriptions.replay_dead_letter(call.command, id, event)
