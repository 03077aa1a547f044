"""Rate limiting of calls to a payment provider."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from demo.sandbox.adapter import CARD
from services.orders.providers.rate_limit import RateLimiter
from tests.support.shop.paid_shop import PaidShop


@pytest.mark.idle_clock
async def test_workers_together_keep_the_rate() -> None:
    loop, times = asyncio.get_running_loop(), []

    async def call(pace: RateLimiter) -> None:
        await pace.acquire()
        times.append(loop.time())

    small, large = RateLimiter(400, lambda: 0.25), RateLimiter(400, lambda: 0.75)
    await asyncio.gather(*(call(pace) for pace in [small] * 50 + [large] * 150))
    assert times[-1] - times[0] >= 200 / 400 - 0.2 - 0.02  # the initial burst covers 0.2 s
    assert not large.is_congested


async def test_calls_wait_in_line_and_a_long_line_is_crowded() -> None:
    pace = RateLimiter(0.001, lambda: 1.0)
    await pace.acquire()
    assert not pace.is_congested
    waiting = asyncio.create_task(pace.acquire())
    await asyncio.sleep(0)
    assert (pace.is_congested, waiting.done()) == (True, False)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert not pace.is_congested


async def test_a_worker_keeps_the_rate_that_the_adapter_declares(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 100)
        orders = [await paid.placed() for _ in range(3)]
        for order in orders:
            await paid.paid(order)
        paid.books.method = replace(CARD, calls_per_s=4)
        began_s = asyncio.get_running_loop().time()
        paid.start_patient_worker()
        for order in orders:
            await paid.becomes(order, payment_status="paid")
        assert asyncio.get_running_loop().time() - began_s >= 0.29  # two intervals of 0.25 s, minus the burst
        assert 0 < paid.worker.share <= 1
