"""How workers discover jobs and share partitions."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest

import kvstore
from kvstore import unstable
from kvstore.unstable import Job, JobRun, Worker
from tests.kvstore.client.queue.helpers import (
    DONE,
    QUEUE,
    all_done,
    becomes,
    count_becomes,
    count_of,
    counted,
    running,
    working,
)
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until

OWNERS = QUEUE.workers_prefix + b"owner/"


class Held:
    """A handler that finishes its jobs only after `release` is set."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.release = asyncio.Event()

    async def __call__(self, run: JobRun) -> None:
        self.begun.append(run.job.subject)
        await self.release.wait()
        await counted(run)


async def put(store: kvstore.Client, kind: str, subjects: Iterable[object], **options: Any) -> None:
    puts = [QUEUE.put(kind, str(subject), **options) for subject in subjects]
    for at in range(0, len(puts), 1000):
        await store.txn(success=puts[at : at + 1000])


async def shares_become(store: kvstore.Client, *shares: int) -> None:
    async def is_so() -> bool:
        return sorted(Counter([one.lease async for one in store.scan(prefix=OWNERS)]).values()) == sorted(shares)

    await until(is_so, PATIENCE_S, f"workers own {shares} partitions", poll_s=0.005)


def requests_of(store: kvstore.Client) -> list[Any]:
    """Return a list to which the client's subsequent requests are appended."""
    requests: list[Any] = []
    store.around_request = lambda request: contextlib.nullcontext(requests.append(request))
    return requests


def reads_of_jobs(requests: list[Any]) -> list[kvstore.Range]:
    return [one for one in requests if isinstance(one, kvstore.Range) and one.start.startswith(QUEUE.jobs_prefix)]


async def test_a_job_costs_one_transaction_and_no_read_also_if_its_writers_clock_is_ahead(
    store: kvstore.Client,
) -> None:
    requests = requests_of(store)
    async with working(store, kind=counted):
        await becomes(lambda: len(reads_of_jobs(requests)) >= 16, "each partition was read")
        requests.clear()
        ahead_ms = QUEUE.clock_ms() + 50_000
        await put(store, "kind", range(100), due_ms=ahead_ms + 3_600_000)
        await store.txn(success=[QUEUE.write(Job("kind", str(n), ahead_ms, ahead_ms)) for n in range(50)])
        await put(store, "kind", range(50, 100), due_ms=1)
        await count_becomes(store, DONE, 100)
        assert not reads_of_jobs(requests)
        assert sum(isinstance(one, kvstore.Txn) for one in requests) == 3 + 100


async def test_a_job_waits_for_its_time_and_can_be_cancelled(store: kvstore.Client) -> None:
    done: list[tuple[str, int]] = []

    async def handler(run: JobRun) -> None:
        done.append((run.job.subject, now_ms))
        await counted(run)

    now_ms = 1000
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: now_ms)
    await store.txn(success=[queue.put("kind", subject, due_ms=1020) for subject in ("never", "second")])
    async with running(Worker(store, queue, {"kind": handler})):
        await store.txn(success=[queue.put("kind", "first"), queue.put("kind", "third", due_ms=100_000)])
        await count_becomes(store, DONE, 1)
        await store.txn(success=[queue.cancel("kind", "never", 1020)])
        now_ms = 99_990
        await count_becomes(store, DONE, 2)
        now_ms = 100_100
        await all_done(store)
    assert done == [("first", 1000), ("second", 99_990), ("third", 100_100)]


async def test_a_worker_keeps_more_than_a_thousand_jobs_open(store: kvstore.Client) -> None:
    held = Held()
    await put(store, "kind", range(1400))
    async with working(store, kind=held):
        await becomes(lambda: len(held.begun) > 1024, "the jobs have started")
    assert len(held.begun) <= 1280


async def test_a_backlog_is_bounded_is_read_from_a_cursor_and_holds_up_no_other_kind(store: kvstore.Client) -> None:
    held, queue = Held(), unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: 1000)
    await store.txn(success=[queue.put("slow", f"{number:03d}", once=True) for number in range(100)])
    await store.txn(success=[queue.put("quick", "behind the backlog")])
    requests = requests_of(store)
    async with running(Worker(store, queue, {"slow": held, "quick": counted}, at_once=16)):
        await count_becomes(store, DONE, 1)
        await store.txn(success=[queue.put("slow", "new"), queue.put("quick", "from the watch")])
        await count_becomes(store, DONE, 2)
        assert len(held.begun) == 16
        requests.clear()
        held.release.set()
        await count_becomes(store, DONE, 103)
    assert held.begun == [*(f"{number:03d}" for number in range(100)), "new"]
    starts = [read.start for read in reads_of_jobs(requests)]
    assert starts == sorted(starts)
    assert starts[0] == queue.key("slow", "016", 0)


