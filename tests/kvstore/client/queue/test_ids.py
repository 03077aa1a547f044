"""Job ids: deduplication, replacement and cancellation."""

from __future__ import annotations

import asyncio
import itertools
import zlib
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Transaction, TypedJob
from tests.kvstore.client.queue.workers import run_typed_worker, wait_for_counts, wait_for_key_count, wait_until


async def record_value(txn: Transaction, job: TypedJob[str]) -> None:
    txn.append("done/", f"{job.id} {job.value} {job.attempt}")


async def values_under(store: kvstore.Client, prefix: str) -> list[str]:
    return [record.text async for record in store.scan(prefix=prefix)]


async def test_id_is_deduplicated_until_job_finishes(store: kvstore.Client) -> None:
    queue = store.queue(b"q/", str)
    added = await asyncio.gather(*(queue.put_if_absent("a/é", str(number)) for number in range(5)))
    assert sum(added) == 1
    async with run_typed_worker(queue, record_value):
        await wait_for_counts(queue, 0, 0, 0)
    assert await values_under(store, "done/") == [f"a/é {added.index(True)} 0"]
    assert await values_under(store, "q/id/") == []
    assert not await queue.cancel("a/é")
    assert await queue.put_if_absent("a/é", "again")


@pytest.mark.parametrize("action", ["replace", "cancel"])
@pytest.mark.parametrize("state", ["waiting", "retrying", "dead", "requeued"])
@pytest.mark.parametrize("is_issued", [False, True])
async def test_job_can_be_replaced_or_cancelled_in_any_state(
    store: kvstore.Client, is_issued: bool, state: str, action: str
) -> None:
    async def fail(txn: Transaction, job: TypedJob[str]) -> None:
        raise kvstore.Again("busy", after_s=3600)

    queue = store.queue(b"q/", str, attempts_max=2 if state == "retrying" else 1)
    id = await queue.put("old") if is_issued else "a"
    assert is_issued or not await queue.replace(id, "old")
    if state != "waiting":
        async with run_typed_worker(queue, fail):
            await wait_for_counts(queue, *((0, 1, 0) if state == "retrying" else (0, 0, 1)))
        assert bool(await values_under(store, "q/id/")) == (state == "retrying")
    if state == "requeued":
        assert await queue.retry(id)

    assert not await queue.put_if_absent(id, "duplicate")
    assert await (queue.replace(id, "new") if action == "replace" else queue.cancel(id))
    async with run_typed_worker(queue, record_value):
        await wait_for_counts(queue, 0, 0, 0)
    assert await values_under(store, "done/") == ([f"{id} new 0"] if action == "replace" else [])
    assert await values_under(store, "q/id/") == []


@pytest.mark.parametrize("action", ["replace", "cancel"])
@pytest.mark.parametrize("error", [None, kvstore.Again("busy", after_s=0), kvstore.Park("broken", "")])
async def test_superseded_handler_has_no_effect(store: kvstore.Client, error: Exception | None, action: str) -> None:
    queue = store.queue(b"q/", str)
    started = asyncio.Event()
    resume = asyncio.Event()
    calls = []

    async def handler(txn: Transaction, job: TypedJob[str]) -> None:
        calls.append((job.value, resume.is_set()))
        await record_value(txn, job)
        started.set()
        await resume.wait()
        if job.value == "old" and error is not None:
            raise error

    await queue.put_if_absent("a", "old")
    async with run_typed_worker(queue, handler):
        await asyncio.wait_for(started.wait(), PATIENCE_S)
        assert not await queue.put_if_absent("a", "duplicate")
        if action == "replace":
            assert await queue.replace("a", "new")
        else:
            assert await queue.cancel("a")
            assert await queue.put_if_absent("a", "new")
        assert await queue.counts() == (1, 0, 0)
        resume.set()
        await wait_for_counts(queue, 0, 0, 0)
    assert calls == [("old", False), ("new", True)]
    assert await values_under(store, "done/") == ["a new 0"]


