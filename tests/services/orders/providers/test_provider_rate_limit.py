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
async def test_workers_share_one_rate_limit() -> None:
    loop = asyncio.get_running_loop()
    times = []

    async def call(limiter: RateLimiter) -> None:
        await limiter.acquire()
        times.append(loop.time())

    small = RateLimiter(400, lambda: 0.25)
    large = RateLimiter(400, lambda: 0.75)
    await asyncio.gather(*(call(limiter) for limiter in [small] * 50 + [large] * 150))
    assert times[-1] - times[0] >= 200 / 400 - 0.2 - 0.02  # the initial burst covers 0.2 s
    assert not large.is_congested


async def test_limiter_is_congested_while_calls_face_a_long_wait() -> None:
    limiter = RateLimiter(0.001, lambda: 1.0)
    await limiter.acquire()
    assert not limiter.is_congested
    waiting = asyncio.create_task(limiter.acquire())
    await asyncio.sleep(0)
    assert (limiter.is_congested, waiting.done()) == (True, False)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert not limiter.is_congested


async def test_worker_respects_the_rate_declared_by_the_adapter(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        orders = [await paid_shop.place_order() for _ in range(3)]
        for order in orders:
            await paid_shop.pay(order)
        paid_shop.books.method = replace(CARD, calls_per_s=4)
        start_s = asyncio.get_running_loop().time()
        paid_shop.start_patient_worker()
        for order in orders:
            await paid_shop.wait_for_order(order, payment_status="paid")
        assert asyncio.get_running_loop().time() - start_s >= 0.29  # two intervals of 0.25 s, minus the burst
        assert 0 < paid_shop.worker.share <= 1
