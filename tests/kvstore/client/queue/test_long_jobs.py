"""Long-running jobs during rebalancing, shutdown, crashes, conflicts and worker failures.

A suspect is a job that may have crashed its worker, and is therefore retried in isolation.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import SyncTransaction, Transaction, TypedJob, unstable
from kvstore.client.transactions.intents import RetryState
from kvstore.unstable import JobRun, Worker
from tests.kvstore.client.queue.workers import (
    DONE_PREFIX,
    OWNERS_PREFIX,
    QUEUE,
    GatedHandler,
    count_keys,
    counting_handler,
    list_dead_letters,
    put,
    record_requests,
    run_typed_worker,
    run_workers,
    wait_for_counts,
    wait_for_key_count,
    wait_for_shares,
    wait_until,
    wait_until_drained,
    worker_pool,
)

pytestmark = pytest.mark.integration

MEMBERS_PREFIX = QUEUE.workers_prefix + b"member/"


@pytest.fixture(autouse=True)
def low_long_job_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.queue.suspects._LONG_RUN_MIN_S", 0.02)


class FailingClient:
    """A client proxy on which the methods named in `failing` raise an error."""

    def __init__(self, store: kvstore.Client, code: str = "unavailable") -> None:
        self._store = store
        self._error = kvstore.Refused if code == "access_denied" else kvstore.Unavailable
        self._code = code
        self.failing: tuple[str, ...] = ()

    def __getattr__(self, name: str) -> Any:
        if name in self.failing:
            raise self._error(f"{name} fails", code=self._code)
        return self._failing_watch if name == "watch" and "events" in self.failing else getattr(self._store, name)

    def _failing_watch(self, **options: Any) -> kvstore.Watch:
        watch = self._store.watch(**options)
        watch.revisions = lambda: self.events  # type: ignore[method-assign]  # fails once established
        return watch


async def cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


# --- rebalancing ------------------------------------------------------------------------------------------------------


async def test_long_job_keeps_partition_without_blocking_other_jobs(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    async with worker_pool(store, long=gated_handler, short=counting_handler):
        await put(store, "long", range(100))
        await wait_until(lambda: len(gated_handler.started) == 100, "all jobs have started")
        async with worker_pool(store, long=gated_handler, short=counting_handler):
            await wait_for_key_count(store, MEMBERS_PREFIX, 2)
            for expected_count in (100, 200):
                await put(store, "short", range(expected_count, expected_count + 100))
                await wait_for_key_count(store, DONE_PREFIX, expected_count)
            assert len(gated_handler.started) == 100
            gated_handler.release.set()
            await wait_for_shares(store, 8, 8)
            await wait_until_drained(store)
    assert len(gated_handler.started) == 100


async def test_idle_partitions_are_handed_over_first(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    async with worker_pool(store, kind=gated_handler):
        await put(store, "kind", range(8))
        await wait_until(lambda: len(gated_handler.started) == 8, "all jobs have started")
        async with worker_pool(store, kind=gated_handler):
            await wait_for_shares(store, 8, 8)
            gated_handler.release.set()
            await wait_until_drained(store)
    assert len(gated_handler.started) == 8


# --- shutdown ---------------------------------------------------------------------------------------------------------


async def test_stopping_worker_releases_idle_partitions_and_finishes_jobs(store: kvstore.Client) -> None:
    gated_handler = GatedHandler()
    first = asyncio.create_task(Worker(store, QUEUE, {"kind": gated_handler}, stop_s=PATIENCE_S).run())
    await put(store, "kind", "a")
    await wait_until(lambda: gated_handler.started, "the job has started")
    first.cancel()
    async with worker_pool(store, kind=gated_handler):
        await wait_for_shares(store, 1, 15)
        gated_handler.release.set()
        await asyncio.wait([first])
        assert (first.cancelled(), gated_handler.started, await count_keys(store, DONE_PREFIX)) == (True, ["a"], 1)


@pytest.mark.parametrize("stop_s", [0.0, PATIENCE_S])
async def test_job_interrupted_by_shutdown_does_not_count_as_failed(store: kvstore.Client, stop_s: float) -> None:
    queue = store.queue("jobs", int, attempts_max=1)
    started = list[int]()

    async def hang(txn: Transaction, job: TypedJob[int]) -> None:
        started.append(job.attempt)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if job.value % 2:
                raise OSError("the connection was closed") from None
            raise

    await store.txn(success=[queue.put_op(number) for number in range(12)])
    for _ in range(3):
        started.clear()
        task = asyncio.create_task(queue.work(hang, stop_s=stop_s))
        await wait_until(lambda: len(started) == 12, "all jobs have started")
        if stop_s:
            task.cancel()
            await asyncio.sleep(0)
        await cancel_and_wait(task)
        assert (set(started), await queue.counts()) == ({0}, (12, 0, 0))


def test_closing_blocking_client_waits_for_running_jobs(tmp_path: Path) -> None:
    started = threading.Event()

    def handler(txn: SyncTransaction, job: TypedJob[int]) -> None:
        with kv.outside(), kv.watch(prefix="_queue/jobs/worker/owner/", puts=False) as releases:
            started.set()
            next(releases)
        assert kv.get("the client") is None
        txn.add("effects", 1)

    with kvstore.open_embedded_sync(tmp_path) as kv:
        queue = kv.queue("jobs", int)
        queue.put(1)
        threading.Thread(target=queue.work, args=[handler], daemon=True).start()
        assert started.wait(PATIENCE_S)
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert [record.key for record in kv.scan(b"\0", b"")] == [b"effects"]


PROGRAM = """
import asyncio, os, signal, sys, kvstore

