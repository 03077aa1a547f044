"""Floods the storefront during a flash sale, to demonstrate the waiting room."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import aiohttp

from services.pages.serving.queue_page import STATUS_PATH
from services.shared.http.connections import connections_max, raise_descriptor_limit

_VISITOR_COUNT: Final = 1000  # each takes a new ticket every few seconds, which keeps the wait at 10 to 20 s
_DRAIN_TIMEOUT_S: Final = 30.0  # twice what abandoned tickets take; real visitors may keep the queue going
_POLL_INTERVAL_S: Final = 0.5  # the status changes no more often


async def run_crowd(pages_url: str, sku: str, duration_s: float) -> None:
    """Flood the storefront, then wait until the crowd's tickets are skipped, because API orders queue behind them."""
    with suppress(TimeoutError):
        await asyncio.wait_for(_flood(pages_url, sku), duration_s)
    with suppress(TimeoutError, aiohttp.ClientError):  # the sale still works, but its first buyers have to wait
        await asyncio.wait_for(_wait_for_empty_queue(pages_url), _DRAIN_TIMEOUT_S)


async def _wait_for_empty_queue(pages_url: str) -> None:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        while True:
            async with session.get(f"{pages_url}{STATUS_PATH}") as response:
                status = await response.json()
            if status["serving"] >= status["issued"]:
                return
            await asyncio.sleep(_POLL_INTERVAL_S)


async def _flood(pages_url: str, sku: str) -> None:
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
