"""The endpoints for events and subscriptions. Each service serves them for its own log."""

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

_PAGE: Final = 100
_GATHER_S: Final = 0.02  # between two reads of a stream, so that a busy shop has large reads and not many
_CHECK_EVERY_S: Final = 5.0  # how long a stream goes on after its subscription was changed or deleted

_READING: Final = (
    "authentication_required", "invalid_token", "token_expired", "forbidden", "cursor_expired", "cursor_unknown",
)  # fmt: skip
_reader_get: Final = partial(get, reads_token=False, checks_token=True, scope=Scope.READ_EVENTS)
_COMMAND: Final = {"access": Access.ADMIN, "idempotent": True}
_GRANT: Final = {**_COMMAND, "grants_access": True}


def add_event_endpoints(
    api: Api, store: kvstore.Client, delivery: Delivery, types: Mapping[str, type], tokens: Tokens, streams: Streams
) -> None:
    """Add the endpoints to the API of a service whose events have these `types`, each with the type of its data."""
    api.event_data = {**types, UNREADABLE_TYPE: dict}
    subscriptions = Subscriptions(store, delivery, types)
    api.add(EventEndpoints(store, delivery, subscriptions, tokens, streams), tag="Events")
    api.add(SubscriptionEndpoints(subscriptions), tag="Events")


class StreamQuery(Query, frozen=True):
    starting_after: Annotated[EventId, Meta(description="The id of your last event, or a `next_cursor`.")] | None = None
    type: Annotated[
        str,
        Meta(max_length=700, description="Only these types, with commas between them. `order.*` is all of a kind."),
    ] = ""


class EventsQuery(StreamQuery, frozen=True):
    limit: Limit = _PAGE


class EventPage(Struct, frozen=True):
    """Events, the oldest first. Send `next_cursor` with your next request, also if `has_more` is false. It is null only
    as long as there is no event at all."""

    data: list[Event]
    has_more: bool
    next_cursor: str | None


class _Reader(NamedTuple):
    """Somebody who may read the events of these `types`, or all if there are none."""

    name: str
    types: tuple[str, ...]
    may_go_on: Callable[[], Awaitable[bool]]


class EventEndpoints:
    def __init__(
        self, store: kvstore.Client, delivery: Delivery, subscriptions: Subscriptions, tokens: Tokens, streams: Streams
    ) -> None:
        self._store = store
        self._log = delivery.events
        self._open_texts = delivery.open_texts
        self._subscriptions = subscriptions
        self._tokens = tokens
        self._streams = streams

    @_reader_get("/v1/events", {200: EventPage}, problems=_READING)
    async def list_all_events(self, call: Call, query: EventsQuery) -> web.Response:
        """List the events of this service

        Send the token of a subscription, or that of an admin. The oldest event comes first. With a filter, a page may
        have fewer events than `limit`, or none, though more follow. `has_more` tells.
        """
        reader, after = await self._reader(call), query.starting_after or ""
        batch = await self._log.resume(self._store, after, query.limit, self._wanted(query))
        events = [event for event in batch.events if event.is_one_of(reader.types)]
        return json_response(encode(EventPage(events, batch.has_more, batch.last.id if batch.last else after or None)))

    @_reader_get("/v1/events/stream", {200: EventStream}, problems=(*_READING, "too_many_streams"))
    async def stream_all_events(self, call: Call, query: StreamQuery) -> web.StreamResponse:
        """Follow the events of this service

        Send the token of a subscription, or that of an admin. The response is a stream of server-sent events, each with
        an `Event` as its data. To continue an earlier stream, send its last id as `Last-Event-ID`.
        """
        reader, wanted = await self._reader(call), self._wanted(query)
        after = call.request.headers.get("Last-Event-ID", "").strip() or query.starting_after or ""
        try:
            if after:
                msgspec.convert(after, EventId)
        except ValueError:
            raise Problem("malformed_request", "Last-Event-ID must be the id of an event of this service") from None
        frames = self._frames(after, wanted, reader.types)
        return await self._streams.serve(call.request, reader.name, frames, reader.may_go_on)

    async def _frames(self, after: str, wanted: list[str], allowed: tuple[str, ...]) -> Frames:
        while True:
            batch = await self._log.resume(self._store, after, _PAGE, wanted)
            after = batch.last.id if batch.last else after
            yield await self._open_texts(_frames_of(batch, allowed))
            if not batch.has_more:
                await asyncio.sleep(_GATHER_S)
                following = batch.revision + 1
                async with self._store.watch(prefix=self._log.prefix, from_revision=following, deletes=False) as new:
                    await anext(new)

    def _wanted(self, query: StreamQuery) -> list[str]:
        types = query.type.split(",") if query.type else []
        if why := self._subscriptions.why_unknown(types):
            raise parameter_problem("type", "unknown_type", why)
        return types

    async def _reader(self, call: Call) -> _Reader:
        token = bearer_token(call.request)
        if not token.startswith(TOKEN_PREFIX):
            caller = call.caller_if_any or await self._tokens.verify(call.request.headers.get(AUTHORIZATION))
            if caller.role is not Role.ADMIN and Scope.READ_EVENTS not in caller.scopes:
                raise Problem("forbidden", "This is for subscriptions and admins")
            return _Reader(f"users/{caller.user_id}", (), partial(self._tokens.is_still_good, caller))
        found = await self._subscriptions.of_token(token)
        if found is None:
            detail = "This token is unknown here, or its subscription is suspended. Ask an admin for a new one"
            raise Problem("invalid_token", detail, headers={"WWW-Authenticate": 'Bearer error="invalid_token"'})
        checked_s = time.monotonic()

        async def may_go_on() -> bool:
            nonlocal checked_s
            if time.monotonic() < checked_s + _CHECK_EVERY_S:
                return True
            checked_s = time.monotonic()
            return await self._subscriptions.of_token(token) == found

        return _Reader(f"subscriptions/{found.id}", found.types, may_go_on)


