"""Reads that a transaction's body makes through the client instead of `txn`."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import pytest

import kvstore
from kvstore import Add, Append, Client, Conflict, Delete, Put, Range, SyncClient, SyncTransaction, Transaction, Txn
from kvstore.client.transactions.intents import RetryState
from kvstore.protocol import model
from tests.kvstore.client.slips import contents, elsewhere

pytestmark = pytest.mark.integration

KEYS = ("k/1", "k/3", "k/5")


async def scan(kv: Client, **options: Any) -> list[kvstore.Record]:
    return [record async for record in kv.scan(prefix="k/", page_records=1, **options)]


async def read_in_nested_transaction(kv: Client) -> None:
    async with kv.transaction() as nested:
        await nested.get("k/1")
        await nested.range("k/3", "k/4")


@pytest.fixture
async def store(kv: Client) -> Client:
    await kv.txn(success=[Put(key, "1") for key in KEYS])
    return kv


@pytest.mark.parametrize(
    ("read", "validated"),
    [
        pytest.param(lambda kv: kv.get("k/1"), "1", id="get"),
        pytest.param(lambda kv: kv.get_many(["k/2", "k/3"]), "23", id="get_many"),
        pytest.param(lambda kv: kv.range("k/2"), "2", id="one key"),
        pytest.param(lambda kv: kv.range(prefix="k/"), "123456", id="range"),
        pytest.param(lambda kv: kv.range(prefix="k/", count_only=True), "123456", id="count"),
        pytest.param(lambda kv: kv.range(prefix="k/", limit=1, sort=kvstore.SortBy.VALUE), "123456", id="sorted"),
        pytest.param(lambda kv: kv.page("k/", limit=2), "123", id="page"),
        pytest.param(lambda kv: kv.page("k/", limit=2, reverse=True), "3456", id="reverse page"),
        pytest.param(scan, "123456", id="scan"),
        pytest.param(lambda kv: scan(kv, reverse=True), "123456", id="reverse scan"),
        pytest.param(read_in_nested_transaction, "13", id="nested"),
        pytest.param(lambda kv: scan(kv, level="local"), "", id="local"),
        pytest.param(lambda kv: kv.get_many(list(KEYS), revision=kv.revision), "", id="revision"),
        pytest.param(lambda kv: kv.txn(success=[Range("k/", "k0")]), "", id="txn"),
    ],
)
async def test_commit_validates_exactly_what_was_read(store: Client, read: Any, validated: str) -> None:
    for digit in "123456":
        key = f"k/{digit}"
        for change in (Put(key, "2"), Delete(key)) if key in KEYS else (Put(key, "2"),):
            conflict = pytest.raises(Conflict, match=r'not read through `txn`.*level="local"')
            with conflict if digit in validated else nullcontext():
                async with store.transaction() as txn:
                    await read(store)
                    await elsewhere(store.txn(success=[change]))
                    txn.put("result", "")
            await store.txn(success=[Put(key, "1") if key in KEYS else Delete(key)])


def test_forgotten_within_does_not_oversell(blocking_kv: SyncClient) -> None:
    stock = blocking_kv.collection("stock", int)
    stock.put("ticket", 20)

    def buy(txn: SyncTransaction) -> bool:
        if left := stock.get("ticket"):
            stock.within(txn).put("ticket", left - 1)
        return bool(left)

    with ThreadPoolExecutor(16) as threads:
        assert sum(threads.map(lambda _: blocking_kv.run_transaction(buy), range(40))) == 20


async def test_read_only_transaction_sees_one_state(store: Client) -> None:
    async def total(txn: Transaction) -> int:
        first = await txn.get("k/1", "0")
        if first.text == "1":
            await elsewhere(store.txn(success=[Add("k/1", -1), Add("k/3", 1)]))
        return int(first.value) + int((await store.get("k/3", "0")).value)

    assert await store.run_transaction(total) == 2


async def test_read_only_transaction_needs_no_validation_if_its_reads_agree(store: Client) -> None:
    async with store.transaction() as txn:
        await txn.get("k/1")
        await elsewhere(store.put("k/1", "2"))
        await store.get_many(["k/3", "absent"])
        await store.range("k/2", "k0")
    assert not txn.conflicted


@pytest.mark.parametrize("read", [lambda kv: kv.get_many(["k/1", "k/2"]), scan], ids=["keys", "range"])
@pytest.mark.parametrize(
    "operations",
    [
        [Put("k/1", "2")],
        [Add("k/2", 1)],
        [Delete("k/1")],
        [Delete("k/", end="k/4"), Delete("k/1", end="")],
        [Txn((kvstore.absent("k/1"),), (), (Put("k/2", "2"), Append("k/", "2")))],
    ],
)
@pytest.mark.parametrize("rival", ["none", "put before", "delete before", "put after"])
async def test_own_txn_is_no_conflict_but_hides_none(store: Client, read: Any, operations: Any, rival: str) -> None:
    with nullcontext() if rival == "none" else pytest.raises(Conflict):
        async with store.transaction() as txn:
            await read(store)
            if rival.endswith("before"):
                await elsewhere(store.put("k/1", "9") if rival == "put before" else store.delete("k/1"))
            await asyncio.gather(store.txn(success=operations), store.txn(success=operations))
            if rival == "put after":
                await elsewhere(store.put("k/1", "9"))
            txn.put("result", "")
    assert ("result" in await contents(store)) == (rival == "none")


@pytest.mark.parametrize("protection", ["lock", "condition"])
async def test_update_that_protects_itself_is_not_repeated(kv: Client, protection: str) -> None:
    async def increment(*, is_checked: bool) -> bool:
        record = await kv.get("n", "0")
        compare = [kvstore.unchanged("n", record.mod_revision)] if is_checked else []
        return bool(await kv.txn(compare, [Put("n", str(int(record.value) + 1))]))

    async def body(txn: Transaction) -> None:
        if protection == "lock":
            async with kv.lock("n"):
                await increment(is_checked=False)
        else:
            while not await increment(is_checked=True):
                pass
        await everyone_has_written.wait()
        txn.add("commits", 1)

    everyone_has_written = asyncio.Barrier(4)
    await asyncio.gather(*(kv.run_transaction(body, attempts=1) for _ in range(4)))
    assert await contents(kv) == {"commits": "4", "n": "4"}


async def test_compaction_of_the_history_that_validation_needs_causes_a_retry(store: Client) -> None:
    attempts = []

    async def body(txn: Transaction) -> None:
        attempts.append(txn)
        await scan(store)
        written = await store.txn(success=[Put("k/2", "")])
        if len(attempts) == 1:
            await store.compact(written.revision)
        txn.put("result", str(len(attempts)))

    await store.run_transaction(body)
    assert (await contents(store))["result"] == "2"


async def test_retry_takes_no_intent_on_what_the_body_writes_outside(kv: Client, monkeypatch: Any) -> None:
    intents = []
    release_intent = RetryState.release_intent

    def record_intent(retries: RetryState, commit: Any = None) -> None:
        intents.extend([retries._intent.reads] if retries._intent else [])
        release_intent(retries, commit)

    async def body(txn: Transaction) -> None:
        await kv.get_many(["attempts", "price"])
        await kv.txn(success=[Add("attempts", 1)])
        if await kv.get("price", level="local") is None:
            await elsewhere(kv.put("price", "5"))
        txn.put("result", "")

    monkeypatch.setattr(RetryState, "release_intent", record_intent)
    await kv.run_transaction(body)
    assert intents == [(b"price",)]


@pytest.mark.parametrize("by_count", [False, True])
async def test_write_after_a_read_that_missed_an_earlier_write_is_rejected(kv: Client, by_count: bool) -> None:
    async def buy_last_ticket(txn: Transaction) -> None:
        if by_count and (await kv.range(prefix="sold/")).count == 0:
            txn.append("sold/", "")
        if not by_count and await kv.get("sold") is None:
            txn.add("sold", 1)

    async def body(txn: Transaction) -> None:
        await buy_last_ticket(txn)
        await buy_last_ticket(txn)

    with pytest.raises(RuntimeError, match="could not see its earlier writes"):
        await kv.run_transaction(body)
    assert await contents(kv) == {}


async def test_body_can_update_what_it_scans_and_read_the_committed_value(store: Client) -> None:
    async with store.transaction() as txn:
        async for record in store.scan(prefix="k/", page_records=1):
            txn.put(record.key, "2")
        txn.put("before", (await store.get("k/1", "")).value)
    assert await contents(store) == {"before": "1", **dict.fromkeys(KEYS, "2")}


@pytest.mark.parametrize(
    "read", [lambda users: users.get(1), lambda users: users.get_many([1]), lambda users: anext(users.scan())]
)
async def test_put_after_a_plain_read_drops_no_unknown_field(kv: Client, read: Any) -> None:
    @dataclass
    class User:
        name: str

    users = kv.collection("users", User)
    await kv.collection("users").put(1, {"name": "Ada", "city": "London"})
    async with kv.transaction() as txn:
        await read(users)
        with pytest.raises(kvstore.RecordMismatch, match="city"):
            users.within(txn).put(1, User("Ada L."))


async def test_limits_name_plain_reads(store: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_after(read: Any) -> None:
        async with store.transaction() as txn:
            await read
            txn.put("result", "")

    with pytest.raises(kvstore.Refused, match=r'plain reads.*level="local".*too_many_operations'):
        await write_after(store.get_many([str(number) for number in range(model.TXN_OPERATIONS_MAX)]))
    monkeypatch.setattr(model, "SCANNED_MAX", 4)
    with pytest.raises(kvstore.Refused, match=r'plain reads.*level="local".*range_too_large'):
        await write_after(scan(store))


async def test_handler_is_retried_when_its_plain_read_has_changed(store: Client) -> None:
    jobs = store.queue("jobs", int)

    async def copy(txn: Transaction, job: object) -> None:
        txn.put("copy", (await store.get("k/1", "")).value)
        if (await store.get("k/1", "", level="local")).text == "1":
            await elsewhere(store.put("k/1", "2"))

    await jobs.put(1)
    async with store.watch("copy") as changes:
        worker = asyncio.create_task(jobs.work(copy))
        assert (await anext(changes)).record.text == "2"
    worker.cancel()
    await asyncio.wait([worker])
