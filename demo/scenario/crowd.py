"""Floods the storefront during a flash sale, to demonstrate the waiting room."""

from __future__ import annotations

import asyncio
from typing import Final

import aiohttp

from services.shared.http.connections import connections_max, raise_descriptor_limit

_VISITOR_COUNT: Final = 1000  # twice the queue capacity of one process


async def run_crowd(pages_url: str, sku: str) -> None:
    """Simulate new visitors who add a product to their carts without buying it, until cancelled."""
    raise_descriptor_limit()
    form = {"do": "add", "sku": sku, "quantity": "1"}

    async def send_visitors() -> None:
        while True:
            try:
                async with session.post(f"{pages_url}/products/{sku}", data=form, allow_redirects=False) as response:
                    await response.read()
                    retry_delay_s = int(response.headers.get("Retry-After", 0))
            except (aiohttp.ClientError, TimeoutError):  # this visitor gives up
                retry_delay_s = 1
            await asyncio.sleep(retry_delay_s)

    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0), cookie_jar=aiohttp.DummyCookieJar(), headers={"Origin": pages_url}
    ) as session:
        await asyncio.gather(*(send_visitors() for _ in range(min(_VISITOR_COUNT, connections_max() // 2))))
