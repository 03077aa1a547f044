"""`kv.queue`: typed jobs, and handlers that run as transactions."""

from __future__ import annotations

import asyncio
import math
import threading
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, cast

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import SyncTransaction, Transaction, TypedJob, TypedQueue, unstable
from kvstore.protocol.model import VALUE_BYTES_MAX
from tests.kvstore.client.queue.workers import run_typed_worker, wait_for_counts


@dataclass
class Bill:
    amount: Decimal
    scan: bytes = b"\xff"


BILL = Bill(Decimal("1.10"))


async def get_text(store: kvstore.Client, key: str) -> str | None:
    record = await store.get(key)
    return None if record is None else record.text


async def test_jobs_are_enqueued_and_finished_transactionally(store: kvstore.Client) -> None:
    bills = store.queue("bills", Bill)
    assert await bills.counts() == (0, 0, 0)

    async def enqueue(txn: Transaction, fails: bool) -> None:
        bills.within(txn).put(BILL)
        if fails:
            raise KeyError

    await store.run_transaction(lambda txn: enqueue(txn, fails=False))
    with pytest.raises(KeyError):
        await store.run_transaction(lambda txn: enqueue(txn, fails=True))
    await store.txn(success=[bills.put_op(BILL) for _ in range(4)])  # identical jobs are not deduplicated
    await bills.put(BILL, delay_s=3600)
    await store.queue(("bills", "other"), int).put(1)
    assert await bills.counts() == (5, 1, 0)

    async def add_to_total(txn: Transaction, job: TypedJob[Bill]) -> None:
        assert job.value == BILL
        job.value.amount += Decimal(total.text if (total := await txn.get("total")) else 0)
        txn.put("total", str(job.value.amount))

    async with run_typed_worker(bills, add_to_total):
        await wait_for_counts(bills, 0, 1, 0)
    assert await get_text(store, "total") == "5.50"


@pytest.mark.parametrize("lost", ["job/", "worker/owner/"])
async def test_handler_writes_nothing_after_losing_job_or_partition(store: kvstore.Client, lost: str) -> None:
    queue = store.queue(b"q/", int)
    calls = []

    async def handler(txn: Transaction, job: TypedJob[int]) -> None:
        calls.append(job.value)
        txn.add("effects", 1)
        with store.outside():
            await store.delete_prefix(f"q/{lost}")

    await queue.put(1)
    (record,) = (await store.range(prefix="q/job/")).records
    fence = kvstore.unchanged("q/worker/owner/0", (await store.put("q/worker/owner/0", "")).revision)
    run = unstable.JobRun(store, unstable.Queue(b"q/"), record, fence)
    with pytest.raises(unstable.JobLost):
        await run._end_in_transaction(store, lambda txn: handler(txn, TypedJob("id", 1, 0)))
    assert (calls, await get_text(store, "effects")) == ([1], None)