def _frames_of(batch: Batch, allowed: tuple[str, ...]) -> bytes:
    events = [event for event in batch.events if event.is_one_of(allowed)]
    frames = [event_frame(event.id, event.type, encode(event)) for event in events]
    if batch.last is not None and events[-1:] != [batch.last]:
        # An id alone moves the client past the events that its filter leaves out. Otherwise its cursor could expire.
        frames.append(b"id: %b\n\n" % batch.last.id.encode())
    return b"".join(frames)


class SubscriptionEndpoints:
    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions

    @post("/v1/subscriptions", {201: SubscriptionSecretsBody}, problems=("too_many_subscriptions",), **_GRANT)
    async def create_subscription(self, call: Call, body: SubscriptionInput) -> Response:
        """Subscribe a third-party service to events

        Only this response shows the token and the secret. Webhooks begin with the next event.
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

    @patch("/v1/subscriptions/{id}", {200: SubscriptionBody}, **_GRANT)
    async def change_subscription(self, call: Call, id: Id, body: SubscriptionChange) -> Response:
        """Change a subscription

        Events that wait for a retry go to the new URL.
        """
        return await self._subscriptions.change(call.command, id, body)

    @delete("/v1/subscriptions/{id}", {200: SubscriptionBody}, **_COMMAND)
    async def delete_subscription(self, call: Call, id: Id) -> Response:
        """Delete a subscription

        Its token is refused at once. Its streams and webhooks end within some seconds.
        """
        return await self._subscriptions.delete(call.command, id)

    @post("/v1/subscriptions/{id}/rotate", {200: SubscriptionSecretsBody}, **_GRANT)
    async def rotate_subscription(self, call: Call, id: Id, body: RotationInput) -> Response:
        """Replace the token and the secret of a subscription"""
        return await self._subscriptions.rotate(call.command, id, body.overlap_s)

    @post(
        "/v1/subscriptions/{id}/replay",
        {202: SubscriptionBody},
        problems=("no_webhooks", "cursor_expired", "cursor_unknown"),
        **_COMMAND,
    )
    async def replay_events(self, call: Call, id: Id, body: ReplayInput) -> Response:
        """Send events again

        They have the same ids as before. Events from before the subscription was made can be sent as well.
        """
        return await self._subscriptions.replay(call.command, id, body.after or "")

    @get("/v1/subscriptions/{id}/given-up", {200: Page[GivenUpBody]}, access=Access.ADMIN)
    async def list_given_up_events(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List the events that were given up

        The oldest comes first. An event leaves the list when it is replayed, or when it leaves the log.
        """
        return json_response(encode(await self._subscriptions.given_up(id, query)))

    @post("/v1/subscriptions/{id}/given-up/{event}/replay", {202: SubscriptionBody}, **_COMMAND)
    async def replay_given_up_event(self, call: Call, id: Id, event: EventId) -> Response:
        """Send an event again that was given up

        It gets another three days of retries.
        """
        return await self._subscriptions.replay_given_up(call.command, id, event)
