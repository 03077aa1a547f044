"""The staff endpoint that reports whether a service's upgrade is finished."""

from __future__ import annotations

from aiohttp import web
from msgspec import Struct

import kvstore
from services.shared.api.endpoints import Access, Call, get
from services.shared.http.responses import json_response
from services.shared.store.migrations import Migrations, UpgradeState
from services.shared.store.records import encode


class UpgradeBody(Struct, frozen=True):
    """The state of the upgrade to the version of the responding process."""

    state: UpgradeState


class UpgradeEndpoints:
    def __init__(self, store: kvstore.Client, migrations: Migrations) -> None:
        self._store = store
        self._migrations = migrations

    @get("/v1/upgrade", {200: UpgradeBody}, access=Access.STAFF)
    async def get_upgrade(self, call: Call) -> web.Response:
        """Get the state of this service's upgrade"""
        return json_response(encode(UpgradeBody(await self._migrations.state(self._store))))
