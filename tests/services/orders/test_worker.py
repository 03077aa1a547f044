"""The worker process, which belongs to the order service and shares its master key."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from structlog.testing import capture_logs

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders import worker
from services.orders.staff import index
from services.shared.store.master_keys import MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, shop_keys_key
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.support.shop.paid_shop import PaidShop


def start_worker(store: kvstore.Client) -> asyncio.Task[None]:
    return asyncio.create_task(worker._run(store, Worker(store, queue_of(Service.ORDERS), {}), asyncio.Event()))


async def test_worker_never_creates_master_key_and_exits_if_missing_or_wrong(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_waiting() -> bool:
        return any("order service to create the master key" in line["event"] for line in logs)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(worker, "RESTART_DELAY_S", 0.01)
    monkeypatch.delenv(MASTER_KEY[Service.ORDERS])
    with capture_logs() as logs:
        task = start_worker(store)
        await until(is_waiting, PATIENCE_S, "a waiting worker", poll_s=0.01)
    assert await store.get(shop_keys_key(Service.ORDERS)) is None
    task.cancel()

    monkeypatch.setenv(MASTER_KEY[Service.ORDERS], "the-key-of-the-order-service-itself")
    await PersonalData(store, Service.ORDERS).poll()
    for key, message in (("", "ORDERS_MASTER_KEY is missing"), ("another" * 5, "encrypted with master key")):
        monkeypatch.setenv(MASTER_KEY[Service.ORDERS], key)
        with pytest.raises(kvstore.StartupError, match=message):
            await start_worker(store)


async def test_worker_updates_the_index_without_waiting_for_a_search(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def has_index_block() -> bool:
        return bool((await paid_shop.shop.store.range(prefix=index.BLOCKS)).records)

    monkeypatch.setattr(index, "_INDEXING_INTERVAL_S", 0.01)
    task = start_worker(paid_shop.shop.store)
    await paid_shop.place_order()
    await until(has_index_block, PATIENCE_S, "an index block", poll_s=0.01)
    task.cancel()
    await asyncio.wait((task,))
