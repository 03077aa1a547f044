"""Reads that a transaction's body makes through the client instead of `txn`."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import pytest

import kvstore
from kvstore import Add, Client, Conflict, Delete, Put, SyncClient, SyncTransaction, Transaction
from kvstore.protocol import model
from tests.kvstore.client.slips import contents, elsewhere

pytestmark = pytest.mark.integration

KEYS = ("k/1", "k/3", "k/5")


async def scan(kv: Client, **options: Any) -> list[kvstore.Record]:
    return [record async for record in kv.scan(prefix="k/", page_records=1, **options)]


async def scan_outside(kv: Client) -> None:
    with kv.outside():
        await scan(kv)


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
        pytest.param(scan_outside, "", id="outside"),
    ],
)
async def test_commit_validates_exactly_what_was_read(store: Client, read: Any, validated: str) -> None:
    for digit in "123456":
        key = f"k/{digit}"
        for change in (Put(key, "2"), Delete(key)) if key in KEYS else (Put(key, "2"),):
            conflict = pytest.raises(Conflict, match=r"kv\.outside")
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


READS = {
    "get": lambda kv: kv.get("k/3"),
    "get_many": lambda kv: kv.get_many(["k/2", "k/3"]),
    "one key": lambda kv: kv.range("k/3"),
    "range": lambda kv: kv.range(prefix="k/"),
    "limit": lambda kv: kv.range(prefix="k/", limit=3),
    "keys": lambda kv: kv.range(prefix="k/", keys_only=True, reverse=True),
    "count": lambda kv: kv.range(prefix="k/", count_only=True),
    "sorted": lambda kv: kv.range(prefix="k/", limit=1, sort=kvstore.SortBy.VALUE, reverse=True),
    "page": lambda kv: kv.page("k/", limit=2),
    "scan": scan,
    "reverse scan": lambda kv: scan(kv, reverse=True),
}


@pytest.mark.parametrize("read", READS)
async def test_read_returns_the_snapshot(store: Client, read: str) -> None:
    expected = await READS[read](store)
    async with store.transaction() as txn:
        await txn.get("other")
        await elsewhere(store.txn(success=[Put("k/2", "9"), Delete("k/3")]))
        assert await READS[read](store) == expected
    assert not txn.conflicted


@pytest.mark.parametrize("read", READS)
async def test_first_read_fixes_the_snapshot(store: Client, read: str) -> None:
    async with store.transaction() as txn:
        await READS[read](store)
        await elsewhere(store.put("other", ""))
        assert await txn.get("other") is None


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize(
    "write", [lambda txn: txn.put("k/3", "2"), lambda txn: txn.add("k/3", 1), lambda txn: txn.delete("k/3")]
)
async def test_read_that_would_miss_a_write_raises(store: Client, read: str, write: Any) -> None:
    async with store.transaction() as txn:
        txn.put("other", "")
        await READS[read](store)
        write(txn)
        with pytest.raises(RuntimeError, match=r"own write of k/3.*kv\.outside"):
            await READS[read](store)


async def test_read_that_would_miss_an_append_raises(kv: Client) -> None:
    for _ in range(2):
        await kv.append("log/", "old")
    async with kv.transaction() as txn:
        txn.append("log/", "new")
        for reader in (kv, txn):
            assert (await reader.range(prefix="log/", limit=1)).records[0].text == "old"
            for options in ({}, {"limit": 3}, {"limit": 1, "reverse": True}):
                with pytest.raises(RuntimeError, match=r"own append to log/.*kv\.outside"):
                    await reader.range(prefix="log/", **options)


async def test_level_and_revision_are_ways_out(store: Client) -> None:
    async with store.transaction() as txn:
        txn.put("k/1", "2")
        assert (await store.get("k/1", "", level="local")).text == "1"
        assert (await store.get("k/1", "", revision=store.revision)).text == "1"


@pytest.mark.parametrize("read", READS)
async def test_compaction_of_the_snapshot_causes_a_retry(store: Client, read: str) -> None:
    attempts = []

    async def body(txn: Transaction) -> None:
        attempts.append(txn)
        await txn.get("other")
        if len(attempts) == 1:
            await store.compact((await elsewhere(store.put("other", ""))).revision)
        await READS[read](store)

    await store.run_transaction(body)
    assert len(attempts) == 2


async def test_loop_can_update_what_it_scans(store: Client) -> None:
    async with store.transaction() as txn:
        async for record in store.scan(prefix="k/", page_records=1):
            txn.put(record.key, "2")
    assert await contents(store) == dict.fromkeys(KEYS, "2")


@pytest.mark.parametrize("key", ["k/4", "k/5"])
async def test_later_page_of_a_scan_raises_if_it_would_miss_a_write(store: Client, key: str) -> None:
    async with store.transaction() as txn:
        records = store.scan(prefix="k/", page_records=2)
        await anext(records)
        txn.put(key, "2")
        with pytest.raises(RuntimeError, match=f"own write of {key}"):
            _ = [record async for record in records]


async def test_scan_of_many_pages_needs_two_conditions(kv: Client) -> None:
    await kv.put_many((f"k/{number}", "") for number in range(50))
    for reverse in (False, True):
        async with kv.transaction() as txn:
            await scan(kv, reverse=reverse)
            assert len(txn._snapshot.conditions()) == 2


@pytest.mark.parametrize("read", ["counts", "jobs"])
async def test_listing_of_a_queue_is_validated(kv: Client, read: str) -> None:
    jobs = kv.queue("jobs", int)
    await kv.put("other", "")

    async def add_if_empty() -> None:
        async with kv.transaction() as txn:
            assert not (sum(await jobs.counts()) if read == "counts" else [job async for job in jobs.jobs()])
            await elsewhere(jobs.put(1))
            jobs.within(txn).put(2)

    with pytest.raises(Conflict):
        await add_if_empty()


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
        users.within(txn).put(1, User("Ada L."))
    assert await kv.collection("users").get(1) == {"name": "Ada L.", "city": "London"}


async def test_limits_name_the_way_out(store: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_after(read: Any) -> None:
        async with store.transaction() as txn:
            await read
            txn.put("result", "")

    with pytest.raises(kvstore.Refused, match=r"kv.outside.*too_many_operations"):
        await write_after(store.get_many([str(number) for number in range(model.TXN_OPERATIONS_MAX)]))
    monkeypatch.setattr(model, "SCANNED_MAX", 4)
    with pytest.raises(kvstore.Refused, match=r"kv.outside.*range_too_large"):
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
