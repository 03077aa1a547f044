"""A client for the services' webhook subscription APIs."""

from __future__ import annotations

import uuid
from typing import Any

from aiohttp import ClientResponse

from services.shared.store.owners import Service
from tests.support.shop.shop import Person, Shop

SUBSCRIPTION = {"name": "Books"}
URL = {"url": "https://books.example/hook"}


class Subscriptions:
    """A client for one service's subscription API."""

    def __init__(self, shop: Shop, service: Service = Service.ORDERS) -> None:
        self._is_users = service is Service.USERS
        self._client = shop.users if self._is_users else shop.orders

    async def request(self, admin: Person, method: str, path: str, body: Any = None, key: str = "") -> ClientResponse:
        headers = (admin.account_headers if self._is_users else admin.headers) | {
            "Idempotency-Key": key or uuid.uuid4().hex
        }
        return await self._client.request(method, f"/v1/subscriptions{path}", json=body, headers=headers)

    async def request_ok(self, admin: Person, method: str, path: str, body: Any = None, key: str = "") -> Any:
        response = await self.request(admin, method, path, body, key)
        assert response.status < 300, await response.text()
        return await response.json()

    async def create(self, admin: Person, **fields: str) -> Any:
        return await self.request_ok(admin, "POST", "", SUBSCRIPTION | fields)

    async def rotate(self, admin: Person, subscription: Any, **body: int) -> Any:
        return await self.request_ok(admin, "POST", f"/{subscription['id']}/rotate", body)

    async def statuses(self, *subscriptions: Any) -> list[int]:
        headers = [{"Authorization": f"Bearer {subscription['token']}"} for subscription in subscriptions]
        return [(await self._client.get("/v1/events", headers=header)).status for header in headers]
