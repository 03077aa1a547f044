"""Order metadata is encrypted in stored events and decrypted for subscribers."""

from __future__ import annotations

import asyncio
import json
import uuid
from typing import Any

import pytest
from aiohttp import web

import kvstore
from services.orders.records.orders import order_key
from services.shared.events.rounds import RETRY_PERIOD_S
from tests.services.shared.events.conftest import Publisher, Receiver
from tests.support.patience import PATIENCE_S
from tests.support.shop.paid_shop import ADDRESS
from tests.support.shop.shop import Person

GIFT = {"for-grace": 'With "love" 茶'}


@pytest.mark.parametrize("is_damaged", [False, True], ids=["erased", "damaged"])
async def test_subscribers_get_metadata_only_while_the_order_has_its_key(
    publisher: Publisher, receiver: Receiver, is_damaged: bool
) -> None:
    async def refuse(*_: object) -> web.Response:
        return web.Response(status=500)

    async def copies() -> list[Any]:
        """Return the metadata from the last webhook, the dead letter and the stream."""
        await publisher.settled(number)
        [given_up] = (await publisher.did("GET", f"/{number}/given-up"))["data"]
        path = "/v1/events/stream?type=order.placed"
        async with asyncio.timeout(PATIENCE_S), shop.orders.get(path, headers=publisher.admin.headers) as stream:
            await stream.content.readuntil(b"data: ")
            streamed = json.loads(await stream.content.readline())
        return [one["data"]["metadata"] for one in (json.loads(receiver.tried[-1][1]), given_up["event"], streamed)]

    async def is_in_clear() -> bool:
        return any([b"for-grace" in one.value async for one in shop.store.scan(prefix=b"")])

    shop, receiver.answering = publisher.shop, refuse
    await shop.stock(publisher.admin, "cup", 1)
    number = (await publisher.subscribe(url=receiver.url, types=["order.placed"]))["id"]
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": "ada@example.com"}}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    placed = await (await shop.orders.post("/v1/guest-orders", json=body | {"metadata": GIFT}, headers=key)).json()
    await publisher.settled(number)
    assert not await is_in_clear()  # while awaiting a retry
    publisher.clock.ahead_s = RETRY_PERIOD_S
    assert await copies() == [GIFT] * 3
    assert not await is_in_clear()  # once dead-lettered

    order_id, guest = placed["order"]["id"], Person(placed["order"]["user_id"], "", placed["token"])
    if is_damaged:
        record = await shop.store.get(order_key(order_id))
        assert record is not None
        await shop.store.txn(success=[kvstore.Put(record.key, b"{")])
    else:
        for command, given in (("cancel", {}), ("erase-contact", None)):
            assert (await shop.orders.post(f"/v1/orders/{order_id}/{command}", json=given, headers=guest.once())).ok
    await publisher.did("POST", f"/{number}/replay", {})
    assert await copies() == [{}] * 3
    if is_damaged:
        assert record is not None
        await shop.store.txn(success=[kvstore.Put(record.key, record.value)])  # repair it for the audit at teardown
