"""Long-running jobs during rebalancing, shutdown, crashes, conflicts and worker failures."""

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
from kvstore import SyncTransaction, Transaction, TypedJob, unstable
from kvstore.client.transactions.intents import RetryState
from kvstore.unstable import JobRun, Worker
from tests.kvstore.client.queue.helpers import (
    DONE,
    QUEUE,
    all_done,
    becomes,
    count_becomes,
    count_of,
    counted,
    parked_in,
    running,
    working,
)
from tests.kvstore.client.queue.test_typed import counts_become
from tests.kvstore.client.queue.test_typed import working as working_on
from tests.kvstore.client.queue.test_workers import OWNERS, Held, put, requests_of, shares_become
from tests.support.patience import PATIENCE_S

MEMBERS = QUEUE.workers_prefix + b"member/"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.queue.suspects._LONG_RUN_MIN_S", 0.02)


class Broken:
    """A client proxy on which the methods named in `failing` raise an error."""

    def __init__(self, store: kvstore.Client, code: str = "unavailable") -> None:
        self._store = store
        self._error = kvstore.Refused if code == "access_denied" else kvstore.Unavailable
        self._code = code
        self.failing: tuple[str, ...] = ()

    def __getattr__(self, name: str) -> Any:
        if name in self.failing:
            raise self._error(f"{name} fails", code=self._code)
        return self._short_watch if name == "watch" and "events" in self.failing else getattr(self._store, name)

    def _short_watch(self, **options: Any) -> kvstore.Watch:
        watch = self._store.watch(**options)
        watch.revisions = lambda: self.events  # type: ignore[method-assign]  # fails once established
        return watch


