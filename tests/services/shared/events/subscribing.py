"""Creates webhook subscriptions, and reads events as a subscriber does."""

from __future__ import annotations

from aiohttp import ClientResponse

import kvstore
from services.shared.events.delivery import Delivery
from services.shared.events.log import EventLog
from services.shared.events.subscriptions import Subscriptions
from services.shared.store.owners import Service
from tests.services.shared.events.conftest import Publisher
from tests.support.shop.programs import client_for


async def provision(
    store: kvstore.Client,
    service: Service = Service.ORDERS,
    token: str = "",
    *,
    name: str = "Books",
    rotate: bool = False,
) -> str:
    store = client_for(store, service)
    return await Subscriptions(store, Delivery(store, EventLog(service)), ()).provision(name, (), token, rotate=rotate)


async def get_events(publisher: Publisher, token: str, suffix: str = "", **headers: str) -> ClientResponse:
    return await publisher.shop.orders.get(
        f"/v1/events{suffix}", headers={"Authorization": f"Bearer {token}", **headers}
    )
