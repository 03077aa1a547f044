from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from tests.support.fakes.server import FakeCluster


@pytest.fixture
async def kv(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as client:
        yield client


@pytest.fixture
def blocking_kv(tmp_path: Path) -> Iterator[kvstore.SyncClient]:
    with kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S) as client:
        yield client


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    """Run a fake cluster in a separate thread, so that it outlives the test's event loops."""
    loop = asyncio.new_event_loop()
    cluster = FakeCluster(1)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(cluster.__aenter__(), loop).result(PATIENCE_S)
    yield cluster
    asyncio.run_coroutine_threadsafe(cluster.__aexit__(), loop).result(PATIENCE_S)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