async def stopped(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


# --- rebalancing ------------------------------------------------------------------------------------------------------


async def test_a_long_job_keeps_its_partition_and_holds_up_no_other_job(store: kvstore.Client) -> None:
    held = Held()
    async with working(store, long=held, short=counted):
        await put(store, "long", range(100))
        await becomes(lambda: len(held.begun) == 100, "all jobs have started")
        async with working(store, long=held, short=counted):
            await count_becomes(store, MEMBERS, 2)
            for done in (100, 200):
                await put(store, "short", range(done, done + 100))
                await count_becomes(store, DONE, done)
            assert len(held.begun) == 100
            held.release.set()
            await shares_become(store, 8, 8)
            await all_done(store)
    assert len(held.begun) == 100


async def test_idle_partitions_are_handed_over_first(store: kvstore.Client) -> None:
    held = Held()
    async with working(store, kind=held):
        await put(store, "kind", range(8))
        await becomes(lambda: len(held.begun) == 8, "all jobs have started")
        async with working(store, kind=held):
            await shares_become(store, 8, 8)
            held.release.set()
            await all_done(store)
    assert len(held.begun) == 8


# --- shutdown ---------------------------------------------------------------------------------------------------------


async def test_a_worker_that_stops_ends_its_jobs_and_frees_its_idle_partitions_at_once(store: kvstore.Client) -> None:
    held = Held()
    first = asyncio.create_task(Worker(store, QUEUE, {"kind": held}, stop_s=PATIENCE_S).run())
    await put(store, "kind", "a")
    await becomes(lambda: held.begun, "the job has started")
    first.cancel()
    async with working(store, kind=held):
        await shares_become(store, 1, 15)
        held.release.set()
        await asyncio.wait([first])
        assert (first.cancelled(), held.begun, await count_of(store, DONE)) == (True, ["a"], 1)


@pytest.mark.parametrize("stop_s", [0.0, PATIENCE_S])
async def test_a_job_that_a_stop_cuts_off_has_not_failed(store: kvstore.Client, stop_s: float) -> None:
    queue, begun = store.queue("jobs", int, attempts_max=1), list[int]()

    async def hangs(txn: Transaction, job: TypedJob[int]) -> None:
        begun.append(job.attempt)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if job.value % 2:
                raise OSError("the connection was closed") from None
            raise

    await store.txn(success=[queue.put_op(number) for number in range(12)])
    for _ in range(3):
        begun.clear()
        task = asyncio.create_task(queue.work(hangs, stop_s=stop_s))
        await becomes(lambda: len(begun) == 12, "all jobs have started")
        if stop_s:
            task.cancel()
            await asyncio.sleep(0)
        await stopped(task)
        assert (set(begun), await queue.counts()) == ({0}, (12, 0, 0))


def test_closing_a_blocking_client_lets_its_jobs_end(tmp_path: Path) -> None:
    has_begun = threading.Event()

    def handler(txn: SyncTransaction, job: TypedJob[int]) -> None:
        with kv.watch(prefix="_queue/jobs/worker/owner/", puts=False) as releases:
            has_begun.set()
            next(releases)
        assert kv.get("the client") is None
        txn.add("effects", 1)

    with kvstore.open_embedded_sync(tmp_path) as kv:
        queue = kv.queue("jobs", int)
        queue.put(1)
        threading.Thread(target=queue.work, args=[handler], daemon=True).start()
        assert has_begun.wait(PATIENCE_S)
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert [record.key for record in kv.scan(b"\0", b"")] == [b"effects"]


PROGRAM = """
import asyncio, os, signal, sys, kvstore

def blocking(txn, job):
    with kv.watch(prefix="_queue/a/worker/owner/", puts=False) as releases:
        os.kill(os.getpid(), signal.SIGTERM)
        next(releases)
    txn.add("effects", 1)

async def main():
    async def handler(txn, job):
        while not (await kv.range(prefix="_queue/b/worker/")).records:
            await asyncio.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)
        while (await kv.range(prefix="_queue/b/worker/")).records:  # the other worker exits first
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
def test_sigterm_ends_the_process_after_its_jobs(tmp_path: Path, style: str) -> None:
    ended = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, style], timeout=PATIENCE_S, check=False)
    assert ended.returncode == -signal.SIGTERM
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert (kv.get("effects") is not None, kv.queue("a", int).counts()) == (True, (0, 0, 0))


# --- crashes ----------------------------------------------------------------------------------------------------------


class Crashes:
    """Restarts a worker after each simulated crash.

    A job whose subject starts with `deadly` crashes its worker, after giving other jobs time to start.
    """

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self.count = 0

    async def keep_working(self) -> None:
        while True:
            await self._live()
            self.count += 1

    async def _live(self) -> None:
        client: Any = Broken(self._store)
        died = asyncio.Event()

        async def handler(run: JobRun) -> None:
            if run.job.subject.startswith("deadly"):
                await asyncio.sleep(0.03)
                client.failing = ("txn", "put")  # like a crashed process, it writes nothing more
                died.set()
                await asyncio.Event().wait()
            await asyncio.sleep(0.05 if run._mark is None or run._mark.value == b"many" else 0)
            await counted(run)

        async with running(Worker(client, QUEUE, {"kind": handler}, stop_s=0)):
            await died.wait()


@pytest.mark.parametrize(
    ("attempts_max", "good", "deadly", "workers"), [(3, 10, 1, 1), (1, 10, 2, 1), (1, 10, 2, 3), (1, 100, 1, 1)]
)
async def test_only_a_job_that_kills_its_workers_becomes_a_dead_letter(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, attempts_max: int, good: int, deadly: int, workers: int
) -> None:
    monkeypatch.setattr(QUEUE, "attempts_max", attempts_max)
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    crashes, guilty = Crashes(store), [f"deadly {number}" for number in range(deadly)]
    await put(store, "kind", [*range(good), *guilty])
    tasks = [asyncio.create_task(crashes.keep_working()) for _ in range(workers)]
    try:
        await all_done(store)
    finally:
        await asyncio.gather(*map(stopped, tasks))
    assert [(one.job.subject, one.code) for one in await parked_in(store)] == [(one, "interrupted") for one in guilty]
    assert [record.value async for record in store.scan(prefix=DONE)] == [b"1"] * good
    assert workers > 1 or crashes.count <= deadly * (attempts_max + 2 + (good > 32))


async def test_a_suspect_runs_alone_and_a_stop_does_not_make_it_guilty(store: kvstore.Client) -> None:
    begun: list[int] = []

    async def hangs(txn: Transaction, job: TypedJob[int]) -> None:
        begun.append(job.value)
        await asyncio.Event().wait()

    async def works(txn: Transaction, job: TypedJob[int]) -> None:
        begun.append(job.value)
        await txn.get("something")
        assert begun == [job.value]
        begun.clear()

    client: Any = Broken(store)
    queue = store.queue("jobs", int, attempts_max=1)
    await store.txn(success=[queue.put_op(number) for number in range(11)])
    async with working_on(kvstore.TypedQueue(client, queue._layout), hangs):
        await becomes(lambda: len(begun) == 11, "all jobs have started")
        client.failing = ("txn", "put")
    for _ in range(2):
        begun.clear()
        async with working_on(queue, hangs):
            await becomes(lambda: begun, "a suspect has started")
        assert len(begun) == 1
    begun.clear()
    async with working_on(queue, works):
        await counts_become(queue, 0, 0, 0)
    assert await count_of(store, b"_queue/") == 0


async def put_suspect(store: kvstore.Client, queue: unstable.Queue) -> None:
    await store.txn(success=[queue.write(unstable.Job("suspect", "a", 0, 0, attempt=1, code="interrupted"))])


async def test_a_suspect_runs_beside_no_job_of_another_queue_of_its_process(store: kvstore.Client) -> None:
    other, held, events = unstable.Queue(b"other/", partitions=1), Held(), list[str]()

    async def suspect(run: JobRun) -> None:
        events.append(f"begins after {await count_of(store, DONE)}")
        await put(store, "short", "b")
        await becomes(lambda: worker.oldest_due_ms or "short" in events, "the other worker has seen its job")
        events.append("ends")
        await run.finish()

    async def short(run: JobRun) -> None:
        events.append("short")
        await run.finish()

    worker, second = Worker(store, QUEUE, {"long": held, "short": short}), Worker(store, other, {"suspect": suspect})
    async with running(worker, second):
        await put(store, "long", "a")
        await becomes(lambda: held.begun and second.is_working, "the long job has started")
        await put_suspect(store, other)
        await becomes(lambda: second.oldest_due_ms is not None, "the suspect is due")
        held.release.set()
        await becomes(lambda: len(events) == 3, "all jobs have run")
    assert events == ["begins after 1", "ends", "short"]


async def test_long_jobs_that_keep_overlapping_do_not_keep_a_suspect_waiting(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.client.queue.suspects.Gate.is_long", lambda *_: True)
    begun: list[JobRun] = []

    async def long(run: JobRun) -> None:
        begun.append(run)
        await put(store, "long", [len(begun)])
        await asyncio.sleep(0.1)  # overlap with the next job
        await run.finish()

    async with working(store, long=long, suspect=counted):
        await put(store, "long", [0])
        await becomes(lambda: begun, "a long job has started")
        await put_suspect(store, QUEUE)
        await count_becomes(store, DONE, 1)


async def test_a_backlog_costs_one_transaction_for_each_job_also_after_a_stop(store: kvstore.Client) -> None:
    await put(store, "kind", range(100))
    held = Held()
    async with working(store, kind=held):
        await becomes(lambda: len(held.begun) == 100, "all jobs have started")
    requests = requests_of(store)
    async with working(store, kind=counted):
        await all_done(store)
        sizes = Counter((len(one.compare), len(one.success)) for one in requests if isinstance(one, kvstore.Txn))
    assert (sizes.pop((2, 3)), sizes.total()) == (100, 1)  # the extra transaction claims the partitions


# --- conflicts --------------------------------------------------------------------------------------------------------


async def test_repeated_conflicts_of_a_slow_handler_fail_the_attempt_and_hold_nobody_up(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("kvstore.client.transactions.intents.HOLD_MS_MAX", 5)
    monkeypatch.setattr("kvstore.client.queue.attempts._SLOW_S", 0.005)
    turns: list[object] = []
    acquire_intent: Callable[..., Awaitable[bool]] = RetryState._acquire_intent
    monkeypatch.setattr(
        RetryState, "_acquire_intent", lambda *arguments: turns.append(arguments) or acquire_intent(*arguments)
    )  # type: ignore[func-returns-value]
    queue, attempts = store.queue("jobs", int, attempts_max=2, pause_min_s=0), list[int]()

    async def handler(txn: Transaction, job: TypedJob[int]) -> None:
        attempts.append(job.attempt)
        await txn.get("busy")
        await store.txn(success=[kvstore.Add("busy", 1)])
        await asyncio.sleep(0.01)

    await queue.put(1)
    async with working_on(queue, handler):
        await counts_become(queue, 0, 0, 1)
    (letter,) = [letter async for letter in queue.dead_letters()]
    assert (attempts, turns, letter.code) == ([0, 0, 0, 1, 1, 1], [], "conflict")
    assert caplog.text.count("repeated conflicts") == 2


async def test_a_handler_cannot_try_to_finish_for_ever(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stubborn(run: JobRun) -> None:
        while not await run.finish([kvstore.present("nothing")]):
            pass

    monkeypatch.setattr(QUEUE, "attempts_max", 1)
    await put(store, "kind", "a")
    async with working(store, kind=stubborn):
        await all_done(store)
    assert [parked.code for parked in await parked_in(store)] == ["conflict"]


# --- unhealthy workers ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("failing", "code"),
    [*(((call,), "timeout") for call in ("watch", "range", "scan")), (("txn", "put"), "access_denied")],
)
async def test_a_worker_that_cannot_work_gives_its_share_away_until_it_can(
    store: kvstore.Client, failing: tuple[str, ...], code: str
) -> None:
    ahead_ms = 0
    client: Any = Broken(store, code)

    def hurried_ms() -> int:
        nonlocal ahead_ms
        ahead_ms += 100 if client.failing else 0
        return QUEUE.clock_ms() + ahead_ms

    worker = Worker(client, unstable.Queue(QUEUE.prefix, clock_ms=hurried_ms), {"kind": counted})
    async with working(store, kind=counted):
        await count_becomes(store, OWNERS, 16)
        client.failing = () if code == "access_denied" else failing
        async with running(worker):
            await (shares_become(store, 8, 8) if code == "access_denied" else count_becomes(store, MEMBERS, 2))
            client.failing = failing
            await put(store, "kind", range(50))
            await all_done(store)
            await becomes(
                lambda: worker.oldest_due_ms and not (worker.is_working or worker.share), "the worker has left"
            )
            await shares_become(store, 16)
            client.failing = ()
            await shares_become(store, 8, 8)
            await becomes(lambda: worker.is_working and worker.oldest_due_ms is None, "no lag")


async def test_watches_that_fail_as_soon_as_they_stand_do_not_count_as_working(
    store: kvstore.Client, caplog: pytest.LogCaptureFixture
) -> None:
    client: Any = Broken(store)
    client.failing, now_ms = ("events",), 1000
    worker = Worker(client, unstable.Queue(QUEUE.prefix, partitions=1, clock_ms=lambda: now_ms), {"kind": counted})
    async with running(worker):
        await becomes(lambda: "job watch failed" in caplog.text, "a failure")
        now_ms = 9000
        await becomes(lambda: "worker is unhealthy" in caplog.text, "the worker reports that it is unhealthy")
