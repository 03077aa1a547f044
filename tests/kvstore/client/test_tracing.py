from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest
from opentelemetry.trace import SpanKind, StatusCode

import kvstore
from bench.rig.patience import PATIENCE_S
from tests.kvstore.client.queue.workers import run_typed_worker, wait_until
from tests.kvstore.client.traces import Traces

JOB_SPAN = "process _queue/emails/"


@pytest.fixture
def traces() -> Traces:
    return Traces()


@pytest.fixture
def sync_kv(tmp_path: Path) -> Iterator[kvstore.SyncClient]:
    with kvstore.open_embedded_sync(tmp_path / "store") as kv:
        yield kv


async def test_spans_follow_the_conventions_and_contain_no_data(traces: Traces, tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        kvstore.instrument(kv, traces.provider)
        kvstore.instrument(kv, traces.provider)
        await kv.put("secret", "secret")
        with pytest.raises(kvstore.NotANumber):
            await kv.add("secret", 1)
    put, add = traces.finished()
    assert (put.name, put.kind, put.status.status_code) == ("Put", SpanKind.CLIENT, StatusCode.UNSET)
    assert add.status.status_code is StatusCode.ERROR
    assert add.attributes == {
        "db.system.name": "kvstore",
        "db.operation.name": "Add",
        "db.response.status_code": "not_a_number",
        "error.type": "not_a_number",
    }
    assert (add.events, add.status.description) == ((), None)
    assert "secret" not in put.to_json() + add.to_json()


def test_each_thread_has_its_own_parent_after_reopening(traces: Traces, sync_kv: kvstore.SyncClient) -> None:
    barrier = threading.Barrier(2, timeout=PATIENCE_S)

    def read(name: str) -> None:
        with traces.span(name):
            barrier.wait()
            sync_kv.get(name)

    kvstore.instrument(sync_kv, traces.provider)
    sync_kv.close()
    with sync_kv, ThreadPoolExecutor(2) as pool:
        list(pool.map(read, "ab"))
    assert traces.paths() == ["a", "a > Range", "b", "b > Range"]


def test_client_can_be_instrumented_before_it_is_opened(traces: Traces, tmp_path: Path) -> None:
    kvstore.instrument(client := kvstore.open_embedded(tmp_path / "store"), traces.provider)
    with client as kv:
        kv.put("a", "1")
    assert traces.paths() == ["Put"]


def test_around_request_works_on_a_blocking_client(sync_kv: kvstore.SyncClient) -> None:
    requests: list[object] = []

    def record(request: object) -> nullcontext[None]:
        requests.append(request)
        return nullcontext()

    sync_kv.around_request = record
    sync_kv.put("a", "1")
    assert requests == [kvstore.Put("a", "1")]


@pytest.mark.parametrize("is_worker_traced", [True, False])
async def test_each_attempt_continues_the_trace(traces: Traces, tmp_path: Path, is_worker_traced: bool) -> None:
    retried = asyncio.Event()

    async def send(txn: kvstore.Transaction, job: kvstore.TypedJob[str]) -> None:
        await txn.get("a")
        if job.attempt == 0:
            raise ValueError(job.value)
        retried.set()

    async with kvstore.open_embedded(tmp_path / "store") as kv, kvstore.open_embedded(tmp_path / "store") as other:
        kvstore.instrument(kv, traces.provider)
        with traces.span("request"):
            await kv.queue("emails", str).put("secret")
        worker = asyncio.create_task((kv if is_worker_traced else other).queue("emails", str, pause_min_s=0).work(send))
        await asyncio.wait_for(retried.wait(), PATIENCE_S)
        worker.cancel()
        await asyncio.wait([worker])
        assert await other.queue("emails", str).counts() == (0, 0, 0)
    errors = [(span.attributes or {}).get("error.type") for span in traces.finished() if span.name == JOB_SPAN]
    assert errors == (["internal", None] if is_worker_traced else [])
    assert traces.paths().count(f"request > {JOB_SPAN} > Range") == len(errors)
    roots = {span.name for span in traces.finished() if span.parent is None}
    assert roots <= {"request", "Delete", "Range"}, "the worker's lease requests should not be traced"
    assert not any("secret" in span.to_json() for span in traces.finished())


@pytest.mark.parametrize("action", ["replace", "cancel"])
async def test_superseded_job_is_not_an_error(traces: Traces, kv: kvstore.Client, action: str) -> None:
    kvstore.instrument(kv, traces.provider)
    emails = kv.queue("emails", str)
    started = asyncio.Event()
    resume = asyncio.Event()

    async def send(txn: kvstore.Transaction, job: kvstore.TypedJob[str]) -> None:
        started.set()
        await resume.wait()

    await emails.put_if_absent("a", "old")
    async with run_typed_worker(emails, send):
        await asyncio.wait_for(started.wait(), PATIENCE_S)
        assert await (emails.replace("a", "new") if action == "replace" else emails.cancel("a"))
        resume.set()
        await wait_until(lambda: any(span.name == JOB_SPAN for span in traces.finished()), "the job's span")
    assert {span.status.status_code for span in traces.finished()} == {StatusCode.UNSET}


def test_blocking_handler_continues_the_trace(traces: Traces, sync_kv: kvstore.SyncClient) -> None:
    emails = sync_kv.queue("emails", str)
    handled = threading.Semaphore(0)

    def send(txn: kvstore.SyncTransaction, job: kvstore.TypedJob[str]) -> None:
        with traces.span(job.value):
            txn.get("a")
        handled.release()

    emails.put("untraced")
    kvstore.instrument(sync_kv, traces.provider)
    with traces.span("request"), sync_kv.transaction() as txn:
        emails.within(txn).put("traced")
    with ThreadPoolExecutor(1) as pool, sync_kv:
        worker = pool.submit(emails.work, send)
        assert all(handled.acquire(timeout=PATIENCE_S) for _ in range(2))
    worker.result()
    assert {f"request > {JOB_SPAN} > traced > Range", f"{JOB_SPAN} > untraced > Range"} <= set(traces.paths())


FORK_SCRIPT = """
import os, sys, kvstore, pytest
kv = kvstore.connect_sync("127.0.0.1:1", timeout_s=0.01)
pytest.raises(kvstore.Unavailable, kv.get, "a")
assert "opentelemetry" not in sys.modules

from opentelemetry import trace
from tests.kvstore.client.traces import Traces
kvstore.instrument(kv)
trace.set_tracer_provider((traces := Traces()).provider)
if os.fork() == 0:
    pytest.raises(kvstore.Unavailable, kv.get, "a")
    print(*traces.paths(), flush=True)
    os._exit(0)
os.wait()
"""


def test_global_provider_is_loaded_lazily_and_survives_fork() -> None:
    result = subprocess.run([sys.executable, "-c", FORK_SCRIPT], capture_output=True, text=True, timeout=PATIENCE_S)
    assert result.stdout == "Range\n", result.stderr


def test_import_error_names_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "kvstore.client.spans", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ModuleNotFoundError, match=r"kvstore-raft\[otel\]"):
        kvstore.instrument(kvstore.connect("127.0.0.1:1"))
