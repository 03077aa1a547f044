"""The staff endpoints that list a service's incidents and the alarms of its store."""

from __future__ import annotations

from aiohttp import web
from msgspec import Struct

import kvstore
from services.shared.api.endpoints import Access, Call, get
from services.shared.http.responses import json_response
from services.shared.incidents.records import Incident, read_incidents
from services.shared.store.alarms import read_alarms
from services.shared.store.owners import Service
from services.shared.store.records import encode


class StoreAlarmsBody(Struct, frozen=True):
    """The active alarms, such as `quota` or `state_damaged:n1`. Later versions may add kinds."""

    alarms: list[str]


class IncidentsBody(Struct, frozen=True):
    """The service's open incidents."""

    incidents: list[Incident]


class AlarmEndpoints:
    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._store = store
        self._service = service

    @get("/v1/store-alarms", {200: StoreAlarmsBody}, access=Access.STAFF)
    async def list_store_alarms(self, call: Call) -> web.Response:
        """List the active alarms of this service's store"""
        return json_response(encode(StoreAlarmsBody(sorted(await read_alarms(self._store)))))

    @get("/v1/incidents", {200: IncidentsBody}, access=Access.STAFF)
    async def list_incidents(self, call: Call) -> web.Response:
        """List this service's open incidents"""
        return json_response(encode(IncidentsBody(await read_incidents(self._store, self._service))))
