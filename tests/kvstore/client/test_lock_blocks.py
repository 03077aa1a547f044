"""Calls in the block of a lock or an election."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from contextvars import copy_context
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Add, Client, ConditionFailed, Put, SyncClient, Transaction
from kvstore.protocol.model import TXN_OPERATIONS_MAX
from tests.kvstore.client.slips import contents, elsewhere


async def lose(kv: Client, lock: Any) -> None:
    """Revoke the lock's lease, which has the same effect as letting it expire."""
    await kv.revoke_lease(lock._lease.id)


async def put_in_transaction(txn: Transaction) -> None:
    txn.put("a", "2")


WRITES = {
    "put": lambda kv: kv.put("a", "2"),
    "add": lambda kv: kv.add("a", 1),
    "append": lambda kv: kv.append("a", "2"),
    "delete": lambda kv: kv.delete("a"),
    "delete_prefix": lambda kv: kv.delete_prefix("a"),
    "success": lambda kv: kv.txn(success=[Put("a", "2")]),
    "failure": lambda kv: kv.txn(compare=[kvstore.absent("a")], failure=[Put("a", "2")]),
    "transaction": lambda kv: kv.run_transaction(put_in_transaction),
    "collection": lambda kv: kv.collection("things").put(1, 2),
    "queue": lambda kv: kv.queue("jobs", int).replace("a", 2),
    "task": lambda kv: asyncio.create_task(kv.put("a", "2")),
}


@pytest.mark.parametrize("write", WRITES)
async def test_write_takes_effect_only_while_the_lock_is_held(kv: Client, write: str) -> None:
    await kv.put("a", "1")
    async with kv.lock("outer") as lock, kv.election("inner").campaign("me"):
        revision = kv.revision
        await WRITES[write](kv)
        assert kv.revision > revision
        await kv.put("a", "1")
        await lose(kv, lock)
        before = await kv.range()
        with pytest.raises(ConditionFailed, match="'outer' was lost"):
            await WRITES[write](kv)
        assert await kv.range() == before
    await WRITES[write](kv)


def test_blocking_holder_cannot_erase_its_successors_write(blocking_kv: SyncClient) -> None:
    def succeed() -> None:
        with blocking_kv.lock("report"):
            blocking_kv.put("report", "new")

    with blocking_kv.lock("report") as lock, ThreadPoolExecutor() as threads:
        blocking_kv.revoke_lease(lock._lease.id)
        threads.submit(succeed).result()
        with pytest.raises(ConditionFailed):
            blocking_kv.put("report", "old")
    assert blocking_kv.get("report", "").text == "new"


async def test_results_and_errors_are_those_of_the_callers_request(kv: Client) -> None:
    async with kv.lock("a"):
        first = await kv.put("n", "1")
        assert (await kv.put("n", "2", prev=True)).prev.mod_revision == first.revision
        assert not await kv.txn(compare=[kvstore.absent("n")], success=[Put("n", "3")])
        with pytest.raises(kvstore.OutOfRange) as caught:
            await kv.txn(success=[Put("m", ""), Add("n", -3, min=0)])
        assert (caught.value.operation, caught.value.key) == ((1,), b"n")
        await kv.txn(success=[Put(str(number), "") for number in range(TXN_OPERATIONS_MAX - 2)])
        with pytest.raises(kvstore.Refused, match=r"lock's block.*too_many_operations"):
            await kv.txn(success=[Put(str(number), "") for number in range(TXN_OPERATIONS_MAX - 1)])


async def test_loss_can_be_recorded(kv: Client) -> None:
    recorded: asyncio.Future[Any] = asyncio.Future()

    def on_lost() -> None:
        recorded.set_result(asyncio.create_task(kv.put("callback", "")))

    async with kv.lock("a", ttl_s=1, on_lost=on_lost) as lock:
        await lose(kv, lock)
        assert not await kv.txn(compare=[lock.held], success=[Put("a", "")], failure=[Put("branch", "")])
        await (await recorded)
        async with kv.lock("a"):
            await kv.put("acquired again", "")
    assert set(await contents(kv)) == {"acquired again", "branch", "callback"}


async def test_task_that_outlives_the_block_can_write(kv: Client) -> None:
    async with kv.lock("a"):
        released = asyncio.Event()

        async def write_later() -> None:
            await released.wait()
            await kv.put("later", "")

        task = asyncio.create_task(write_later())
    released.set()
    await task
    assert await contents(kv) == {"later": ""}


@pytest.mark.parametrize("block", ["lock", "transaction"])
async def test_siblings_of_a_rejected_write_stay_rejected_after_the_block(kv: Client, block: str) -> None:
    ended = asyncio.Event()
    tasks = []

    async def write_later() -> None:
        await ended.wait()
        await kv.put("b", "stale")

    async def write_both() -> None:
        async with kv.lock("a") if block == "lock" else kv.transaction() as owner:
            if block == "lock":
                await lose(kv, owner)
            tasks.append(asyncio.create_task(write_later()))
            await asyncio.gather(kv.put("a", "stale"), *tasks)

    error = ConditionFailed if block == "lock" else RuntimeError
    with pytest.raises(error):
        await write_both()
    await kv.put("failure", "recorded")
    await asyncio.create_task(kv.put("task", "recorded"))
    ended.set()
    with pytest.raises(error):
        await tasks[0]
    assert await contents(kv) == {"failure": "recorded", "task": "recorded"}


