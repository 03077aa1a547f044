"""Concurrent, nested and conditional transactions give a right result or a clear error."""

from __future__ import annotations

import asyncio
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Client, Put, Range, RangeResult, SyncClient, SyncTransaction, Transaction
from tests.kvstore.client.slips import elsewhere
from tests.kvstore.suites.client_suite import assert_rejected


async def contents(kv: Client) -> dict[bytes, bytes]:
    return {record.key: record.value async for record in kv.scan()}


async def test_gathered_first_reads_are_concurrent_and_share_a_snapshot(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await kv.put("account/1", "100")
    read = kv._submitter.read_for_transaction
    has_deposited = asyncio.Event()
    has_read_key = asyncio.Event()

    async def read_around_a_deposit(request: Range, timeout: float | None) -> RangeResult:
        """Serve the range before a deposit and the key after it, but deliver the key first."""
        if request.end is None:
            await has_deposited.wait()
        result = await read(request, timeout)
        if not has_deposited.is_set():
            await elsewhere(kv.add("account/1", 10))
            has_deposited.set()
            await has_read_key.wait()
        has_read_key.set()
        return result

    monkeypatch.setattr(kv._submitter, "read_for_transaction", read_around_a_deposit)
    async with asyncio.timeout(PATIENCE_S), kv.transaction() as txn:
        accounts, _ = await asyncio.gather(txn.range(prefix="account/"), txn.get("rate"))
        txn.put("account/1", str(int(accounts.records[0].value) + 1))
    assert await contents(kv) == {b"account/1": b"111"}


@pytest.mark.parametrize("ignores_errors", [False, True])
async def test_gathered_helpers_cannot_spend_one_balance_repeatedly(kv: Client, ignores_errors: bool) -> None:
    balances = kv.collection("balances", int)
    await balances.put("ada", 100)

    async def pay(txn: Transaction) -> None:
        if (balance := await balances.within(txn).get("ada", 0)) >= 60:
            balances.within(txn).put("ada", balance - 60)

    with pytest.raises(RuntimeError, match="only a transaction's body"):
        await kv.run_transaction(lambda txn: asyncio.gather(*map(pay, [txn] * 3), return_exceptions=ignores_errors))
    assert await balances.get("ada") == 100


async def test_helper_that_a_task_group_cancels_midway_writes_nothing(kv: Client) -> None:
    async def transfer(txn: Transaction) -> None:
        txn.add("source", -10)
        await txn.get("target")
        txn.add("target", 10)

    async def fail() -> None:
        raise LookupError

    async def body(txn: Transaction) -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(transfer(txn))
                group.create_task(fail())

    with pytest.raises(RuntimeError, match="only a transaction's body"):
        await kv.run_transaction(body)
    assert await contents(kv) == {}


async def test_deleting_a_key_keeps_the_bounds_of_an_earlier_add(kv: Client) -> None:
    async def redeem(txn: Transaction) -> None:
        txn.add("voucher", -500, min=0)
        txn.add("wallet", 500)
        txn.delete("voucher")

    await kv.put("voucher", "10")
    with pytest.raises(kvstore.OutOfRange, match="key: voucher"):
        await kv.run_transaction(redeem)
    await kv.put("voucher", "500")
    await asyncio.gather(kv.run_transaction(redeem), kv.run_transaction(redeem), return_exceptions=True)
    assert await contents(kv) == {b"wallet": b"500"}


async def test_nested_block_can_only_read(kv: Client) -> None:
    async def body(txn: Transaction) -> None:
        txn.put("b", "1")
        async with kv.transaction() as nested:
            assert await nested.get("a") is None
            with pytest.raises(RuntimeError, match="own write of b"):
                await nested.get("b")
        with pytest.raises(RuntimeError, match="enclosing transaction"):
            async with kv.transaction() as nested:
                nested.put("a", "1")
        with pytest.raises(RuntimeError, match="enclosing transaction"):
            async with kv.transaction(compare=[kvstore.absent("a")]):
                pass

    await kv.run_transaction(body)
    assert await contents(kv) == {b"b": b"1"}


@pytest.mark.parametrize(("writes", "detail"), [(True, "enclosing transaction"), (False, "ConditionFailed")])
def test_error_of_a_nested_block_fails_the_job(blocking_kv: SyncClient, writes: bool, detail: str) -> None:
    def handle(txn: SyncTransaction, job: object) -> None:
        if writes:
            with blocking_kv.transaction() as nested:
                nested.add("a", 1)
        with blocking_kv.outside(), blocking_kv.transaction(compare=[kvstore.present("a")]):
            pass
        raise OSError("the job fails")

    jobs = blocking_kv.queue("jobs", int, attempts_max=1)
    jobs.put(1)
    with ThreadPoolExecutor() as threads, blocking_kv:
        threads.submit(jobs.work, handle)
        block_until(lambda: jobs.counts().dead)
        assert blocking_kv.get("a") is None
        assert detail in next(jobs.dead_letters()).detail


@pytest.mark.parametrize("wrap", [lambda coroutine: coroutine, asyncio.gather], ids=["coroutine", "future"])
async def test_returning_unfinished_work_writes_nothing(kv: Client, wrap: Any) -> None:
    async def body(txn: Transaction) -> object:
        txn.add("source", -10)
        return wrap(asyncio.sleep(0))

    with pytest.raises(TypeError, match="body returned a"):
        await kv.run_transaction(body)
    assert await contents(kv) == {}


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_lost_lock_ends_the_transaction_without_a_retry(blocking_kv: SyncClient, reads: bool, writes: bool) -> None:
    attempts = []

    def body(txn: SyncTransaction) -> None:
        attempts.append(txn)
        if reads:
            txn.get("a")
        if writes:
            txn.add("a", 1)

    with blocking_kv.lock("report") as lock:
        blocking_kv.run_transaction(body, compare=[lock.held])
        blocking_kv.delete(lock.key)
        with pytest.raises(kvstore.ConditionFailed):
            blocking_kv.run_transaction(body, compare=[lock.held])
        with pytest.raises(kvstore.ConditionFailed), blocking_kv.transaction(compare=[lock.held]) as txn:
            body(txn)
    assert len(attempts) == 3
    assert int(blocking_kv.get("a", "0").value) == writes


@pytest.mark.parametrize("writes", [False, True])
async def test_conflict_is_retried_while_the_conditions_hold(kv: Client, writes: bool) -> None:
    async def body(txn: Transaction) -> str:
        record = await txn.get("a", "old")
        if record.text == "old":
            await elsewhere(kv.put("a", "new"))
        if writes:
            txn.put("b", record.value)
        return record.text

    async with kv.lock("report") as lock:
        assert await kv.run_transaction(body, compare=[lock.held]) == "new"


@pytest.mark.parametrize("compare", [kvstore.absent("a"), [True], None])
async def test_conditions_must_be_a_list_of_comparisons(kv: Client, compare: Any) -> None:
    with pytest.raises(TypeError, match="list of conditions"):
        kv.transaction(compare=compare)


def test_plain_write_in_a_with_block_is_rejected(blocking_kv: SyncClient) -> None:
    jobs = blocking_kv.queue("jobs", int)
    with blocking_kv.transaction():
        for write in (
            lambda: blocking_kv.put("a", "1"),
            lambda: blocking_kv.collection("numbers", int).add("a", 1),
            lambda: jobs.put(1),
            lambda: jobs.retry("a"),
        ):
            with pytest.raises(RuntimeError, match="enclosing transaction"):
                write()
    assert blocking_kv.range().count == 0
    blocking_kv.put("a", "1")


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize(
    ("adds", "message"),
    [
        ([(-150, 0, None), (70, None, None)], "the sum -50 is below the minimum of 0"),
        ([(70, None, None), (-200, 0, None), (5, None, None)], "the sum -30 is below the minimum of 0"),
        ([(30, None, 120), (-50, 0, None)], "the sum 130 is above the maximum of 120"),
    ],
)
async def test_rejected_addition_reports_the_callers_figures(
    kv: Client, adds: Any, message: str, is_read: bool
) -> None:
    async def body(txn: Transaction) -> None:
        if is_read:
            await txn.get("balance")
        for delta, low, high in adds:
            txn.add("balance", delta, min=low, max=high)

    await kv.put("balance", "100")
    with pytest.raises(kvstore.OutOfRange, match=f"^{message} .key: balance"):
        await kv.run_transaction(body)


async def test_oversized_request_is_rejected_before_it_is_copied(kv: Client) -> None:
    text = "x" * 2**20
    puts = [Put(str(number), value) for value in [text.encode()] for number in range(600)]

    async def body(txn: Transaction) -> None:
        for number in range(600):
            txn.put(str(number), text)

    tracemalloc.start()
    try:
        for call in (kv.txn(success=puts), kv.txn(failure=[kvstore.Txn((), tuple(puts))]), kv.run_transaction(body)):
            async with assert_rejected("request_too_large"):
                await call
        assert tracemalloc.get_traced_memory()[1] < 10 * 2**20
    finally:
        tracemalloc.stop()


async def test_slow_transaction_on_a_busy_key_is_told_the_real_limit(kv: Client) -> None:
    async def body(txn: Transaction) -> None:
        await txn.get("busy")
        txn._snapshot.first_read_at -= 2.5
        await elsewhere(kv.add("busy", 1))
        txn.put("busy", "0")

    with pytest.raises(kvstore.Conflict, match="at most 2 seconds") as caught:
        await kv.run_transaction(body, attempts=2)
    assert "more time" not in str(caught.value)
