"""Tasks and threads that share one transaction."""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Client, Put, SyncClient, SyncTransaction, Transaction
from tests.kvstore.client.slips import contents

pytestmark = pytest.mark.integration

START = {"ada": "100", "bob": "100"}


async def read_directly(kv: Client, txn: Transaction) -> Any:
    return [await txn.get("ada"), await txn.get("bob")]


async def read_range(kv: Client, txn: Transaction) -> Any:
    return (await txn.range("ada", "c")).records


READS = {
    "get": read_directly,
    "get_many": lambda kv, txn: txn.get_many(list(START)),
    "range": read_range,
    "plain": lambda kv, txn: kv.get_many(list(START)),
    "gather": lambda kv, txn: asyncio.gather(txn.get("ada"), txn.get("bob")),
    "task": lambda kv, txn: asyncio.create_task(read_directly(kv, txn)),
}


@pytest.fixture
async def store(kv: Client) -> Client:
    await kv.txn(success=[Put(*item) for item in START.items()])
    return kv


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("write", ["put", "add", "another key"])
async def test_tasks_that_read_await_and_write_are_rejected(store: Client, read: str, write: str) -> None:
    barrier = asyncio.Barrier(2)

    async def pay(txn: Transaction, name: str) -> None:
        ada, _ = await READS[read](store, txn)
        await barrier.wait()
        if write == "add":
            txn.add("ada", -60)
        else:
            txn.put("ada" if write == "put" else name, str(int(ada.value) - 60))

    with pytest.raises(RuntimeError, match="one after another"):
        await store.run_transaction(
            lambda txn: asyncio.gather(pay(txn, "ada"), pay(txn, "bob"), return_exceptions=True)
        )
    assert await contents(store) == START


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("is_body_first", [False, True])
async def test_body_that_races_its_own_task_is_rejected(store: Client, read: str, is_body_first: bool) -> None:
    barrier = asyncio.Barrier(2)

    async def pay(txn: Transaction, is_first: bool) -> None:
        ada, _ = await READS[read](store, txn)
        await barrier.wait()
        for _ in range(0 if is_first else 3):
            await asyncio.sleep(0)
        txn.put("ada", str(int(ada.value) - 60))

    async def body(txn: Transaction) -> None:
        task = asyncio.create_task(pay(txn, not is_body_first))
        await pay(txn, is_body_first)
        await task

    with pytest.raises(RuntimeError, match="one after another"):
        await store.run_transaction(body)
    assert await contents(store) == START


@pytest.mark.parametrize("read", [name for name in READS if name != "plain"])
@pytest.mark.parametrize("is_body_a_task", [False, True])
async def test_helpers_can_write_one_after_another(store: Client, read: str, is_body_a_task: bool) -> None:
    async def pay(txn: Transaction) -> None:
        ada, _ = await READS[read](store, txn)
        await asyncio.sleep(0)
        txn.put("ada", str(int(ada.value) - 10))

    async def body(txn: Transaction) -> None:
        _, bob = await read_directly(store, txn)
        await asyncio.wait_for(pay(txn), PATIENCE_S)
        await pay(txn)
        await asyncio.create_task(pay(txn))
        await asyncio.create_task(pay(txn))
        txn.put("bob", str(int(bob.value) + 40))

    await store.run_transaction((lambda txn: asyncio.create_task(body(txn))) if is_body_a_task else body)
    assert await contents(store) == {"ada": "60", "bob": "140"}


@pytest.mark.parametrize("read", READS)
async def test_put_cannot_erase_a_concurrent_addition(store: Client, read: str) -> None:
    barrier = asyncio.Barrier(2)

    async def pay(txn: Transaction) -> None:
        ada, _ = await READS[read](store, txn)
        await barrier.wait()
        await barrier.wait()
        txn.put("ada", str(int(ada.value) - 10))

    async def deposit(txn: Transaction) -> None:
        await barrier.wait()
        txn.add("ada", 50)
        await barrier.wait()

    with pytest.raises(RuntimeError, match="one after another"):
        await store.run_transaction(lambda txn: asyncio.gather(pay(txn), deposit(txn)))


def test_additions_from_threads_all_count(blocking_kv: SyncClient) -> None:
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with blocking_kv.transaction() as txn:
            in_pool(*[lambda: [txn.add("n", 1) for _ in range(500)]] * 4)
    finally:
        sys.setswitchinterval(interval_s)
    assert blocking_kv.get("n", "").text == "2000"


def pay_blocking(txn: SyncTransaction, pause: Any = lambda: None) -> None:
    balance = int(txn.get("ada", "100").value)
    pause()
    txn.put("ada", str(balance - 10))


def in_pool(*calls: Any) -> None:
    with ThreadPoolExecutor(len(calls)) as threads:
        for call in calls:
            threads.submit(call)


def in_to_thread(*calls: Any) -> None:
    async def main() -> None:
        await asyncio.gather(*map(asyncio.to_thread, calls), return_exceptions=True)

    asyncio.run(main())


@pytest.mark.parametrize("run", [in_pool, in_to_thread])
def test_threads_that_read_wait_and_write_are_rejected(blocking_kv: SyncClient, run: Any) -> None:
    barrier = threading.Barrier(2, timeout=PATIENCE_S)
    with pytest.raises(RuntimeError, match="one after another"), blocking_kv.transaction() as txn:
        run(*[lambda: pay_blocking(txn, barrier.wait)] * 2)
    assert blocking_kv.get("ada") is None


@pytest.mark.parametrize("is_handler", [False, True])
def test_threads_can_write_one_after_another(blocking_kv: SyncClient, is_handler: bool) -> None:
    def body(txn: SyncTransaction, *_: object) -> None:
        txn.get_many(["ada", "bob"])
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
            first.submit(txn.get, "bob").result()
            for threads in (first, second, first, second):
                threads.submit(pay_blocking, txn).result()
        in_to_thread(lambda: pay_blocking(txn))
        in_to_thread(lambda: pay_blocking(txn))
        txn.put("bob", "60")

    if is_handler:
        jobs = blocking_kv.queue("jobs", int, attempts_max=1)
        jobs.put(1)
        threading.Thread(target=jobs.work, args=[body], daemon=True).start()
        block_until(lambda: not jobs.counts().due)
    else:
        blocking_kv.run_transaction(body)
    assert [record and record.text for record in blocking_kv.get_many(["ada", "bob"])] == ["40", "60"]