async def test_reusing_a_lock_does_not_revive_the_tasks_of_its_lost_block(kv: Client) -> None:
    lock = kv.lock("a")
    acquired_again = asyncio.Event()

    async def write_later() -> None:
        await acquired_again.wait()
        await kv.put("b", "stale")

    with pytest.raises(ConditionFailed):  # noqa: PT012  # the error must end the block
        async with lock:
            await lose(kv, lock)
            sibling = asyncio.create_task(write_later())
            await kv.put("a", "stale")
    async with lock:
        acquired_again.set()
        with pytest.raises(ConditionFailed):
            await sibling
    assert await contents(kv) == {}


def test_thread_that_is_given_the_context_is_inside_the_block(blocking_kv: SyncClient) -> None:
    with blocking_kv.lock("a") as lock, ThreadPoolExecutor() as threads:
        blocking_kv.revoke_lease(lock._lease.id)
        error = threads.submit(copy_context().run, blocking_kv.put, "a", "stale").exception()
    assert isinstance(error, ConditionFailed)


async def test_holder_cannot_wait_for_itself(kv: Client) -> None:
    async def acquire(**options: Any) -> None:
        async with kv.lock("a", **options):
            pass

    async with asyncio.timeout(PATIENCE_S):
        async with kv.election("a").campaign("me"):
            with pytest.raises(RuntimeError, match="already holds"):
                await acquire()
            with pytest.raises(kvstore.LockHeld, match="already holds"):
                await acquire(wait_s=3600)
            waiter = asyncio.create_task(acquire())
            while (await kv.range(prefix="_lock/")).count < 2:
                assert not waiter.done()
        await waiter


def test_blocking_holder_cannot_wait_for_itself(blocking_kv: SyncClient) -> None:
    def acquire(**options: Any) -> None:
        with blocking_kv.lock("a", **options):
            pass

    with ThreadPoolExecutor() as threads, blocking_kv.lock("a"):
        with pytest.raises(kvstore.LockHeld, match="already holds"):
            acquire(wait_s=PATIENCE_S)
        with pytest.raises(RuntimeError, match="already holds"):
            acquire()
        waiter = threads.submit(acquire)
        block_until(lambda: blocking_kv.range(prefix="_lock/").count == 2)
    assert waiter.exception() is None


@pytest.mark.parametrize("mishap", ["none", "lost", "next holder writes"])
async def test_transaction_is_retried_if_a_lock_inside_it_did_not_protect_its_write(kv: Client, mishap: str) -> None:
    attempts = []

    async def write_as_next_holder() -> None:
        async with kv.lock("report"):
            await kv.put("report", "theirs")

    async def body(txn: Transaction) -> None:
        attempts.append(txn)
        async with kv.lock("report") as lock:
            txn.put("report", str(len(attempts)))
            if mishap == "lost" and len(attempts) == 1:
                await lose(kv, lock)
        if mishap == "next holder writes" and len(attempts) == 1:
            await elsewhere(write_as_next_holder())

    await kv.run_transaction(body)
    assert await contents(kv) == {"report": "1" if mishap == "none" else "2"}


