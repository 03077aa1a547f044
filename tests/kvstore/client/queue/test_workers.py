"""How workers discover jobs and share partitions."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from kvstore.unstable import Job, JobRun, Worker
from tests.kvstore.client.queue.workers import (
    DONE_PREFIX,
    OWNERS_PREFIX,
    QUEUE,
    GatedHandler,
    count_keys,
    counting_handler,
    put,
    record_requests,
    run_workers,
    wait_for_key_count,
    wait_for_shares,
    wait_until,
    wait_until_drained,
    worker_pool,
)


def job_reads(requests: list[Any]) -> list[kvstore.Range]:
    return [
        request
        for request in requests
        if isinstance(request, kvstore.Range) and request.start.startswith(QUEUE.jobs_prefix)
    ]


async def test_job_costs_one_transaction_and_no_read_despite_clock_skew(store: kvstore.Client) -> None:
    requests = record_requests(store)
    async with worker_pool(store, kind=counting_handler):
        await wait_until(lambda: len(job_reads(requests)) >= 16, "each partition was read")
        requests.clear()
        ahead_ms = QUEUE.clock_ms() + 50_000
        await put(store, "kind", range(100), due_ms=ahead_ms + 3_600_000)
        await store.txn(success=[QUEUE.write(Job("kind", str(n), ahead_ms, ahead_ms)) for n in range(50)])
        await put(store, "kind", range(50, 100), due_ms=1)
        await wait_for_key_count(store, DONE_PREFIX, 100)
        assert not job_reads(requests)
        assert sum(isinstance(request, kvstore.Txn) for request in requests) == 3 + 100


async def test_delayed_job_runs_when_due_unless_cancelled(store: kvstore.Client) -> None:
    finished_jobs: list[tuple[str, int]] = []

    async def handler(run: JobRun) -> None:
        finished_jobs.append((run.job.subject, now_ms))
        await counting_handler(run)

    now_ms = 1000
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: now_ms)
    await store.txn(success=[queue.put("kind", subject, due_ms=1020) for subject in ("never", "second")])
    async with run_workers(Worker(store, queue, {"kind": handler})):
        await store.txn(success=[queue.put("kind", "first"), queue.put("kind", "third", due_ms=100_000)])
        await wait_for_key_count(store, DONE_PREFIX, 1)
        await store.txn(success=[queue.cancel("kind", "never", 1020)])
        now_ms = 99_990
        await wait_for_key_count(store, DONE_PREFIX, 2)
        now_ms = 100_100
        await wait_until_drained(store)
    assert finished_jobs == [("first", 1000), ("second", 99_990), ("third", 100_100)]


async def test_worker_runs_over_a_thousand_jobs_concurrently(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    await put(store, "kind", range(1400))
    async with worker_pool(store, kind=gated_handler):
        await wait_until(lambda: len(gated_handler.started) > 1024, "the jobs have started")
    assert len(gated_handler.started) <= 1280


async def test_backlog_is_read_incrementally_without_blocking_other_kinds(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: 1000)
    await store.txn(success=[queue.put("slow", f"{number:03d}", once=True) for number in range(100)])
    await store.txn(success=[queue.put("quick", "behind the backlog")])
    requests = record_requests(store)
    async with run_workers(Worker(store, queue, {"slow": gated_handler, "quick": counting_handler}, at_once=16)):
        await wait_for_key_count(store, DONE_PREFIX, 1)
        await store.txn(success=[queue.put("slow", "new"), queue.put("quick", "from the watch")])
        await wait_for_key_count(store, DONE_PREFIX, 2)
        assert len(gated_handler.started) == 16
        requests.clear()
        gated_handler.release.set()
        await wait_for_key_count(store, DONE_PREFIX, 103)
    assert gated_handler.started == [*(f"{number:03d}" for number in range(100)), "new"]
    starts = [read.start for read in job_reads(requests)]
    assert starts == sorted(starts)
    assert starts[0] == queue.key("slow", "016", 0)


async def test_backlog_is_read_in_pages_that_fill_all_slots(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: 1000)
    await store.txn(success=[queue.put("kind", str(number), once=True) for number in range(200)])
    requests = record_requests(store)
    async with run_workers(Worker(store, queue, {"kind": gated_handler}, at_once=16, stop_s=0)):
        await wait_until(
            lambda: len(gated_handler.started) == 16 and len(job_reads(requests)) > 1, "the slots are full"
        )
    # The second read searches the rest of the backlog for other kinds.
    assert [read.limit for read in job_reads(requests)[:2]] == [16, 256]


async def test_jobs_with_same_name_run_sequentially_unless_cancelled(store: kvstore.Client) -> None:
    steps: list[str] = []

    async def handler(run: JobRun) -> None:
        steps.append(f"begin {run.job.due_ms}")
        await store.txn(success=[QUEUE.cancel("kind", "a", 2)])
        assert await run.finish()
        steps.append("end")

    await store.txn(success=[QUEUE.put("kind", "a", due_ms=due_ms) for due_ms in (1, 2, 3)])
    async with worker_pool(store, kind=handler):
        await wait_until(lambda: len(steps) >= 4, "two jobs have finished")
    assert steps == ["begin 1", "end", "begin 3", "end"]


async def test_backlog_of_one_subject_does_not_block_others(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.client.queue.dispatch._WAITING_KEYS_MAX", 16)
    queue = unstable.Queue(QUEUE.prefix, partitions=1)  # the other job is then read last
    other_started = asyncio.Event()
    finished = []

    async def handler(run: JobRun) -> None:
        if run.job.subject == "other":
            other_started.set()
        await other_started.wait()
        finished.append(run.job.due_ms)
        await run.finish()

    await store.txn(success=[queue.put("kind", "busy", due_ms=due_ms) for due_ms in range(50)])
    await store.txn(success=[queue.put("kind", "other", due_ms=50)])
    async with run_workers(unstable.Worker(store, queue, {"kind": handler}, at_once=4, stop_s=0)):
        await wait_until_drained(store)
    assert sorted(finished) == list(range(51))


async def test_job_rewritten_while_running_runs_again(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    async with worker_pool(store, kind=gated_handler):
        await put(store, "kind", "a", once=True)
        await wait_until(lambda: gated_handler.started, "the job has started")
        await put(store, "kind", "a", once=True)
        gated_handler.release.set()
        await wait_until_drained(store)
    assert gated_handler.started == ["a", "a"]
    assert [record.value async for record in store.scan(prefix=DONE_PREFIX)] == [b"1"]


async def test_partitions_are_rebalanced_after_running_jobs_finish(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    async with worker_pool(store, kind=gated_handler):
        await put(store, "kind", range(100))
        await wait_until(lambda: len(gated_handler.started) == 100, "all jobs have started")
        async with worker_pool(store, 2, kind=gated_handler):
            await wait_for_key_count(store, QUEUE.workers_prefix + b"member/", 3)
            await put(store, "kind", range(100, 200))
            await wait_for_shares(store, 16)
            gated_handler.release.set()
            await wait_for_shares(store, 6, 5, 5)
            await wait_until_drained(store)
        await wait_for_shares(store, 16)
    assert sorted(map(int, gated_handler.started)) == list(range(200))


async def test_worker_is_fenced_and_rejoins_after_losing_lease(store: kvstore.Client) -> None:
    runs: list[JobRun] = []

    async def hang(run: JobRun) -> None:
        runs.append(run)
        await asyncio.Event().wait()

    async with worker_pool(store, kind=hang):
        await put(store, "kind", "a")
        await wait_until(lambda: runs, "the job has started")
        [lease] = {record.lease async for record in store.scan(prefix=OWNERS_PREFIX)}
        await store.revoke_lease(lease)
        await wait_until(lambda: len(runs) == 2, "the job has started again")
        with pytest.raises(unstable.JobLost):
            await counting_handler(runs[0])
        await counting_handler(runs[1])


async def test_worker_waiting_for_store_can_be_cancelled(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    failure = ExceptionGroup("as from the worker's task group", [kvstore.Unavailable("no leader")])
    monkeypatch.setattr(store, "lease", lease := Mock(side_effect=failure))
    task = asyncio.create_task(Worker(store, QUEUE, {"kind": counting_handler}).run())
    await wait_until(lambda: lease.called, "the worker backs off")
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_worker_rejoins_if_handler_fails_during_cancellation(store: kvstore.Client) -> None:
    runs: list[JobRun] = []

    async def hang_once(run: JobRun) -> None:
        runs.append(run)
        if len(runs) == 1:
            try:
                await asyncio.Event().wait()
            finally:
                raise kvstore.Unavailable("the clean-up needs the store")
        await counting_handler(run)

    async with worker_pool(store, kind=hang_once):
        await put(store, "kind", "a")
        await wait_until(lambda: runs, "the job has started")
        [lease] = {record.lease async for record in store.scan(prefix=OWNERS_PREFIX)}
        await store.revoke_lease(lease)
        await wait_until_drained(store)
    assert len(runs) == 2


async def test_worker_limits_operations_in_flight(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.queue.attempts._OPERATIONS_MAX", 100)
    runs: list[JobRun] = []

    async def capture_run(run: JobRun) -> None:
        runs.append(run)
        await asyncio.Event().wait()

    async with worker_pool(store, kind=capture_run):
        await put(store, "kind", range(20))
        await wait_until(lambda: len(runs) == 20, "all jobs have started")
        adds = [kvstore.Add(DONE_PREFIX + b"%d" % number, 1) for number in range(50)]
        requests = record_requests(store)
        finish_tasks = [asyncio.create_task(run.finish(success=adds)) for run in runs]
        await asyncio.sleep(0)
        assert sum(isinstance(request, kvstore.Txn) for request in requests) == 2
        for task in finish_tasks[2:12]:
            task.cancel()
        assert await asyncio.gather(*finish_tasks[:2], *finish_tasks[12:]) == [True] * 10


async def test_jobs_written_while_watch_is_down_are_found(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    gated_handler = GatedHandler()
    watch = type(store).watch
    watches = list[kvstore.Watch]()
    is_unavailable = False

    def flaky_watch(client: kvstore.Client, **options: Any) -> kvstore.Watch:
        if is_unavailable:
            raise kvstore.Refused("the history is gone", code="revision_compacted")
        watches.append(watch(client, **options))
        return watches[-1]

    monkeypatch.setattr(type(store), "watch", flaky_watch)
    async with worker_pool(store, kind=gated_handler):
        await put(store, "kind", range(50))
        await wait_until(lambda: len(gated_handler.started) == 50, "the first jobs have started")
        is_unavailable = True
        for open_watch in watches:
            open_watch._stream.close(kvstore.Unavailable("no node serves this watch", code="timeout"))
        await put(store, "kind", range(50, 100), due_ms=1)
        is_unavailable = False
        await wait_until(lambda: len(gated_handler.started) >= 100, "all jobs have started")
        gated_handler.release.set()
        await wait_until_drained(store)
    assert sorted(map(int, gated_handler.started)) == list(range(100))


class FlakyClient:
    """A client proxy that delays requests and responses, and also drops some if `lossy` is set."""

    def __init__(self, store: kvstore.Client, rng: random.Random, *, lossy: bool) -> None:
        self._store = store
        self._rng = rng
        self._lossy = lossy

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._store, name)

        async def flaky_call(*arguments: Any, **options: Any) -> Any:
            await self._inject_fault()
            result = await call(*arguments, **options)
            await self._inject_fault()
            return result

        return flaky_call if name in ("txn", "range", "page", "get", "put") else call

    def watch(self, **options: Any) -> kvstore.Watch:
        watch: Any = self._store.watch(**options)
        revisions = watch.revisions

        async def delayed_revisions() -> Any:
            async for events in revisions():
                await self._inject_fault()
                yield events

        watch.revisions = delayed_revisions
        return watch  # type: ignore[no-any-return]

    async def _inject_fault(self) -> None:
        await asyncio.sleep(self._rng.choice((0, 0, 0.001, 0.005)))
        if self._lossy and self._rng.random() < 0.05:
            raise kvstore.OutcomeUnknown("no answer")


@pytest.mark.parametrize("lossy", [False, True])
@pytest.mark.integration
async def test_effects_apply_once_despite_rebalancing_and_network_faults(store: kvstore.Client, lossy: bool) -> None:
    rng = random.Random(1)
    queue = unstable.Queue(b"queue/", partitions=3)
    attempts: Counter[tuple[str, int]] = Counter()

    async def handler(run: JobRun) -> None:
        attempts[run.job.subject, run.job.attempt] += 1
        if not run.job.attempt and rng.random() < 0.2:
            raise kvstore.Again("busy", rng.random() / 100)
        await counting_handler(run)

    async with contextlib.AsyncExitStack() as stack:
        for number in range(30):
            if number % 10 == 0:
                client: Any = FlakyClient(store, rng, lossy=lossy)
                worker = Worker(client, queue, {"a": handler, "b": handler}, at_once=12, lease_s=PATIENCE_S)
                await stack.enter_async_context(run_workers(worker))
            times = [rng.choice((1, None, queue.clock_ms() + 10)) for _ in range(10)]
            puts = [queue.put(rng.choice("ab"), f"{number}-{n}", due_ms=due) for n, due in enumerate(times)]
            await store.txn(success=puts)
            await wait_until(lambda: len(attempts) >= 5 * number, "the workers keep up")  # noqa: B023
        await wait_until_drained(store)
    assert [record.value async for record in store.scan(prefix=DONE_PREFIX)] == [b"1"] * 300
    assert lossy or set(attempts.values()) == {1}


async def test_page_returns_jobs_in_due_order(store: kvstore.Client) -> None:
    await store.txn(success=[QUEUE.put("kind", str(n % 2 and n), due_ms=n) for n in range(401)])
    for limit in (50, 1000):
        times = list[int]()
        after = b""
        while not times or after:
            records, after = await QUEUE.page(store, 399, limit, after)
            assert 0 < len(records) <= limit
            times += [job.due_ms for record in records if (job := QUEUE.read(record))]
        assert times == list(range(400))
    assert await count_keys(store, QUEUE.jobs_prefix) == 401


@pytest.mark.parametrize("call", ["watch", "page", "lease"])
async def test_worker_reports_lag_since_it_became_unable_to_read_jobs(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    now_ms, failures, real_call = 1000, 0, getattr(store, call)
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: now_ms)

    def failing_call(*arguments: Any, **options: Any) -> Any:
        nonlocal failures
        if options.get("prefix") == queue.workers_prefix:
            return real_call(*arguments, **options)
        failures += 1
        raise kvstore.Unavailable("no node serves it")

    monkeypatch.setattr(store, call, failing_call)
    worker = Worker(store, queue, {"kind": counting_handler})
    async with run_workers(worker):
        await wait_until(lambda: failures and (worker.is_working or call == "lease"), "a failure")
        now_ms, before = 9000, failures
        await wait_until(lambda: failures > before, "another failure")
        assert worker.oldest_due_ms == 1000
        monkeypatch.setattr(store, call, real_call)
        await wait_until(lambda: worker.oldest_due_ms is None, "no lag")
