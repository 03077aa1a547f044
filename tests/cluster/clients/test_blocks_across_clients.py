"""A transaction or lock covers every client of the same cluster with the same credentials, and no other."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.patience import PATIENCE_S
from kvstore import SyncClient, Transaction
from tests.kvstore.client.slips import elsewhere


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), 1)
    asyncio.run(cluster.__aenter__())
    yield cluster.endpoints
    cluster.kill_all()


@pytest.fixture
async def kv(endpoints: str) -> object:
    async with kvstore.connect(endpoints, timeout_s=PATIENCE_S) as kv:
        await kv.delete("", end="")
        yield kv


@pytest.fixture(params=["127.0.0.1", "localhost"])
def helper(endpoints: str, request: pytest.FixtureRequest) -> Iterator[SyncClient]:
    """Return a blocking client that has not connected yet, with the same or another address of the cluster."""
    helper = kvstore.connect_sync(endpoints.replace("127.0.0.1", request.param), timeout_s=PATIENCE_S)
    yield helper
    helper.close()


@pytest.mark.parametrize("in_thread", [False, True])
async def test_blocking_helper_cannot_oversell(kv: kvstore.Client, helper: SyncClient, in_thread: bool) -> None:
    both_have_read = asyncio.Barrier(2)
    attempts = []

    async def buy(txn: Transaction) -> None:
        attempts.append(txn)
        stock = await asyncio.to_thread(helper.get, "stock") if in_thread else helper.get("stock")
        if len(attempts) <= 2:
            await both_have_read.wait()
        if stock.text == "1":
            txn.put("stock", "0")
            txn.append("orders/", "")

    await kv.put("stock", "1")
    await asyncio.gather(kv.run_transaction(buy), kv.run_transaction(buy))
    assert (await kv.range(prefix="orders/")).count == 1


def write_in_block(kv: SyncClient) -> None:
    with kv.transaction() as txn:
        txn.put("a", "")


@pytest.mark.parametrize("write", [lambda kv: kv.put("a", ""), lambda kv: kv.put_many({"a": ""}), write_in_block])
async def test_write_is_rejected_before_either_client_has_connected(endpoints: str, helper: SyncClient, write) -> None:
    kv = kvstore.connect(endpoints, timeout_s=PATIENCE_S)
    try:
        with pytest.raises(RuntimeError, match="enclosing transaction"):
            async with kv.transaction():
                write(helper)
    finally:
        await kv.close()


async def test_blocking_helper_cannot_write_under_a_lost_lock(kv: kvstore.Client, helper: SyncClient) -> None:
    async with kv.lock("report") as lock:
        helper.put("report", "held")
        with pytest.raises(RuntimeError, match="already holds"), helper.lock("report"):
            pass
        await kv.delete(lock.key)
        with pytest.raises(kvstore.ConditionFailed):
            helper.put("report", "lost")
    assert (await kv.get("report", "")).text == "held"


@pytest.mark.parametrize("is_lost", [False, True])
async def test_blocking_helpers_lock_guards_the_commit(kv: kvstore.Client, helper: SyncClient, is_lost: bool) -> None:
    attempts = []

    async def body(txn: Transaction) -> None:
        attempts.append(txn)
        with helper.lock("report") as lock:
            txn.put("report", "")
            if is_lost and len(attempts) == 1:
                await elsewhere(kv.delete(lock.key))
        assert not await kv.range(prefix="_lock/", level="local", revision=helper.revision)  # the helper may close now

    await kv.run_transaction(body)
    assert len(attempts) == 1 + is_lost
    assert [record.key for record in (await kv.range()).records] == [b"report"]


async def test_other_clusters_and_other_credentials_are_not_covered(kv: kvstore.Client, tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster, cluster.client() as first:
        async with kv.transaction():
            await first.put("a", "")
        secret = await first.access_add("ops", admin=True)
        async with kvstore.connect(f"kvstore://ops:{secret}@{cluster.endpoints}", timeout_s=PATIENCE_S) as ops:
            secret = await ops.access_add("shop", read=["shop/"], write=["shop/"])
            shop = kvstore.connect(f"kvstore://shop:{secret}@{cluster.endpoints}", timeout_s=PATIENCE_S)
            async with shop, ops.lock("a"), ops.transaction():
                await shop.put("shop/a", "")
                assert await shop.get("shop/a")