async def test_jobs_of_one_name_run_one_after_the_other_unless_cancelled(store: kvstore.Client) -> None:
    steps: list[str] = []

    async def handler(run: JobRun) -> None:
        steps.append(f"begin {run.job.due_ms}")
        await store.txn(success=[QUEUE.cancel("kind", "a", 2)])
        assert await run.finish()
        steps.append("end")

    await store.txn(success=[QUEUE.put("kind", "a", due_ms=due_ms) for due_ms in (1, 2, 3)])
    async with working(store, kind=handler):
        await becomes(lambda: len(steps) >= 4, "two jobs have finished")
    assert steps == ["begin 1", "end", "begin 3", "end"]


async def test_a_job_that_is_written_again_while_it_runs_is_done_again(store: kvstore.Client) -> None:
    held = Held()
    async with working(store, kind=held):
        await put(store, "kind", "a", once=True)
        await becomes(lambda: held.begun, "the job has started")
        await put(store, "kind", "a", once=True)
        held.release.set()
        await all_done(store)
    assert held.begun == ["a", "a"]
    assert [record.value async for record in store.scan(prefix=DONE)] == [b"1"]


async def test_workers_share_evenly_and_hand_over_only_after_their_running_jobs(store: kvstore.Client) -> None:
    held = Held()
    async with working(store, kind=held):
        await put(store, "kind", range(100))
        await becomes(lambda: len(held.begun) == 100, "all jobs have started")
        async with working(store, 2, kind=held):
            await count_becomes(store, QUEUE.workers_prefix + b"member/", 3)
            await put(store, "kind", range(100, 200))
            await shares_become(store, 16)
            held.release.set()
            await shares_become(store, 6, 5, 5)
            await all_done(store)
        await shares_become(store, 16)
    assert sorted(map(int, held.begun)) == list(range(200))


async def test_a_worker_that_has_lost_its_lease_changes_nothing_and_joins_again(store: kvstore.Client) -> None:
    runs: list[JobRun] = []

    async def hangs(run: JobRun) -> None:
        runs.append(run)
        await asyncio.Event().wait()

    async with working(store, kind=hangs):
        await put(store, "kind", "a")
        await becomes(lambda: runs, "the job has started")
        [lease] = {record.lease async for record in store.scan(prefix=OWNERS)}
        await store.revoke_lease(lease)
        await becomes(lambda: len(runs) == 2, "the job has started again")
        with pytest.raises(unstable.JobLost):
            await counted(runs[0])
        await counted(runs[1])


