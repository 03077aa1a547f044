"""The order service can take orders without the user service or its store."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import aiohttp
import pytest

from kvstore.embedded import EmbeddedClient
from services.shared.auth.public_keys import JWKS_PATH
from tests.support.shop.shop import Shop

HOME = {"name": "Ada", "line1": "12 Bell Yard", "postal_code": "WC2A 2JR", "city": "London", "country": "GB"}


async def test_placing_orders_does_not_contact_user_service_or_its_store(
    split_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user service polls its own store, so it is stopped and replaced by a stub that records requests."""
    shop = split_shop
    await shop.stock(await shop.staff(), "cup", 1000)
    buyers = [await shop.register(), *[await shop.customer() for _ in range(4)]]  # none of their tokens is cached yet
    port = shop.users.port
    await shop.users.close()
    service_requests: list[bytes] = []
    store_requests: list[object] = []

    async def record_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readline()
        if JWKS_PATH.encode() not in line:  # ignore the background refresh of signing keys
            service_requests.append(line)
        writer.close()

    node = cast(EmbeddedClient, shop.accounts_store)._embedded_connector.node
    assert node is not None
    handle = node.handle

    def record_frame(frame: Any, *args: Any) -> None:
        store_requests.append(frame)
        handle(frame, *args)

    monkeypatch.setattr(node, "handle", record_frame)
    async with await asyncio.start_server(record_request, "127.0.0.1", port), aiohttp.ClientSession() as session:
        for buyer in 2 * buyers:
            assert (await shop.order(buyer, {"cup": 1}, ship_to=HOME)).status == 201
        assert (service_requests, store_requests) == ([], [])

        # Confirm that both recorders work.
        await shop.users_store.get(b"users/user/1")
        with pytest.raises(aiohttp.ClientError):
            await session.post(f"http://127.0.0.1:{port}/v1/sessions")
        assert (len(service_requests), len(store_requests)) == (1, 1)
