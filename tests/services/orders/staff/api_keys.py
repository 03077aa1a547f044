"""Creates API keys, and defines sample requests for them."""

from __future__ import annotations

from services.shared.auth.tokens import Scope
from tests.support.shop.shop import Person, Shop

KEY_REQUEST = {"name": "Warehouse", "scopes": list(Scope)}
DELIVERY = {"delta": 1, "reason": "delivery"}


async def new_key(shop: Shop, admin: Person, *scopes: Scope) -> Person:
    body = KEY_REQUEST | {"scopes": list(scopes or Scope)}
    response = await shop.orders.post("/v1/api-keys", json=body, headers=admin.command_headers())
    assert response.status == 201, await response.text()
    created = await response.json()
    return Person(created["id"], "", created["secret"])
