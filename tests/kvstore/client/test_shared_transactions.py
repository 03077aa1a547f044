"""Tasks and threads that share one transaction. They may read through it, but only its body may write."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

from bench.rig.patience import PATIENCE_S
from kvstore import Client, SyncClient, SyncTransaction, Transaction
from tests.kvstore.client.slips import contents

REJECTED = r"only a transaction's body can write.*kv\.outside"

WRITES = {
    "put": lambda txn: txn.put("a", "1"),
    "add": lambda txn: txn.add("a", 1),
    "append": lambda txn: txn.append("a", "1"),
    "delete": lambda txn: txn.delete("a"),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("where", ["task", "task without context", "thread", "callback", "outside"])
async def test_write_from_elsewhere_fails_the_transaction_even_if_it_is_caught(
    kv: Client, write: str, where: str
) -> None:
    def try_write(txn: Transaction) -> None:
        with pytest.raises(RuntimeError, match=REJECTED):
            WRITES[write](txn)

    async def try_in_task(txn: Transaction) -> None:
        try_write(txn)

    async def body(txn: Transaction) -> None:
        txn.put("b", "1")
        if where == "thread":
            await asyncio.to_thread(try_write, txn)
        elif where == "callback":
            asyncio.get_running_loop().call_soon(try_write, txn)
            await asyncio.sleep(0)
        elif where == "outside":
            with kv.outside():
                try_write(txn)
        else:
            await asyncio.create_task(try_in_task(txn), context=None if where == "task" else Context())

    with pytest.raises(RuntimeError, match=REJECTED):
        await kv.run_transaction(body)
    assert await contents(kv) == {}


async def test_gathered_helpers_cannot_book_one_place_twice(kv: Client) -> None:
    async def book(txn: Transaction, own: str, other: str) -> None:
        if await asyncio.wait_for(txn.get(other), PATIENCE_S) is None:
            txn.put(own, "booked")

    await kv.put("place", "")
    with pytest.raises(RuntimeError, match=REJECTED):
        await kv.run_transaction(lambda txn: asyncio.gather(book(txn, "ada", "bob"), book(txn, "bob", "ada")))
    assert await contents(kv) == {"place": ""}


async def test_body_can_write_while_its_tasks_read_or_are_cancelled(kv: Client) -> None:
    await kv.put("a", "1")
    async with kv.transaction() as txn:
        txn.put("b", "2")
        reads = [asyncio.create_task(txn.get(key)) for key in "abcd"]
        await asyncio.sleep(0)
        txn.put("e", "3")
        reads[2].cancel()
        assert [record.text for record in await asyncio.gather(*reads[:2])] == ["1", "2"]
    await asyncio.wait(reads)
    assert await contents(kv) == {"a": "1", "b": "2", "e": "3"}


@pytest.mark.parametrize("has_context", [False, True])
@pytest.mark.parametrize("is_handler", [False, True])
def test_threads_can_read_but_not_write(blocking_kv: SyncClient, has_context: bool, is_handler: bool) -> None:
    errors = []

    def body(txn: SyncTransaction, *_: object) -> None:
        def in_thread(*call: Any) -> Any:
            return threads.submit(*([copy_context().run] if has_context else []), *call)

        txn.put("a", "1")
        assert in_thread(txn.get, "a").result().text == "1"
        errors.append(in_thread(txn.put, "b", "1").exception())
        errors.append(in_thread(lambda: txn.delete_range(prefix="c")).exception())

    with ThreadPoolExecutor(1) as threads:
        if is_handler:
            jobs = blocking_kv.queue("jobs", int, attempts_max=1)
            jobs.put(1)
            assert jobs.work_due(body).dead == 1
        else:
            with pytest.raises(RuntimeError, match=REJECTED):
                blocking_kv.run_transaction(body)
    assert [type(error) for error in errors] == [RuntimeError] * 2
    assert blocking_kv.get("a") is None


def test_threads_can_read_ranges_while_the_body_writes(blocking_kv: SyncClient) -> None:
    has_finished = threading.Event()

    def read() -> None:
        while not has_finished.is_set():
            txn.range(prefix="k/", limit=5)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with blocking_kv.transaction() as txn, ThreadPoolExecutor(1) as threads:
            reader = threads.submit(read)
            for number in range(3000):
                txn.put(f"k/{number}", "")
            has_finished.set()
            reader.result()
    finally:
        sys.setswitchinterval(interval_s)
    assert blocking_kv.range(prefix="k/", count_only=True).count == 3000


def test_same_thread_cannot_write_from_another_context(blocking_kv: SyncClient) -> None:
    with pytest.raises(RuntimeError, match=REJECTED), blocking_kv.transaction() as txn, suppress(RuntimeError):
        Context().run(txn.put, "a", "1")


@pytest.mark.integration
def test_endpoint_cannot_write_to_the_transaction_of_a_def_dependency(blocking_kv: SyncClient) -> None:
    """The endpoint's plain read is invisible to the transaction, even if FastAPI runs both in one thread."""

    def transaction() -> Iterator[SyncTransaction]:
        with blocking_kv.transaction() as txn:
            yield txn

    def buy(txn: Any) -> None:
        if left := int(blocking_kv.get("stock", "0").value):
            txn.put("stock", str(left - 1))
            txn.append("orders/", "")

    buy.__annotations__["txn"] = Annotated[Any, Depends(transaction)]  # FastAPI cannot resolve local names
    app = FastAPI()
    app.post("/")(buy)
    blocking_kv.put("stock", "1")
    with TestClient(app) as client, pytest.raises(RuntimeError, match=REJECTED):
        client.post("/")
    assert not blocking_kv.range(prefix="orders/")
