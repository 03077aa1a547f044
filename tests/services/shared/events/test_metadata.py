"""Order metadata is encrypted in stored events and decrypted for subscribers."""

from __future__ import annotations

import asyncio
import json
import uuid
from typing import Any

import pytest
from aiohttp import web

import kvstore
from bench.rig.patience import PATIENCE_S
from services.orders.records.orders import order_key
from services.shared.events.rounds import RETRY_PERIOD_S
from tests.services.shared.events.conftest import Publisher, Receiver
from tests.support.shop.paid_shop import ADDRESS
from tests.support.shop.shop import Person

GIFT = {"for-grace": 'With "love" 茶'}


@pytest.mark.parametrize("is_damaged", [False, True], ids=["erased", "damaged"])
async def test_subscribers_get_metadata_only_while_the_order_key_exists(
    publisher: Publisher, receiver: Receiver, is_damaged: bool
) -> None:
    async def fail(*_: object) -> web.Response:
        return web.Response(status=500)

    async def visible_metadata() -> list[Any]:
        """Return the metadata from the last webhook, the dead letter and the stream."""
        await publisher.wait_until_idle(subscription_id)
        [dead_letter] = (await publisher.request_ok("GET", f"/{subscription_id}/given-up"))["data"]
        path = "/v1/events/stream?type=order.placed"
        async with asyncio.timeout(PATIENCE_S), shop.orders.get(path, headers=publisher.admin.headers) as stream:
            await stream.content.readuntil(b"data: ")
            streamed = json.loads(await stream.content.readline())
        return [
            event["data"]["metadata"]
            for event in (json.loads(receiver.requests[-1][1]), dead_letter["event"], streamed)
        ]

    async def store_has_plaintext() -> bool:
        return any([b"for-grace" in stored.value async for stored in shop.store.scan(prefix=b"")])

    shop = publisher.shop
    receiver.responder = fail
    await shop.stock(publisher.admin, "cup", 1)
    subscription_id = (await publisher.subscribe(url=receiver.url, types=["order.placed"]))["id"]
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": "ada@example.com"}}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    placed = await (await shop.orders.post("/v1/guest-orders", json=body | {"metadata": GIFT}, headers=key)).json()
    await publisher.wait_until_idle(subscription_id)
    assert not await store_has_plaintext()  # while awaiting a retry
    publisher.clock.ahead_s = RETRY_PERIOD_S
    assert await visible_metadata() == [GIFT] * 3
    assert not await store_has_plaintext()  # once dead-lettered

    order_id = placed["order"]["id"]
    guest = Person(placed["order"]["user_id"], "", placed["token"])
    if is_damaged:
        record = await shop.store.get(order_key(order_id))
        assert record is not None
        await shop.store.txn(success=[kvstore.Put(record.key, b"{")])
    else:
        for command, payload in (("cancel", {}), ("erase-contact", None)):
            assert (
                await shop.orders.post(
                    f"/v1/orders/{order_id}/{command}", json=payload, headers=guest.command_headers()
                )
            ).ok
    await publisher.request_ok("POST", f"/{subscription_id}/replay", {})
    assert await visible_metadata() == [{}] * 3
    if is_damaged:
        assert record is not None
        await shop.store.txn(success=[kvstore.Put(record.key, record.value)])  # repair it for the audit at teardown
