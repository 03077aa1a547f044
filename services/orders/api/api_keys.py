"""Endpoints for managing API keys."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from services.contracts.api_keys import ApiKeyBody
from services.contracts.users import NAMES_MAX, NamesBody
from services.orders.staff.api_keys import ApiKeys
from services.shared.api.endpoints import Access, Call, Query, get, post
from services.shared.auth.tokens import Scope
from services.shared.http.bodies import Name, RequestBody
from services.shared.http.responses import json_response
from services.shared.store.idempotency import Response
from services.shared.store.ids import Id
from services.shared.store.records import encode


class ApiKeyInput(RequestBody, frozen=True):
    """A new API key. `name` identifies the integration that uses it, and is recorded in the audit log."""

    name: Name
    scopes: Annotated[tuple[Scope, ...], Meta(min_length=1, max_length=len(Scope))]


class KeyNamesQuery(Query, frozen=True):
    ids: Annotated[
        str,
        Meta(
            pattern=rf"\A[0-9]{{1,16}}(,[0-9]{{1,16}}){{0,{NAMES_MAX - 1}}}\Z",
            description=f"Up to {NAMES_MAX} API key ids, separated by commas.",
            examples=["1,2"],
        ),
    ]


class ApiKeyEndpoints:
    def __init__(self, keys: ApiKeys) -> None:
        self._keys = keys

    @post(
        "/v1/api-keys",
        {201: ApiKeyBody},
        access=Access.ADMIN,
        grants_access=True,
        idempotent=True,
        problems=("too_many_api_keys",),
    )
    async def create_api_key(self, call: Call, body: ApiKeyInput) -> Response:
        """Create an API key

        Only the first response contains the `secret`. If that response is lost, revoke the key and create another.
        """
        return await self._keys.create(call.command, call.caller.user_id, body.name, body.scopes)

    @get("/v1/api-keys", {200: list[ApiKeyBody]}, access=Access.ADMIN)
    async def list_api_keys(self, call: Call) -> web.Response:
        """List API keys, oldest first"""
        return json_response(encode(await self._keys.read_all()))

    @get("/v1/api-key-names", {200: NamesBody}, access=Access.STAFF)
    async def read_api_key_names(self, call: Call, query: KeyNamesQuery) -> web.Response:
        """Read the names of several API keys

        Use this to show who made a change. A revoked key's name is available for 180 days.
        """
        return json_response(encode(NamesBody(await self._keys.names([int(id_) for id_ in query.ids.split(",")]))))

    @post("/v1/api-keys/{id}/revoke", {200: ApiKeyBody}, access=Access.ADMIN, idempotent=True)
    async def revoke_api_key(self, call: Call, id: Id) -> Response:
        """Revoke an API key

        The key stops working immediately, and its streams close within ten seconds. The response shows the key as it
        was before revocation.
        """
        return await self._keys.revoke(call.command, id)
