"""The services' OpenAPI documents, generated without a store."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from aiohttp.test_utils import make_mocked_request

import kvstore
from services.orders.app import create_app as create_orders
from services.users.app import create_app as create_users


def documents() -> list[dict[str, Any]]:

    async def read() -> list[dict[str, Any]]:
        # The services do not use the store before they are started.
        store = kvstore.connect("127.0.0.1:1")
        specs = []
        for app in (create_users(store), create_orders(store)):
            request = make_mocked_request("GET", "/openapi.json")
            handler = next(route.handler for route in app.router.routes() if _route_path(route) == "/openapi.json")
            specs.append(msgspec.json.decode((await handler(request)).body))
        return specs

    return asyncio.run(read())


def _route_path(route: Any) -> str:
    return str(route.resource.canonical) if route.resource is not None else ""
