"""Common API mistakes must either raise or do what the caller intended."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Add, Client, Put, Refused, SyncTransaction, Txn
from kvstore.protocol import model


@dataclass
class User:
    name: str


async def test_empty_or_failed_results_are_falsy(kv: Client) -> None:
    assert [bool(await kv.txn([kvstore.absent("a")], [Put("a", "1")])) for _ in range(2)] == [True, False]
    assert await kv.range(prefix="a", count_only=True)
    assert [bool(await kv.delete("a")) for _ in range(2)] == [True, False]
    assert not await kv.range(prefix="a")
    with pytest.raises(TypeError, match="only be evaluated by the store"):
        bool(kvstore.absent("a"))


async def test_unbounded_range_can_be_read_but_not_deleted(kv: Client) -> None:
    async with kv.watch() as watch:
        await kv.put("a", "1")
        assert (await anext(watch)).key == b"a"
    assert [record.key async for record in kv.scan()] == [b"a"]
    with pytest.raises(ValueError, match="prefix="):
        await anext(kv.scan("a"))
    with pytest.raises(Refused, match="key_empty"):
        await kv.range("")
    async with kv.transaction() as txn:
        for delete in (kv.delete_prefix(""), kv.delete_prefix(()), txn.delete_range(), txn.delete_range(prefix="")):
            with pytest.raises(ValueError, match="every key"):
                await delete
    assert (await kv.range()).count == 1


async def test_range_without_limit_is_never_truncated(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in "abc":
        await kv.put(key, b"x" * 600_000)
    for reverse, keys in ((False, b"abc"), (True, b"cba")):
        result = await kv.range(reverse=reverse)
        assert (b"".join(record.key for record in result.records), result.count, result.more) == (keys, 3, False)
    assert (await kv.range(limit=3)).more
    with pytest.raises(Refused, match="result_too_large"):
        await kv.range(sort=kvstore.SortBy.VERSION)
    monkeypatch.setattr("kvstore.client.pages.model", type("Limits", (), {**vars(model), "SCANNED_MAX": 2}))
    with pytest.raises(Refused, match="range_too_large"):
        await kv.range()


async def test_errors_have_specific_class_and_name_their_key(kv: Client) -> None:
    with pytest.raises(kvstore.OutOfRange, match=r'\(key: \("stock", 7\)\) \[out_of_range\]') as caught:
        await kv.txn(success=[Put("a", "x"), Txn((), (Add(("stock", 7), -1, min=0),))], failure=[Put("b", "")])
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), str(copy)) == (kvstore.OutOfRange, str(caught.value))
    with pytest.raises(kvstore.LeaseNotFound, match="key: a"):
        await kv.put("a", "x", lease=77)

    async def cause_conflict() -> None:
        async with kv.transaction() as txn:
            await txn.get("a")
            await txn.get("b")
            txn.put("c", "")
            with kv.outside():
                await kv.put("b", "x")

    with pytest.raises(kvstore.Conflict, match="key: b"):
        await cause_conflict()
    with pytest.raises(kvstore.NotANumber, match="key: b"):
        await kv.add("b", 1)


async def test_closing_watch_stops_iteration(kv: Client) -> None:
    async def read(events: AsyncIterator[object]) -> list[object]:
        return [event async for event in events]

    async with kv.watch("a") as first, kv.watch("a") as second:
        readers = asyncio.gather(read(first), read(second.revisions()))
        await kv.put("b", "")
    assert list(await readers) == [[], []]


async def test_unentered_lease_and_async_callback_are_rejected(kv: Client) -> None:
    async def never_awaited() -> None: ...

    with pytest.raises(RuntimeError, match="async with"):
        await kv.put("a", "", lease=kv.lease(10).id)
    with pytest.raises(TypeError, match="async def"):
        kv.lock("a", on_lost=never_awaited)


def test_200_threads_transfer_atomically_and_closed_watch_stops(tmp_path: Path) -> None:
    def transfer(txn: SyncTransaction) -> None:
        for key, amount in (("a", -1), ("b", 1)):
            record = txn.get(key)
            txn.put(key, str(amount + (int(record.value) if record else 0)))

    with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as kv, ThreadPoolExecutor(200) as pool:
        with kv.watch("c") as watch:
            reader = pool.submit(list, watch)
            list(pool.map(lambda _: kv.run_transaction(transfer), range(200)))
        assert reader.result(PATIENCE_S) == []
        assert [record.value for record in kv.scan()] == [b"-200", b"200"]


async def test_write_that_bypasses_transaction_raises(kv: Client) -> None:
    committed = asyncio.Event()

    async def write_after_commit() -> None:
        await committed.wait()
        await kv.put("later", "")

    async def body(txn: kvstore.Transaction) -> asyncio.Task[None]:
        for direct_write in (
            kv.collection("orders", int).put(1, 1),
            kv.queue("jobs", int).put(1),
            kv.add("a", 1),
            kv.append("a", ""),
            kv.delete("a"),
            kv.delete_prefix("a"),
            kv.run_transaction(body),
        ):
            with pytest.raises(RuntimeError, match="bypass the enclosing transaction"):
                await asyncio.ensure_future(direct_write)
        async with kv.lock("lock"):
            with kv.outside():
                await kv.put("meant", "")
        return asyncio.create_task(write_after_commit())

    task = await kv.run_transaction(body)
    committed.set()
    await task
    assert [record.key async for record in kv.scan()] == [b"later", b"meant"]


def test_other_threads_may_write_during_transaction(tmp_path: Path) -> None:
    def body(txn: SyncTransaction) -> None:
        pool.submit(kv.put, "other", "").result()
        with pytest.raises(RuntimeError, match="bypass the enclosing transaction"):
            kv.put("a", "")
        with pytest.raises(RuntimeError, match="bypass the enclosing transaction"):
            kv.run_transaction(body)

    with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as kv, ThreadPoolExecutor(1) as pool:
        kv.run_transaction(body)
        assert [record.key for record in kv.scan()] == [b"other"]


@pytest.mark.parametrize("reverse", [False, True])
async def test_count_spans_several_requests(kv: kvstore.Client, monkeypatch: pytest.MonkeyPatch, reverse: bool) -> None:
    await kv.txn(success=[kvstore.Put(f"counted/{number}", "") for number in range(6)])
    monkeypatch.setattr(model, "SCANNED_MAX", 4)
    assert (await kv.range(prefix="counted/", count_only=True, reverse=reverse)).count == 6


async def test_deleting_a_range_needs_a_named_end(kv: Client) -> None:
    await kv.txn(success=[Put(key, "") for key in ("cart/7", "order/1", "session/7")])
    with pytest.raises(TypeError, match=r"delete\(a, end=b\)"):
        await kv.delete("cart/7", "session/7")
    with pytest.raises(TypeError, match=r"Delete\(a, end=b\)"):
        kvstore.Delete("cart/7", "session/7")
    async with kv.transaction() as txn:
        with pytest.raises(TypeError, match=r"delete_range\(a, end=b\)"):
            await txn.delete_range("cart/7", "session/7")
    assert (await kv.range()).count == 3
    operation = pickle.loads(pickle.dumps(kvstore.Delete("cart/7", end="session/7")))
    assert (await kv.txn(success=[operation])).results[0].deleted == 2


@pytest.mark.parametrize("indexes", [{}, {"name": kvstore.Unique("name")}], ids=["plain", "unique"])
async def test_result_in_place_of_an_operation_raises_type_error(kv: Client, indexes: dict[str, kvstore.Index]) -> None:
    kv.collection("users", User, indexes=indexes)
    result: Any = await kv.put("greeting", "hello")
    with pytest.raises(TypeError, match=r"an operation must be a Put, .* not PutResult \(operation 0\)"):
        await kv.txn(success=[result])
    call: Any = kv.put("greeting", "hello")
    with closing(call), pytest.raises(TypeError, match=r"an operation must be a Put, .* not coroutine \(operation 0\)"):
        await kv.txn(success=[call])


@pytest.mark.parametrize("item", ["de", b"de", {"id": "1", "name": "Ada"}, {"a", "b"}])
async def test_put_many_does_not_unpack_other_items_of_length_two(kv: Client, item: Any) -> None:
    for target in (kv, kv.collection("rows")):
        with pytest.raises(TypeError, match=r"\(key, value\) pair"):
            await target.put_many([item])
    assert (await kv.range()).count == 0
    row: Any = ["1", "Ada"]  # as from `csv.reader`
    assert await kv.put_many([row]) == 1