async def test_a_worker_that_waits_for_the_store_can_be_cancelled(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    failure = ExceptionGroup("as from the worker's task group", [kvstore.Unavailable("no leader")])
    monkeypatch.setattr(store, "lease", lease := Mock(side_effect=failure))
    task = asyncio.create_task(Worker(store, QUEUE, {"kind": counted}).run())
    await becomes(lambda: lease.called, "the worker backs off")
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_handler_that_fails_while_it_is_cancelled_does_not_keep_its_worker_from_joining_again(
    store: kvstore.Client,
) -> None:
    runs: list[JobRun] = []

    async def hangs_once(run: JobRun) -> None:
        runs.append(run)
        if len(runs) == 1:
            try:
                await asyncio.Event().wait()
            finally:
                raise kvstore.Unavailable("the clean-up needs the store")
        await counted(run)

    async with working(store, kind=hangs_once):
        await put(store, "kind", "a")
        await becomes(lambda: runs, "the job has started")
        [lease] = {record.lease async for record in store.scan(prefix=OWNERS)}
        await store.revoke_lease(lease)
        await all_done(store)
    assert len(runs) == 2


async def test_large_results_wait_in_the_worker_and_not_before_its_keep_alives(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.client.queue.attempts._OPERATIONS_MAX", 100)
    runs: list[JobRun] = []

    async def keeps(run: JobRun) -> None:
        runs.append(run)
        await asyncio.Event().wait()

    async with working(store, kind=keeps):
        await put(store, "kind", range(20))
        await becomes(lambda: len(runs) == 20, "all jobs have started")
        adds = [kvstore.Add(DONE + b"%d" % number, 1) for number in range(50)]
        requests = requests_of(store)
        ending = [asyncio.create_task(run.finish(success=adds)) for run in runs]
        await asyncio.sleep(0)
        assert sum(isinstance(one, kvstore.Txn) for one in requests) == 2
        for task in ending[2:12]:
            task.cancel()
        assert await asyncio.gather(*ending[:2], *ending[12:]) == [True] * 10


async def test_jobs_that_were_written_during_a_gap_in_the_watch_are_found(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, watch, watches, is_unavailable = Held(), type(store).watch, list[kvstore.Watch](), False

    def watching(client: kvstore.Client, **options: Any) -> kvstore.Watch:
        if is_unavailable:
            raise kvstore.Refused("the history is gone", code="revision_compacted")
        watches.append(watch(client, **options))
        return watches[-1]

    monkeypatch.setattr(type(store), "watch", watching)
    async with working(store, kind=held):
        await put(store, "kind", range(50))
        await becomes(lambda: len(held.begun) == 50, "the first jobs have started")
        is_unavailable = True
        for one in watches:
            one._stream.close(kvstore.Unavailable("no node serves this watch", code="timeout"))
        await put(store, "kind", range(50, 100), due_ms=1)
        is_unavailable = False
        await becomes(lambda: len(held.begun) >= 100, "all jobs have started")
        held.release.set()
        await all_done(store)
    assert sorted(map(int, held.begun)) == list(range(100))


class Unsteady:
    """A client proxy that delays requests and responses, and also drops some if `lossy` is set."""

    def __init__(self, store: kvstore.Client, chance: random.Random, *, loses: bool) -> None:
        self._store, self._chance, self._loses = store, chance, loses

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._store, name)

        async def unsteady(*arguments: Any, **options: Any) -> Any:
            await self._disturb()
            result = await call(*arguments, **options)
            await self._disturb()
            return result

        return unsteady if name in ("txn", "range", "get", "put") else call

    def watch(self, **options: Any) -> kvstore.Watch:
        watch: Any = self._store.watch(**options)
        revisions = watch.revisions

        async def late() -> Any:
            async for events in revisions():
                await self._disturb()
                yield events

        watch.revisions = late
        return watch  # type: ignore[no-any-return]

    async def _disturb(self) -> None:
        await asyncio.sleep(self._chance.choice((0, 0, 0.001, 0.005)))
        if self._loses and self._chance.random() < 0.05:
            raise kvstore.OutcomeUnknown("no answer")


@pytest.mark.parametrize("lossy", [False, True])
async def test_each_effect_happens_once_while_workers_join_and_responses_are_late_or_lost(
    store: kvstore.Client, loses: bool
) -> None:
    chance, queue = random.Random(1), unstable.Queue(b"queue/", partitions=3)
    attempts: Counter[tuple[str, int]] = Counter()

    async def handler(run: JobRun) -> None:
        attempts[run.job.subject, run.job.attempt] += 1
        if not run.job.attempt and chance.random() < 0.2:
            raise kvstore.Again("busy", chance.random() / 100)
        await counted(run)

    async with contextlib.AsyncExitStack() as stack:
        for number in range(30):
            if number % 10 == 0:
                client: Any = Unsteady(store, chance, loses=loses)
                worker = Worker(client, queue, {"a": handler, "b": handler}, at_once=12, lease_s=PATIENCE_S)
                await stack.enter_async_context(running(worker))
            times = [chance.choice((1, None, queue.clock_ms() + 10)) for _ in range(10)]
            puts = [queue.put(chance.choice("ab"), f"{number}-{n}", due_ms=due) for n, due in enumerate(times)]
            await store.txn(success=puts)
            await becomes(lambda: len(attempts) >= 5 * number, "the workers keep up")  # noqa: B023
        await all_done(store)
    assert [record.value async for record in store.scan(prefix=DONE)] == [b"1"] * 300
    assert loses or set(attempts.values()) == {1}


async def test_pages_have_all_jobs_in_the_order_of_their_times(store: kvstore.Client) -> None:
    await store.txn(success=[QUEUE.put("kind", str(n % 2 and n), due_ms=n) for n in range(401)])
    for limit in (50, 1000):
        times, after = list[int](), b""
        while not times or after:
            records, after = await QUEUE.page(store, 399, limit, after)
            assert 0 < len(records) <= limit
            times += [job.due_ms for record in records if (job := QUEUE.read(record))]
        assert times == list(range(400))
    assert await count_of(store, QUEUE.jobs_prefix) == 401


@pytest.mark.parametrize("call", ["watch", "range", "lease"])
async def test_a_worker_that_cannot_see_its_jobs_is_late_since_then(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    now_ms, failures, real = 1000, 0, getattr(store, call)
    queue = unstable.Queue(b"queue/", partitions=1, clock_ms=lambda: now_ms)

    def failing(*arguments: Any, **options: Any) -> Any:
        nonlocal failures
        if options.get("prefix") == queue.workers_prefix:
            return real(*arguments, **options)
        failures += 1
        raise kvstore.Unavailable("no node serves it")

    monkeypatch.setattr(store, call, failing)
    worker = Worker(store, queue, {"kind": counted})
    async with running(worker):
        await becomes(lambda: failures and (worker.is_working or call == "lease"), "a failure")
        now_ms, before = 9000, failures
        await becomes(lambda: failures > before, "another failure")
        assert worker.oldest_due_ms == 1000
        monkeypatch.setattr(store, call, real)
        await becomes(lambda: worker.oldest_due_ms is None, "no lag")