async def test_dead_letters_are_listed_retried_and_dropped(store: kvstore.Client) -> None:
    bills = store.queue("bills", Bill, attempts_max=2, pause_min_s=0)
    largest = Bill(Decimal(1), b"x" * ((VALUE_BYTES_MAX - 17 * 1024) * 3 // 4))
    failing_id = await bills.put(largest)
    mistyped_id = await store.queue("bills", str).put("a bill")
    attempts = []
    is_fixed = False

    async def handler(txn: Transaction, job: TypedJob[Bill]) -> None:
        attempts.append((job.id, job.attempt))
        txn.add("effects", 1)
        if not is_fixed:
            raise OSError("no paper" + "!" * 100_000)

    async with run_typed_worker(bills, handler):
        await wait_for_counts(bills, 0, 0, 2)
        letters = {letter.id: letter async for letter in bills.dead_letters()}
        assert letters[failing_id].value == largest
        assert letters[failing_id].detail.startswith("2 attempts failed: OSError('no paper")
        assert (letters[mistyped_id].code, letters[mistyped_id].value) == ("record_mismatch", None)
        assert letters[mistyped_id].json == b'"a bill"'
        is_fixed = True
        assert [await bills.retry(failing_id), await bills.drop(mistyped_id)] == [True, True]
        assert [await bills.retry(mistyped_id), await bills.drop(failing_id)] == [False, False]
        await wait_for_counts(bills, 0, 0, 0)
    assert attempts == [(failing_id, 0), (failing_id, 1), (failing_id, 0)]
    assert await get_text(store, "effects") == "1"


async def test_invalid_input_is_rejected_before_sending(store: kvstore.Client) -> None:
    queue: TypedQueue[Any] = store.queue("texts", str)
    for value in (1, object()):
        with pytest.raises(TypeError):
            await queue.put(value)
    with pytest.raises(ValueError, match="limit"):
        await queue.put("x" * (VALUE_BYTES_MAX - 1000))
    for delay_s in (-1, float("nan"), 1.8e12):
        with pytest.raises(ValueError, match="delay_s"):
            await queue.put("", delay_s=delay_s)
    with pytest.raises(ValueError, match="attempts_max"):
        store.queue("texts", str, attempts_max=0)
    assert store.revision == 0


def test_blocking_handlers_run_in_threads_until_client_closes(tmp_path: Path) -> None:
    barrier = threading.Barrier(2)

    def handler(txn: SyncTransaction, job: TypedJob[str]) -> object:
        txn.add("effects", 1)
        if job.value == "exit":
            raise SystemExit
        if job.value == "writes outside":
            queue.put("meet")
        if job.value == "stop":
            raise StopIteration
        if job.value == "forgets to await":
            return asyncio.sleep(0)
        barrier.wait(PATIENCE_S)
        return txn.get("something")

    with kvstore.open_embedded_sync(tmp_path) as kv:
        queue = kv.queue("jobs", str, attempts_max=1)
        with kv.transaction() as txn:
            for value in ("meet", "meet", "exit", "stop", "forgets to await", "writes outside"):
                queue.within(txn).put(value)
        with kv.watch(prefix="_queue/jobs/") as changes:
            worker = threading.Thread(target=queue.work, args=[handler], daemon=True)
            worker.start()
            while queue.counts() != (0, 0, 4):
                next(changes)
        assert {letter.value for letter in queue.dead_letters()} == {
            "exit",
            "stop",
            "forgets to await",
            "writes outside",
        }
        assert [record.text for record in kv.scan(prefix="effects")] == ["2"]
    worker.join(PATIENCE_S)
    assert not worker.is_alive()


@pytest.mark.parametrize(
    "failure",
    [
        lambda: kvstore.LockHeld("others hold it"),
        lambda: kvstore.Unavailable("another cluster is away"),
        lambda: kvstore.RevisionCompacted("the job names an old revision"),
        lambda: kvstore.Again(cast(str, 30)),
        lambda: kvstore.Again("busy", after_s=math.inf),
        lambda: kvstore.Park(cast(str, 404), "not found"),
        lambda: kvstore.Park("failed", cast(str, OSError())),
        lambda: kvstore.Park("x" * VALUE_BYTES_MAX, "the file \udcff"),
    ],
)
async def test_dead_letter_keeps_value_for_any_handler_error(store: kvstore.Client, failure: Any) -> None:
    async def handler(txn: Transaction, job: TypedJob[str]) -> None:
        raise failure()

    queue = store.queue("jobs", str, attempts_max=2, pause_min_s=0)
    await queue.put("poison")
    async with run_typed_worker(queue, handler):
        await wait_for_counts(queue, 0, 0, 1)
    assert [letter.value async for letter in queue.dead_letters()] == ["poison"]


async def test_failed_transaction_read_does_not_count_as_attempt(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_once(*_: object) -> None:
        monkeypatch.setattr(store._submitter, "read_for_transaction", read)
        raise kvstore.Unavailable("no leader")

    read = store._submitter.read_for_transaction
    monkeypatch.setattr(store._submitter, "read_for_transaction", fail_once)
    monkeypatch.setattr("kvstore.client.queue.dispatch.RETRY_DELAY_S", 0.001)
    queue = store.queue("jobs", str, attempts_max=1)
    await queue.put("")
    async with run_typed_worker(queue, lambda txn, job: txn.get("a")):
        await wait_for_counts(queue, 0, 0, 0)


@pytest.mark.parametrize("earlier_write", [None, "put", "append", "cancel own job"])
async def test_read_that_times_out_does_not_fail_the_handler(store: kvstore.Client, earlier_write: str | None) -> None:
    queue = store.queue("jobs", int, attempts_max=1)
    await queue.put_if_absent("job", 1)

    async def handler(txn: Transaction, job: TypedJob[int]) -> None:
        if earlier_write == "cancel own job":  # writes only a key that the worker already deletes
            await queue.within(txn).cancel(job.id)
        elif earlier_write:
            getattr(txn, earlier_write)("first", "1")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await txn.get_many(["optional"])
        txn.put("result", "done")

    async with run_typed_worker(queue, handler):
        await wait_for_counts(queue, 0, 0, 0)
    assert await get_text(store, "result") == "done"
