"""The staff endpoint that lists the alarms of a service's store."""

from __future__ import annotations

from aiohttp import web
from msgspec import Struct

import kvstore
from services.shared.api.endpoints import Access, Call, get
from services.shared.http.responses import json_response
from services.shared.store.alarms import read_alarms
from services.shared.store.records import encode


class StoreAlarmsBody(Struct, frozen=True):
    """The active alarms, such as `quota` or `state_damaged:n1`. Later versions may add kinds."""

    alarms: list[str]


class StoreAlarmEndpoints:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    @get("/v1/store-alarms", {200: StoreAlarmsBody}, access=Access.STAFF)
    async def list_store_alarms(self, call: Call) -> web.Response:
        """List the active alarms of this service's store"""
        return json_response(encode(StoreAlarmsBody(sorted(await read_alarms(self._store)))))