@pytest.mark.parametrize(("id_count", "replacements"), [(1, 12), (1, 40), (8, 2)])
async def test_replacing_running_jobs_does_not_block_others(
    store: kvstore.Client, id_count: int, replacements: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.client.queue.dispatch._WAITING_KEYS_MAX", 16)
    queue = store.queue(b"q/", str)
    producer = store.queue(b"q/", str)
    producer._queue.clock_ms = itertools.count(1).__next__  # gives every replacement its own key
    ids = [f"busy-{number}" for number in range(id_count)]
    started = []
    resume = asyncio.Event()

    async def handler(txn: Transaction, job: TypedJob[str]) -> None:
        if job.id in ids:
            started.append(job.id)
            await resume.wait()
        await record_value(txn, job)

    async with run_typed_worker(queue, handler):
        for id in ids:
            await producer.replace(id, "old")
        await wait_until(lambda: len(started) == id_count, "the handlers to start")
        for number, id in itertools.product(range(1, replacements + 1), ids):
            await producer.replace(id, str(number))
        await producer.put("other")
        await wait_for_key_count(store, b"done/", 1)
        resume.set()
        await wait_for_counts(queue, 0, 0, 0)
    _, *results = await values_under(store, "done/")
    assert sorted(results) == [f"{id} {replacements} 0" for id in ids]
    assert sorted(started) == sorted(ids * 2)


async def test_unusual_ids_do_not_collide(store: kvstore.Client) -> None:
    queue = store.queue(b"q/", str)
    ids = ["/", "a", "a/", "a\n", "\0", " ", "\U0010ffff" * 200]
    for id in ids:
        assert await queue.put_if_absent(id, "value")
    async with run_typed_worker(queue, record_value):
        await wait_for_counts(queue, 0, 0, 0)
    assert sorted(await values_under(store, "done/")) == sorted(f"{id} value 0" for id in ids)


async def test_cancelling_conflicts_with_a_job_that_finishes_first(store: kvstore.Client) -> None:
    queue = store.queue(b"q/", str)

    async def cancel_too_late() -> None:
        async with store.transaction() as txn:
            assert await queue.within(txn).cancel("a")
            with store.outside():
                async with run_typed_worker(queue, record_value):
                    await wait_for_counts(queue, 0, 0, 0)

    await queue.put_if_absent("a", "old")
    with pytest.raises(kvstore.Conflict):
        await cancel_too_late()


async def test_handler_can_reschedule_its_own_id(store: kvstore.Client) -> None:
    queue = store.queue(b"q/", int, attempts_max=1)

    async def repeat(txn: Transaction, job: TypedJob[int]) -> None:
        assert not await queue.within(txn).replace(job.id, job.value - 1, delay_s=0 if job.value else 3600)

    await queue.put_if_absent("a", 3)
    async with run_typed_worker(queue, repeat):
        await wait_for_counts(queue, 0, 1, 0)
    assert await queue.cancel("a")
    assert await queue.counts() == (0, 0, 0)


@pytest.mark.parametrize(
    ("id", "value", "error"),
    [("", "", ValueError), ("x" * 201, "", ValueError), (b"a", "", TypeError), ("a", 1, TypeError)],
)
async def test_invalid_arguments_change_nothing(
    store: kvstore.Client, id: Any, value: Any, error: type[Exception]
) -> None:
    queue = store.queue(b"q/", str)
    await queue.put_if_absent("a", "old")
    async with store.transaction() as txn:
        with pytest.raises(error):
            await queue.within(txn).replace(id, value)
    assert txn.result is None


def test_blocking_client_supports_ids(tmp_path: Path) -> None:
    with kvstore.open_embedded_sync(tmp_path) as kv:
        queue = kv.queue("jobs", str)
        assert queue.put_if_absent("a", "old")
        assert queue.replace("a", "new", delay_s=3600)
        with kv.transaction() as txn:
            jobs = queue.within(txn)
            assert jobs.cancel("a")
            assert jobs.put_if_absent("b", "old", delay_s=3600)
            assert not jobs.put_if_absent("b", "duplicate")
            assert jobs.replace("b", "new")
            with kv.outside():
                assert queue.counts() == (0, 1, 0)
        assert queue.counts() == (1, 0, 0)
        assert queue.cancel("b")
        assert list(kv.scan(prefix="_queue/")) == []


async def test_job_queued_by_3_0_0_still_runs(store: kvstore.Client) -> None:
    id = "f" * 32
    await store.put(
        f"_queue/jobs/job/{zlib.crc32(id.encode()) % 16:02}/0000000000000001/job/{id}",
        f'{{"v":1,"kind":"job","subject":"{id}","due_ms":1,"created_ms":1,"value":"old"}}',
    )
    queue = store.queue("jobs", str)
    async with run_typed_worker(queue, record_value):
        await wait_for_counts(queue, 0, 0, 0)
    assert await values_under(store, "done/") == [f"{id} old 0"]


async def test_stale_index_entry_from_3_0_0_worker_does_not_block_id(store: kvstore.Client) -> None:
    queue = store.queue(b"q/", str)
    await queue.put_if_absent("a", "old")
    await store.delete_prefix("q/job/")
    assert await queue.put_if_absent("a", "new")
