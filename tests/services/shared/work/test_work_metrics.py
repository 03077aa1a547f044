from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

import kvstore
from bench.rig import patience
from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import WorkerProcess, command
from kvstore import Again, Park, unstable
from kvstore.client.queue.worker import LEASE_TTL_S
from kvstore.unstable import JobRun
from services.shared.http.in_flight import STATE
from services.shared.serving.app import create_monitoring_app
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.telemetry.metrics import Metrics
from services.shared.work import jobs
from services.shared.work.jobs import queue_of
from services.shared.work.metrics import WorkMetrics
from services.shared.work.worker import Handler, Worker
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

KINDS = ("kind", "other")
CODES = ("provider_unknown", "void_refused", "store_refused", "unreadable")


class WorkerHarness:
    """A worker, and the application that serves its metrics."""

    def __init__(self, store: kvstore.Client, handler: Handler, lease_s: float = LEASE_TTL_S) -> None:
        self.registry = CollectorRegistry()
        handlers = dict.fromkeys(KINDS, handler)
        self.metrics = WorkMetrics(self.registry, handlers, CODES)
        self.worker = Worker(store, queue_of(Service.ORDERS), handlers, metrics=self.metrics, lease_s=lease_s, stop_s=0)
        self.app = create_monitoring_app(
            store, metrics=Metrics(self.registry), readiness_error=lambda: self.worker.readiness_error
        )

    def client(self) -> TestClient[aiohttp.web.Request, aiohttp.web.Application]:
        return TestClient(TestServer(self.app))

    @asynccontextmanager
    async def run_worker(self) -> AsyncIterator[None]:
        task = asyncio.create_task(self.worker.run())
        try:
            yield
        finally:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    def value(self, name: str, **labels: str) -> float:
        return self.registry.get_sample_value(name, labels) or 0.0

    def ended_count(self, outcome: str, code: str = "", kind: str = "kind") -> float:
        return self.value("jobs_ended_total", kind=kind, outcome=outcome, code=code)


async def finish(run: JobRun) -> None:
    assert await run.finish()


def samples(text: str) -> Iterator[tuple[str, dict[str, str], float]]:
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            yield sample.name, sample.labels, sample.value


async def test_every_job_outcome_is_counted_with_its_code(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "pause_min_s", 0.001)
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "attempts_max", 2)

    async def handler(run: JobRun) -> None:
        match run.job.subject:
            case "parked":
                raise Park("void_refused", "no")
            case "again" if run.job.attempt == 0:
                raise Again("provider_unknown")
            case "exhausted" | "dropped":
                raise Again("provider_unknown")
            case "refused":
                await run.finish(success=[kvstore.Add(b"n", -1, min=0)])
            case "unheard-of":
                raise Park("somebody's own code", "no")
            case _:
                await finish(run)

    harness = WorkerHarness(store, handler)
    await store.put(jobs.queue_of(Service.ORDERS).key("kind", "unread", 1), b"nonsense")
    names = ("done", "parked", "again", "exhausted", "refused", "unheard-of")
    async with harness.run_worker():
        await store.txn(
            success=[
                *(jobs.put(Service.ORDERS, "kind", name) for name in names),
                jobs.put(Service.ORDERS, "kind", "dropped", once=True),
            ]
        )
        await store.txn(success=[jobs.put(Service.ORDERS, "nobodys", "a")])

        async def is_queue_empty() -> bool:
            return (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix, count_only=True)).count == 0

        await until(is_queue_empty, PATIENCE_S, "the queue to drain", poll_s=0.01)
        await patience.until(lambda: harness.value("jobs_running") == 0)
    assert harness.ended_count("finished") == 2  # "done" and "again"
    assert harness.ended_count("retried", "provider_unknown") == 2  # "again" and "exhausted"
    assert harness.ended_count("retried", "store_refused") == 1
    assert harness.ended_count("parked", "void_refused") == 1
    assert harness.ended_count("parked", "provider_unknown") == 1
    assert harness.ended_count("parked", "store_refused") == 1
    assert harness.ended_count("parked", "unreadable") == 1
    assert harness.ended_count("dropped", "provider_unknown") == 1
    # Unknown codes and kinds do not become labels.
    assert harness.ended_count("parked", "(other)") == 1
    assert harness.ended_count("parked", "(other)", kind="(other)") == 1
    assert harness.value("jobs_taken_total", kind="kind") == 11
    assert harness.value("jobs_taken_total", kind="(other)") == 1
    text = await scrape(harness)
    labels = [labels for name, labels, _ in samples(text) if name == "jobs_ended_total"]
    assert {label["kind"] for label in labels} == {*KINDS, "(other)"}
    assert {label["code"] for label in labels} <= {*CODES, "(other)", ""}


async def scrape(harness: WorkerHarness) -> str:
    async with harness.client() as client:
        response = await client.get("/metrics")
        assert response.status == 200
        assert response.content_type == "text/plain"
        return await response.text()


async def test_handler_that_exits_counts_as_a_failure(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "attempts_max", 1)

    async def exiting_handler(run: JobRun) -> None:
        raise SystemExit(2)

    harness = WorkerHarness(store, exiting_handler)
    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
    async with harness.run_worker():
        await patience.until(lambda: harness.ended_count("parked", "(other)") == 1)


async def test_dead_letter_counters_are_initialised_to_zero(store: kvstore.Client) -> None:
    harness = WorkerHarness(store, finish)
    counters = {
        (labels["kind"], labels["code"]): value
        for name, labels, value in samples(await scrape(harness))
        if name == "jobs_ended_total" and labels["outcome"] == "parked"
    }
    assert counters == {(kind, code): 0.0 for kind in (*KINDS, "(other)") for code in (*CODES, "(other)")}


