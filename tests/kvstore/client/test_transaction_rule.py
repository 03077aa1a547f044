"""Slips that a transaction's body must not commit, and correct programs that work outside it."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Client, Index, SyncClient, SyncTransaction, Transaction, Unique
from tests.kvstore.client.slips import contents, elsewhere

WAY_OUT = r'`with kv\.outside\(\): kv\.add\("attempts", 1\)`'


@dataclass
class Transfer:
    account: str
    reference: str = ""


def test_helper_cannot_overdraw_two_accounts(blocking_kv: SyncClient) -> None:
    balances = blocking_kv.collection("balances", int)
    balances.put_many({"a": 50, "b": 50})

    def withdraw(txn: SyncTransaction, own: str, other: str) -> None:
        balance = balances.within(txn).get(own)
        if balance + balances.get(other) >= 100:
            balances.within(txn).put(own, balance - 100)

    with pytest.raises(RuntimeError, match=WAY_OUT):
        blocking_kv.run_transaction(lambda txn: (withdraw(txn, "a", "b"), withdraw(txn, "b", "a")))
    assert balances.get_many(["a", "b"]) == [50, 50]


async def test_helper_cannot_pay_into_an_account_that_the_body_has_closed(kv: Client) -> None:
    async def body(txn: Transaction) -> None:
        txn.delete("account")
        if await kv.get("account"):
            txn.put("payment", "")

    await kv.put("account", "")
    with pytest.raises(RuntimeError, match=WAY_OUT):
        await kv.run_transaction(body)
    assert await contents(kv) == {"account": ""}


async def test_body_never_sees_a_total_that_did_not_exist(kv: Client) -> None:
    async def audit(txn: Transaction) -> None:
        first = await txn.get("a", "0")
        await elsewhere(kv.txn(success=[kvstore.Add("a", -10), kvstore.Add("b", 10)]))
        assert int(first.value) + int((await kv.get("b", "0")).value) == 100

    await kv.put_many({"a": "50", "b": "50"})
    await kv.run_transaction(audit)


@pytest.mark.parametrize("is_plain", [False, True])
def test_appends_cannot_pass_a_limit_that_is_counted_through_an_index(blocking_kv: SyncClient, is_plain: bool) -> None:
    transfers = blocking_kv.collection("transfers", Transfer, indexes={"statement": Index("account")})
    transfers.build_indexes()

    def pay(txn: SyncTransaction, account: str) -> None:
        lookup = transfers.by("statement").scan if is_plain else transfers.within(txn).by("statement").range
        if len(list(lookup(prefix=account))) < 2:
            transfers.within(txn).append(Transfer(account))

    with pytest.raises(RuntimeError, match=f"own append.*{WAY_OUT}"):
        blocking_kv.run_transaction(lambda txn: [pay(txn, "ada") for _ in range(5)])
    blocking_kv.run_transaction(lambda txn: [pay(txn, account) for account in ("ada", "bob")])
    assert [item.value.account for item in transfers.scan()] == ["ada", "bob"]


async def test_plain_lookup_raises_only_if_it_would_miss_a_write(kv: Client) -> None:
    transfers = kv.collection("transfers", Transfer, indexes={"ref": Unique("reference")})
    await transfers.put_many({number: Transfer("ada", f"r{number}") for number in range(4)})
    by_reference = transfers.by("ref")
    async with kv.transaction() as txn:
        transfers.within(txn).put(2, Transfer("ada", "new"))
        transfers.within(txn).delete(3)
        assert await by_reference.get("r1") == Transfer("ada", "r1")
        assert len((await by_reference.page(start="r", limit=2)).records) == 2
        for reference in ("new", "r2", "r3"):
            with pytest.raises(RuntimeError, match="own write"):
                await by_reference.get(reference)


async def test_loop_can_move_records_out_of_its_lookup(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.collections.lookups.SCAN_PAGE_RECORDS", 1)
    transfers = kv.collection("transfers", Transfer, indexes={"statement": Index("account")})
    await transfers.build_indexes()
    await transfers.put_many({number: Transfer("ada") for number in range(5)})
    async with kv.transaction() as txn:
        async for item in transfers.by("statement").scan(prefix="ada"):
            transfers.within(txn).put(item.key, replace(item.value, account="bob"))
    assert [item.value.account async for item in transfers.scan()] == ["bob"] * 5


async def test_lookup_that_ends_before_an_append_works(kv: Client) -> None:
    transfers = kv.collection("transfers", Transfer, indexes={"statement": Index("account")})
    await transfers.build_indexes()
    await transfers.put(1, Transfer("bob"))
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        view.append(Transfer("eve"))
        view.put(2, Transfer("ada"))
        assert [item.key for item in await view.by("statement").range(limit=2)] == [2, 1]
        with pytest.raises(RuntimeError, match="own append"):
            await view.by("statement").range(limit=1, reverse=True)
    assert [type(result).__name__ for result in txn.result.results] == ["PutResult", "AppendResult"]


def test_helper_that_calls_txn_takes_no_stock(blocking_kv: SyncClient) -> None:
    def body(txn: SyncTransaction) -> None:
        blocking_kv.txn(success=[kvstore.Add("stock", -1, min=0)])
        raise LookupError

    blocking_kv.put("stock", "2")
    with pytest.raises(RuntimeError, match=WAY_OUT):
        blocking_kv.run_transaction(body)
    assert blocking_kv.get("stock", "").text == "2"


ONLY_OUTSIDE = {
    "put_op": lambda kv: kv.collection("n", int).put_op(1, 1),
    "append_op": lambda kv: kv.collection("n", int).append_op(1),
    "add_op": lambda kv: kv.collection("n", int).add_op(1, 1),
    "delete_op": lambda kv: kv.collection("n", int).delete_op(1),
    "job's put_op": lambda kv: kv.queue("jobs", int).put_op(1),
    "txn that reads": lambda kv: kv.txn(success=[kvstore.Range("a")]),
    "put_many": lambda kv: kv.put_many({"a": "1"}),
    "work_due": lambda kv: kv.queue("idle", int).work_due(lambda txn, job: None),
    "sizes": lambda kv: kv.sizes(),
    "watch": lambda kv: kv.watch("a").close(),
}


@pytest.mark.parametrize("call", ONLY_OUTSIDE)
async def test_call_works_only_outside(kv: Client, call: str) -> None:
    async def make_call() -> None:
        if asyncio.iscoroutine(result := ONLY_OUTSIDE[call](kv)):
            await result

    async with kv.transaction():
        with pytest.raises(RuntimeError, match=WAY_OUT):
            await make_call()
        with kv.outside():
            await make_call()


@pytest.mark.parametrize("call", ONLY_OUTSIDE)
def test_blocking_call_works_only_outside(blocking_kv: SyncClient, call: str) -> None:
    with blocking_kv.transaction():
        with pytest.raises(RuntimeError, match=WAY_OUT):
            ONLY_OUTSIDE[call](blocking_kv)
        with blocking_kv.outside():
            ONLY_OUTSIDE[call](blocking_kv)


async def test_generator_cannot_take_the_body_outside(kv: Client) -> None:
    @contextmanager
    def aside() -> Iterator[None]:
        with kv.outside():
            yield

    def numbers(outside: Any) -> Iterator[int]:
        with outside():
            yield 1

    async def records() -> AsyncIterator[kvstore.Record]:
        with kv.outside():
            async for record in kv.scan():
                yield record

    assert list(numbers(kv.outside)) == [1]
    async with kv.transaction():
        for outside in (kv.outside, aside):
            with pytest.raises(RuntimeError, match="a generator cannot"):
                next(numbers(outside))
        with pytest.raises(RuntimeError, match="a generator cannot"):
            await anext(records())
        with aside():
            await kv.put("a", "")


async def test_observing_an_election_works_only_outside(kv: Client) -> None:
    async with kv.transaction():
        assert await kv.election("a").leader() is None
        with pytest.raises(RuntimeError, match=WAY_OUT):
            await anext(kv.election("a").observe())


async def test_block_covers_its_directory_but_not_a_copy(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path / "a") as kv:
        await kv.put("n", "1")
    shutil.copytree(tmp_path / "a", tmp_path / "copy")
    (tmp_path / "link").symlink_to("a")
    same = kvstore.open_embedded(tmp_path / "link")
    async with kv, same, kvstore.open_embedded(tmp_path / "copy") as copy, kv.transaction() as txn:
        txn.put("n", "2")
        assert (await copy.add("n", 4)).value == 5
        for call in (same.get("n"), same.put("m", "")):
            with pytest.raises(RuntimeError, match=WAY_OUT):
                await call


async def test_task_that_starts_outside_stays_outside(kv: Client) -> None:
    tasks = []

    async def count() -> None:
        await kv.put("calls", str(int((await kv.get("calls", "0")).value) + 1))

    async def body(txn: Transaction) -> None:
        with kv.outside():
            tasks.append(asyncio.create_task(count()))
        await txn.get("a")
        await tasks[0]
        txn.put("a", "")

    await kv.run_transaction(body, attempts=1)
    assert await contents(kv) == {"a": "", "calls": "1"}


def test_cache_can_be_filled_on_a_miss(blocking_kv: SyncClient) -> None:
    def rate() -> str:
        with blocking_kv.outside():
            if blocking_kv.get("rate") is None:
                blocking_kv.put("rate", "7", ttl=60)
            return blocking_kv.get("rate", "").text

    blocking_kv.run_transaction(lambda txn: txn.put("prices", rate() + rate()), attempts=1)
    assert blocking_kv.get("prices", "").text == "77"


def test_logging_handler_can_append(blocking_kv: SyncClient) -> None:
    class Appender(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with blocking_kv.outside():
                blocking_kv.append("log/", record.getMessage())

    log = logging.Logger("orders")  # not shared with other tests
    log.addHandler(Appender())

    def body(txn: SyncTransaction) -> None:
        txn.put("order", "")
        log.warning("declined")
        raise LookupError

    with pytest.raises(LookupError):
        blocking_kv.run_transaction(body)
    assert [record.text for record in blocking_kv.scan()] == ["declined"]


async def test_slow_job_can_read_a_busy_counter(kv: Client) -> None:
    jobs = kv.queue("jobs", int)
    seen = []

    async def handle(txn: Transaction, job: Any) -> None:
        for _ in range(2):
            await elsewhere(kv.add("busy", 1))
            with kv.outside():
                seen.append((await kv.get("busy", "")).text)
        txn.put("done", "")

    await jobs.put(1)
    assert (await jobs.work_due(handle)).finished == 1
    assert seen == ["1", "2"]