async def test_lock_inside_a_transaction_lasts_until_the_commit(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.transactions.inner_locks.HOLD_S", 10 * PATIENCE_S)
    async with asyncio.timeout(PATIENCE_S), kv.transaction() as txn:
        for name in ("a", "a", "b"):
            async with kv.lock(name):
                txn.add("n", 1)
        assert (await kv.range(prefix="_lock/b", level="local")).count == 1
    assert [record.key for record in (await kv.range()).records] == [b"n"]


async def test_next_holder_cannot_erase_what_a_transaction_wrote_under_the_lock(kv: Client) -> None:
    has_read = asyncio.Event()
    first_attempt_ended = asyncio.Event()
    rivals: list[asyncio.Task[None]] = []

    async def deposit_plainly() -> None:
        async with kv.lock("balance"):
            balance = int((await kv.get("balance", "0")).value)
            has_read.set()
            await first_attempt_ended.wait()
            await kv.put("balance", str(balance + 10))

    async def deposit() -> None:
        async with kv.transaction() as txn:
            async with kv.lock("balance"):
                txn.put("balance", str(int((await txn.get("balance", "0")).value) + 10))
            if not rivals:
                rivals.append(asyncio.create_task(elsewhere(deposit_plainly())))
                await has_read.wait()

    with pytest.raises(kvstore.Conflict, match="take the lock outside"):
        await deposit()
    first_attempt_ended.set()
    await rivals[0]
    await deposit()
    assert await contents(kv) == {"balance": "20"}


@pytest.mark.parametrize("is_busy", [False, True])
async def test_worker_of_a_deposed_leader_stops_and_leaves_the_job(kv: Client, is_busy: bool) -> None:
    jobs = kv.queue("jobs", int, attempts_max=1)
    await jobs.put(1)

    async def handle(txn: Transaction, job: object) -> None:
        txn.put("done", "")
        await lose(kv, term)

    async with asyncio.timeout(PATIENCE_S), kv.election("billing").campaign("me") as term:
        if not is_busy:
            await lose(kv, term)
        with pytest.raises(ConditionFailed, match="billing"):
            await jobs.work(handle)
    assert (await jobs.counts(), await contents(kv)) == ((1, 0, 0), {})


async def test_handler_that_loses_its_lock_is_recorded_as_failed(kv: Client) -> None:
    jobs = kv.queue("jobs", int, attempts_max=1)
    await jobs.put(1)

    async def handle(txn: Transaction, job: object) -> None:
        async with kv.lock("report") as lock:
            await lose(kv, lock)
            with kv.outside():
                await kv.put("report", "")

    async with kv.watch(prefix="_queue/jobs/parked/") as dead_letters, asyncio.timeout(PATIENCE_S):
        worker = asyncio.create_task(jobs.work(handle))
        assert "was lost" in (await anext(dead_letters)).record.text
    worker.cancel()
    await asyncio.wait([worker])
    assert await contents(kv) == {}


async def test_outside_does_not_leave_a_lock(kv: Client) -> None:
    async with kv.lock("a") as lock, kv.transaction():
        await lose(kv, lock)
        with kv.outside(), pytest.raises(ConditionFailed):
            await kv.put("stale", "")


async def test_lock_that_outlasts_outside_still_fences(kv: Client) -> None:
    async with AsyncExitStack() as stack:
        with kv.outside():
            lock = await stack.enter_async_context(kv.lock("a"))
        await lose(kv, lock)
        with pytest.raises(ConditionFailed):
            await kv.put("stale", "")


async def test_generator_can_take_a_lock_inside_a_transaction(kv: Client) -> None:
    async def tokens() -> AsyncIterator[int]:
        async with AsyncExitStack() as stack:
            yield (await stack.enter_async_context(kv.lock("a"))).token

    async with kv.transaction():
        assert [token async for token in tokens()] == [1]


def test_threads_that_share_a_lock_object_take_turns(blocking_kv: SyncClient) -> None:
    shared = blocking_kv.lock("n")

    def increment(_: int) -> int:
        with shared as lock:
            blocking_kv.put("n", str(int(blocking_kv.get("n", "0").value) + 1))
            return lock.token

    with ThreadPoolExecutor(4) as threads:
        tokens = set(threads.map(increment, range(20)))
    assert (blocking_kv.get("n", "").text, len(tokens)) == ("20", 20)


async def test_shared_lock_object_waits_for_a_holder_that_has_lost_it(kv: Client) -> None:
    shared = kv.lock("a")
    impatient = kv.lock("b", wait_s=0.1)

    async def hold(lock: kvstore.Lock) -> int:
        async with lock:
            await kv.put("next", "")
            return lock.token

    async with asyncio.timeout(PATIENCE_S):
        async with impatient:
            await lose(kv, impatient)
            with pytest.raises(kvstore.LockHeld):
                await elsewhere(hold(impatient))
        async with shared:
            token = shared.token
            await lose(kv, shared)
            with pytest.raises(RuntimeError, match="already holds"):
                await hold(shared)
            successor = asyncio.create_task(elsewhere(hold(shared)))
            while not await kv.range(prefix="_lock/a"):
                assert not successor.done()
            assert not await kv.txn([shared.held])
            assert (shared.token, await contents(kv)) == (token, {})
        assert await successor > token


@pytest.mark.parametrize("is_election", [False, True])
def test_long_wait_is_logged_with_the_holder(
    blocking_kv: SyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_election: bool
) -> None:
    monkeypatch.setattr("kvstore.client.coordination.lock.LONG_WAIT_S", 0.01, raising=False)
    caplog.set_level(logging.INFO, "kvstore")

    def lock(value: str) -> Any:
        return blocking_kv.election("report").campaign(value) if is_election else blocking_kv.lock("report")

    def wait() -> None:
        with lock("host-2"):
            pass

    with ThreadPoolExecutor() as threads, lock("host-1"):
        waiter = threads.submit(wait)
        block_until(lambda: "still waiting" in caplog.text)
    waiter.result()
    (record,) = [record for record in caplog.records if "still waiting" in record.getMessage()]
    holder = "host-1" if is_election else f"{threading.current_thread().name} in process {os.getpid()} on "
    assert "the lock 'report'" in record.getMessage()
    assert f"held by '{holder}" in record.getMessage()
    assert record.levelno == (logging.INFO if is_election else logging.WARNING)
