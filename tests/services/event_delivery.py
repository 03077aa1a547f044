"""Delivers events between the services. Importing `short_intervals` applies it to a whole test module."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from aiohttp import ClientResponse
from prometheus_client import CollectorRegistry

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts import events
from services.shared.auth import ended_sessions
from services.shared.events import delivery, rounds
from services.shared.events.delivery import Delivery
from services.shared.events.signatures import sign
from services.shared.store.records import encode
from services.users.records import EVENTS
from tests.support.shop.shop import Shop


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "_BACKOFF_S", 0.02)
    monkeypatch.setattr(delivery, "PING_EVERY_S", 0.05)
    monkeypatch.setattr(ended_sessions, "POLL_EVERY_S", 0.0)


async def eventually(condition: Callable[[], Awaitable[Any]]) -> None:
    await until(condition, PATIENCE_S, "the events to arrive", poll_s=0.01)


def event_id(number: int) -> str:
    return f"{number:019d}-0000-000-{number:x}"


async def post_event(
    shop: Shop,
    number: int,
    type_: str,
    data: Any,
    *,
    after: str = "0",
    secret: str = "",
    age_s: float = 0,
    **overrides: Any,
) -> ClientResponse:
    message_id = event_id(number)
    fields = {"specversion": "1.0", "id": message_id, "source": "/users", "type": type_, "subject": "users/7"}
    body = encode(
        {**fields, "time": "2026-01-01T00:00:00.000Z", "sequence": message_id[:-2], "data": data, **overrides}
    )
    headers = {
        **sign([secret] if secret else shop.secrets, message_id, body, time.time() - age_s),
        "Webhook-After": after,
    }
    return await shop.orders.post(events.INBOX_PATH, data=body, headers=headers)


@contextlib.asynccontextmanager
async def run_delivery(sender: Delivery) -> AsyncIterator[Delivery]:
    task = asyncio.create_task(sender.run(CollectorRegistry()))
    try:
        yield sender
    finally:
        task.cancel()
        await asyncio.wait([task])


async def publish_user_event(shop: Shop, type_: str, **data: Any) -> None:
    await shop.store.txn(success=[EVENTS.append((type_, "users", data))])
    await shop.wait_for_user_events()