async def test_lag_measures_the_oldest_due_job(store: kvstore.Client) -> None:
    release = asyncio.Event()
    started_count = 0

    async def blocking_handler(run: JobRun) -> None:
        nonlocal started_count
        started_count += 1
        await release.wait()
        await finish(run)

    harness = WorkerHarness(store, blocking_handler)
    assert harness.value("jobs_lag_seconds") == 0.0
    due_ms = now_ms() - 60_000
    # The lag of an immediate job is its age. A job that is not due yet has no lag.
    await store.txn(
        success=[
            jobs.put(Service.ORDERS, "kind", "late", due_ms=due_ms),
            jobs.put(Service.ORDERS, "kind", "at-once", once=True),
            jobs.put(Service.ORDERS, "kind", "later", due_ms=now_ms() + 3_600_000),
        ]
    )
    async with harness.run_worker():
        await patience.until(lambda: started_count == 2)
        assert harness.value("jobs_running") == 2
        lag_s = harness.value("jobs_lag_seconds")
        assert 0.0 <= lag_s < 60.0  # measured from creation, because the job could not have run earlier
        release.set()
        await patience.until(lambda: harness.ended_count("finished") == 2)
        await patience.until(lambda: harness.value("jobs_lag_seconds") == 0.0)
        assert harness.value("jobs_running") == 0
        release.clear()
        await store.txn(success=[jobs.queue_of(Service.ORDERS).write(unstable.Job("kind", "old", due_ms, due_ms))])
        await patience.until(lambda: started_count == 3)
    # The lag metric still includes the overdue job after the worker's lease has ended.
    assert harness.value("jobs_lag_seconds") >= 60.0


async def test_lost_lease_and_interrupted_jobs_are_counted(store: kvstore.Client) -> None:
    started = asyncio.Event()
    may_finish = False

    async def blocking_handler(run: JobRun) -> None:
        started.set()
        if not may_finish:
            await asyncio.get_running_loop().create_future()
        await finish(run)

    harness = WorkerHarness(store, blocking_handler, lease_s=2.0)
    async with harness.run_worker():
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
        await started.wait()
        assert harness.worker.readiness_error == ""
        [lease] = {record.lease async for record in store.scan(prefix=jobs.queue_of(Service.ORDERS).workers_prefix)}
        may_finish = True
        await store.revoke_lease(lease)
        await patience.until(lambda: harness.ended_count("finished") == 1)
    assert harness.value("worker_leases_lost_total") == 1
    assert harness.ended_count("interrupted") == 1
    assert harness.value("jobs_taken_total", kind="kind") == 2
    assert harness.value("jobs_running") == 0


async def test_worker_is_ready_only_while_it_holds_a_lease(store: kvstore.Client) -> None:
    harness = WorkerHarness(store, finish)
    async with harness.client() as client:

        async def is_ready() -> bool:
            return (await client.get("/readyz")).status == 200

        assert (await client.get("/livez")).status == 200
        await problem(await client.get("/readyz"), 503, "store_unavailable")
        async with harness.run_worker():
            await until(is_ready, PATIENCE_S, "the worker to become ready", poll_s=0.01)
            harness.app[STATE].stopping = True
            await problem(await client.get("/readyz"), 503, "shutting_down")
            harness.app[STATE].stopping = False
        await problem(await client.get("/readyz"), 503, "store_unavailable")
        await problem(await client.get("/v1/parked-jobs"), 404, "not_found")
        await problem(await client.post("/metrics"), 405, "method_not_allowed")


@pytest.mark.slow
async def test_worker_process_serves_metrics_and_rejects_a_public_address(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    listen = ("--metrics-port", str(port))
    async with (
        Cluster(tmp_path, nodes=1) as cluster,
        WorkerProcess(cluster.endpoints, tmp_path, *listen) as worker,
        aiohttp.ClientSession() as session,
    ):

        async def is_ready() -> bool:
            async with session.get(f"{url}/readyz") as response:
                return response.status == 200

        await until(is_ready, PATIENCE_S, "the worker to become ready")
        async with session.get(f"{url}/metrics") as response:
            names = {name for name, _, _ in samples(await response.text())}
        assert {"jobs_taken_total", "jobs_ended_total", "jobs_running", "jobs_lag_seconds"} <= names
        assert {"worker_leases_lost_total", "http_request_seconds_count"} <= names

        async def has_reconciled() -> bool:
            async with session.get(f"{url}/metrics") as response:
                return 'kind="reconcile",outcome="finished"} 2.0' in await response.text()

        await until(has_reconciled, PATIENCE_S, "both reconciliation jobs to finish")
        code, output = await command("worker", "--endpoints", cluster.endpoints, *listen)
        assert (code, "[address_in_use]" in output) == (1, True), output
        public = ("--metrics-host", "0.0.0.0", *listen)
        code, output = await command("worker", "--endpoints", cluster.endpoints, *public)
        assert (code, "[address_not_loopback]" in output, "--insecure" in output) == (1, True, True), output
        assert await worker.terminate() == 0


async def test_worker_without_a_store_is_live_but_not_ready(tmp_path: Path) -> None:
    unused_port, port = free_ports(2)
    async with (
        WorkerProcess(f"127.0.0.1:{unused_port}", tmp_path, "--metrics-port", str(port)) as worker,
        aiohttp.ClientSession() as session,
    ):
        async with session.get(f"http://127.0.0.1:{port}/livez") as response:
            assert response.status == 200
        async with session.get(f"http://127.0.0.1:{port}/readyz") as response:
            assert response.status == 503
            assert (await response.json(content_type=None))["code"] == "store_unavailable"
        assert await worker.terminate() == 0