def blocking(txn, job):
    with kv.outside(), kv.watch(prefix="_queue/a/worker/owner/", puts=False) as releases:
        os.kill(os.getpid(), signal.SIGTERM)
        next(releases)
    txn.add("effects", 1)

async def main():
    async def handler(txn, job):
        while not (await kv.range(prefix="_queue/b/worker/", level="local")).records:
            await asyncio.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)
        while (await kv.range(prefix="_queue/b/worker/", level="local")).records:  # the other worker exits first
            await asyncio.sleep(0.01)
        txn.add("effects", 1)

    async with kvstore.open_embedded(sys.argv[1]) as kv:
        await kv.queue("a", int).put(1)
        await asyncio.gather(kv.queue("a", int).work(handler), kv.queue("b", int).work(handler))

if sys.argv[2] == "asyncio":
    asyncio.run(main())
else:
    with kvstore.open_embedded_sync(sys.argv[1]) as kv:
        kv.queue("a", int).put(1)
        kv.queue("a", int).work(blocking)
"""


@pytest.mark.parametrize("style", ["asyncio", "blocking"])
def test_sigterm_terminates_process_after_jobs_finish(tmp_path: Path, style: str) -> None:
    process = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, style], timeout=PATIENCE_S, check=False)
    assert process.returncode == -signal.SIGTERM
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert (kv.get("effects") is not None, kv.queue("a", int).counts()) == (True, (0, 0, 0))


# --- crashes ----------------------------------------------------------------------------------------------------------


class Supervisor:
    """Restarts a worker after each simulated crash.

    A job whose subject starts with `deadly` crashes its worker, after giving other jobs time to start.
    """

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self.crashes = 0

    async def run_forever(self) -> None:
        while True:
            await self._run_until_crash()
            self.crashes += 1

    async def _run_until_crash(self) -> None:
        client: Any = FailingClient(self._store)
        died = asyncio.Event()

        async def handler(run: JobRun) -> None:
            if run.job.subject.startswith("deadly"):
                await asyncio.sleep(0.03)
                client.failing = ("txn", "put")  # like a crashed process, it writes nothing more
                died.set()
                await asyncio.Event().wait()
            await asyncio.sleep(0.05 if run._mark is None or run._mark.value == b"many" else 0)
            await counting_handler(run)

        async with run_workers(Worker(client, QUEUE, {"kind": handler}, stop_s=0)):
            await died.wait()


@pytest.mark.parametrize(
    ("attempts_max", "good_jobs", "poison_jobs", "workers"),
    [(3, 10, 1, 1), (1, 10, 2, 1), (1, 10, 2, 3), (1, 100, 1, 1)],
)
async def test_only_job_that_crashes_worker_is_dead_lettered(
    store: kvstore.Client,
    monkeypatch: pytest.MonkeyPatch,
    attempts_max: int,
    good_jobs: int,
    poison_jobs: int,
    workers: int,
) -> None:
    monkeypatch.setattr(QUEUE, "attempts_max", attempts_max)
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    supervisor = Supervisor(store)
    poison_subjects = [f"deadly {number}" for number in range(poison_jobs)]
    await put(store, "kind", [*range(good_jobs), *poison_subjects])
    tasks = [asyncio.create_task(supervisor.run_forever()) for _ in range(workers)]
    try:
        await wait_until_drained(store)
    finally:
        await asyncio.gather(*map(cancel_and_wait, tasks))
    assert [(letter.job.subject, letter.code) for letter in await list_dead_letters(store)] == [
        (subject, "interrupted") for subject in poison_subjects
    ]
    assert [record.value async for record in store.scan(prefix=DONE_PREFIX)] == [b"1"] * good_jobs
    assert workers > 1 or supervisor.crashes <= poison_jobs * (attempts_max + 2 + (good_jobs > 32))


async def test_suspect_runs_alone_and_shutdown_does_not_count_as_crash(store: kvstore.Client) -> None:
    started_jobs: list[int] = []

    async def hang(txn: Transaction, job: TypedJob[int]) -> None:
        started_jobs.append(job.value)
        await asyncio.Event().wait()

    async def assert_runs_alone(txn: Transaction, job: TypedJob[int]) -> None:
        started_jobs.append(job.value)
        await txn.get("something")
        assert started_jobs == [job.value]
        started_jobs.clear()

    client: Any = FailingClient(store)
    queue = store.queue("jobs", int, attempts_max=1)
    await store.txn(success=[queue.put_op(number) for number in range(11)])
    async with run_typed_worker(kvstore.TypedQueue(client, queue._layout), hang):
        await wait_until(lambda: len(started_jobs) == 11, "all jobs have started")
        client.failing = ("txn", "put")
    for _ in range(2):
        started_jobs.clear()
        async with run_typed_worker(queue, hang):
            await wait_until(lambda: started_jobs, "a suspect has started")
        assert len(started_jobs) == 1
    started_jobs.clear()
    async with run_typed_worker(queue, assert_runs_alone):
        await wait_for_counts(queue, 0, 0, 0)
    assert await count_keys(store, b"_queue/") == 0


async def put_suspect(store: kvstore.Client, queue: unstable.Queue) -> None:
    await store.txn(success=[queue.write(unstable.Job("suspect", "a", 0, 0, attempt=1, code="interrupted"))])


async def test_suspect_is_isolated_from_other_queues_in_process(store: kvstore.Client) -> None:
    other = unstable.Queue(b"other/", partitions=1)
    gated_handler = GatedHandler()
    events = list[str]()

    async def suspect_handler(run: JobRun) -> None:
        events.append(f"begins after {await count_keys(store, DONE_PREFIX)}")
        await put(store, "short", "b")
        await wait_until(lambda: worker.oldest_due_ms or "short" in events, "the other worker has seen its job")
        events.append("ends")
        await run.finish()

    async def short_handler(run: JobRun) -> None:
        events.append("short")
        await run.finish()

    worker, second = (
        Worker(store, QUEUE, {"long": gated_handler, "short": short_handler}),
        Worker(store, other, {"suspect": suspect_handler}),
    )
    async with run_workers(worker, second):
        await put(store, "long", "a")
        await wait_until(lambda: gated_handler.started and second.is_working, "the long job has started")
        await put_suspect(store, other)
        await wait_until(lambda: second.oldest_due_ms is not None, "the suspect is due")
        gated_handler.release.set()
        await wait_until(lambda: len(events) == 3, "all jobs have run")
    assert events == ["begins after 1", "ends", "short"]


async def test_overlapping_long_jobs_do_not_starve_suspect(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.client.queue.suspects.Gate.is_long", lambda *_: True)
    started: list[JobRun] = []

    async def long_handler(run: JobRun) -> None:
        started.append(run)
        await put(store, "long", [len(started)])
        await asyncio.sleep(0.1)  # overlap with the next job
        await run.finish()

    async with worker_pool(store, long=long_handler, suspect=counting_handler):
        await put(store, "long", [0])
        await wait_until(lambda: started, "a long job has started")
        await put_suspect(store, QUEUE)
        await wait_for_key_count(store, DONE_PREFIX, 1)


async def test_backlog_costs_one_transaction_per_job_after_restart(store: kvstore.Client) -> None:
    await put(store, "kind", range(100))
    gated_handler = GatedHandler()
    async with worker_pool(store, kind=gated_handler):
        await wait_until(lambda: len(gated_handler.started) == 100, "all jobs have started")
    requests = record_requests(store)
    async with worker_pool(store, kind=counting_handler):
        await wait_until_drained(store)
        sizes = Counter(
            (len(request.compare), len(request.success)) for request in requests if isinstance(request, kvstore.Txn)
        )
    assert (sizes.pop((2, 3)), sizes.total()) == (100, 1)  # the extra transaction claims the partitions


# --- conflicts --------------------------------------------------------------------------------------------------------


async def test_slow_handler_fails_on_repeated_conflicts_without_taking_intent(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("kvstore.client.transactions.intents.HOLD_MS_MAX", 5)
    monkeypatch.setattr("kvstore.client.queue.attempts._SLOW_HANDLER_THRESHOLD_S", 0.005)
    intent_calls: list[object] = []
    acquire_intent: Callable[..., Awaitable[bool]] = RetryState._acquire_intent

    def record_intent(*arguments: object) -> Awaitable[bool]:
        intent_calls.append(arguments)
        return acquire_intent(*arguments)

    monkeypatch.setattr(RetryState, "_acquire_intent", record_intent)
    queue = store.queue("jobs", int, attempts_max=2, pause_min_s=0)
    attempts = list[int]()

    async def handler(txn: Transaction, job: TypedJob[int]) -> None:
        attempts.append(job.attempt)
        await txn.get("busy")
        with store.outside():
            await store.add("busy", 1)
        await asyncio.sleep(0.01)

    await queue.put(1)
    async with run_typed_worker(queue, handler):
        await wait_for_counts(queue, 0, 0, 1)
    (letter,) = [letter async for letter in queue.dead_letters()]
    assert (attempts, intent_calls, letter.code) == ([0, 0, 0, 1, 1, 1], [], "conflict")
    assert caplog.text.count("repeated conflicts") == 2


async def test_finish_retries_are_bounded(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def retry_forever(run: JobRun) -> None:
        while not await run.finish([kvstore.present("nothing")]):
            pass

    monkeypatch.setattr(QUEUE, "attempts_max", 1)
    await put(store, "kind", "a")
    async with worker_pool(store, kind=retry_forever):
        await wait_until_drained(store)
    assert [letter.code for letter in await list_dead_letters(store)] == ["conflict"]


# --- unhealthy workers ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("failing", "code"),
    [*(((call,), "timeout") for call in ("watch", "page", "scan")), (("txn", "put"), "access_denied")],
)
async def test_unhealthy_worker_releases_partitions_until_it_recovers(
    store: kvstore.Client, failing: tuple[str, ...], code: str
) -> None:
    ahead_ms = 0
    client: Any = FailingClient(store, code)

    def fast_clock_ms() -> int:
        nonlocal ahead_ms
        ahead_ms += 100 if client.failing else 0
        return QUEUE.clock_ms() + ahead_ms

    worker = Worker(client, unstable.Queue(QUEUE.prefix, clock_ms=fast_clock_ms), {"kind": counting_handler})
    async with worker_pool(store, kind=counting_handler):
        await wait_for_key_count(store, OWNERS_PREFIX, 16)
        client.failing = () if code == "access_denied" else failing
        async with run_workers(worker):
            await (
                wait_for_shares(store, 8, 8)
                if code == "access_denied"
                else wait_for_key_count(store, MEMBERS_PREFIX, 2)
            )
            client.failing = failing
            await put(store, "kind", range(50))
            await wait_until_drained(store)
            await wait_until(
                lambda: worker.oldest_due_ms and not (worker.is_working or worker.share), "the worker has left"
            )
            await wait_for_shares(store, 16)
            client.failing = ()
            await wait_for_shares(store, 8, 8)
            await wait_until(lambda: worker.is_working and worker.oldest_due_ms is None, "no lag")


async def test_worker_is_unhealthy_if_watches_fail_once_established(
    store: kvstore.Client, caplog: pytest.LogCaptureFixture
) -> None:
    client: Any = FailingClient(store)
    client.failing = ("events",)
    now_ms = 1000
    worker = Worker(
        client, unstable.Queue(QUEUE.prefix, partitions=1, clock_ms=lambda: now_ms), {"kind": counting_handler}
    )
    async with run_workers(worker):
        await wait_until(lambda: "job watch failed" in caplog.text, "a failure")
        now_ms = 9000
        await wait_until(lambda: "worker is unhealthy" in caplog.text, "the worker reports that it is unhealthy")
