"""Cleanup completes under repeated cancellation, such as that of anyio's cancel scopes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import Client, Transaction, TypedJob
from kvstore.client.transactions import intents
from tests.kvstore.client.processes import is_unlocked
from tests.kvstore.client.queue.workers import count_keys
from tests.support.fakes.server import FakeCluster

Work = Callable[[], Awaitable[object]]
Cancel = Callable[[Work, Work], Awaitable[None]]
GRACE_PERIOD_TARGET = "kvstore.system.cancellation.GRACE_PERIOD_S"
TTL_S = 10 * PATIENCE_S


async def cancel_with_scope(work: Work, ready: Work) -> None:
    """Run `work`, and cancel it through anyio when `ready` has returned."""
    async with anyio.create_task_group() as group:
        group.start_soon(work)
        await ready()
        group.cancel_scope.cancel()


async def cancel_repeatedly(work: Work, ready: Work) -> None:
    """Run `work`, and cancel it in each iteration of the event loop after `ready` has returned."""
    task = asyncio.ensure_future(work())
    await ready()
    while task.cancel():
        await asyncio.sleep(0)
    with suppress(asyncio.CancelledError):
        task.result()


each_cancel_style = pytest.mark.parametrize("cancel", [cancel_with_scope, cancel_repeatedly])


async def yield_to_loop(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def hold_forever(context: Any, entered: asyncio.Event) -> None:
    async with context:
        entered.set()
        await asyncio.Event().wait()


@pytest.fixture(autouse=True)
def _long_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GRACE_PERIOD_TARGET, PATIENCE_S)


async def test_fastapi_client_disconnect_releases_lock(kv: Client) -> None:
    from fastapi import FastAPI
    from fastapi.responses import StreamingResponse

    app = FastAPI()
    entered = asyncio.Event()

    async def lines() -> AsyncIterator[str]:
        yield "begun"
        await hold_forever(kv.lock("report", ttl_s=TTL_S), entered)

    async def receive() -> dict[str, str]:
        await entered.wait()
        return {"type": "http.disconnect"}

    app.add_route("/", lambda request: StreamingResponse(lines()))
    request = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
    await app(request, receive, lambda message: asyncio.sleep(0))
    async with kv.lock("report", wait_s=0):
        pass


@each_cancel_style
async def test_cancellation_at_any_point_releases_lock(kv: Client, cancel: Cancel) -> None:
    finished = asyncio.Event()

    async def hold() -> None:
        async with kv.lock("a", ttl_s=TTL_S):
            await asyncio.sleep(0)
        finished.set()

    count = 0
    while not finished.is_set():
        await cancel(hold, lambda: yield_to_loop(count))  # noqa: B023
        assert await count_keys(kv, b"_lock/") == 0, f"cancelled after {count} iterations"
        count += 1 + count // 10


@each_cancel_style
async def test_cancelled_candidate_leaves_election(kv: Client, cancel: Cancel) -> None:
    election = kv.election("a")
    async with election.campaign("first"), kv.watch(prefix="_lock/") as queue:
        await cancel(
            lambda: hold_forever(election.campaign("second", ttl_s=TTL_S), asyncio.Event()), lambda: anext(queue)
        )
        assert await count_keys(kv, b"_lock/") == 1


@each_cancel_style
async def test_cancellation_revokes_lease(kv: Client, cancel: Cancel) -> None:
    lease = kv.lease(TTL_S)
    entered = asyncio.Event()
    await cancel(lambda: hold_forever(lease, entered), entered.wait)
    with pytest.raises(kvstore.Refused, match="lease_not_found"):
        await kv.lease_status(lease.id)


@each_cancel_style
@pytest.mark.parametrize("is_established", [False, True])
async def test_cancellation_closes_watch(kv: Client, cancel: Cancel, is_established: bool) -> None:
    watch = kv.watch("a")
    entered = asyncio.Event()
    if is_established:
        await cancel(lambda: hold_forever(watch, entered), entered.wait)
    else:
        watch.standing = lambda: entered.wait()  # type: ignore[method-assign,assignment,return-value]
        await cancel(lambda: hold_forever(watch, entered), lambda: yield_to_loop(1))
    assert not kv._submitter.loop_state().streams


@each_cancel_style
async def test_cancellation_releases_write_intent(kv: Client, cancel: Cancel, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = itertools.count()
    has_intent = asyncio.Event()
    releases = list[object]()
    send_release = intents._send_release
    monkeypatch.setattr(intents, "_send_release", lambda *arguments: releases.append(send_release(*arguments)))

    async def body(txn: Transaction) -> None:
        await txn.get("a")
        txn.put("a", "mine")
        if next(attempts):
            has_intent.set()
            await asyncio.Event().wait()
        with kv.outside():
            await kv.put("a", "a conflict")

    await cancel(lambda: kv.run_transaction(body), has_intent.wait)
    assert len(releases) == 1


@each_cancel_style
async def test_cancelled_worker_releases_partitions_cleanly(kv: Client, cancel: Cancel) -> None:
    queue = kv.queue("jobs", int)
    started = asyncio.Event()
    await queue.put(1)
    await cancel(
        lambda: queue.work(lambda *_: hold_forever(kv.lock("a"), started), lease_s=TTL_S, stop_s=0), started.wait
    )
    assert await count_keys(kv, b"_lock/") == await count_keys(kv, b"_queue/jobs/worker/") == 0
    assert await count_keys(kv, b"_queue/jobs/begun/") <= 1, (
        "expected at most one in-progress marker, for the interrupted job"
    )
    assert await queue.counts() == (1, 0, 0)


async def test_cancel_scope_lets_running_jobs_finish(kv: Client) -> None:
    queue = kv.queue("jobs", int)
    started = asyncio.Event()

    async def handler(txn: Transaction, job: TypedJob[int]) -> None:
        with kv.outside():
            releases = kv.watch(prefix="_queue/jobs/worker/owner/", puts=False)
        async with releases:
            started.set()
            await anext(releases)  # the worker is stopping

    await queue.put(1)
    await cancel_with_scope(lambda: queue.work(handler, stop_s=PATIENCE_S), started.wait)
    assert await queue.counts() == (0, 0, 0)


@each_cancel_style
async def test_cancellation_closes_session_and_connections(cancel: Cancel) -> None:
    async with FakeCluster(1) as cluster:
        kv = kvstore.connect(cluster.endpoints)
        entered = asyncio.Event()
        await kv.put("a", "")
        connector: Any = kv._submitter.loop_state().pool.connector
        await cancel(lambda: hold_forever(kv, entered), entered.wait)
        assert not connector._open
        await until(lambda: not cluster.fake.sessions)


@each_cancel_style
async def test_cancellation_at_any_point_closes_embedded_store(tmp_path: Path, cancel: Cancel) -> None:
    finished = asyncio.Event()

    async def use() -> None:
        async with kvstore.open_embedded(tmp_path):
            await asyncio.sleep(0)
        finished.set()

    count = 0
    while not finished.is_set():
        await cancel(use, lambda: yield_to_loop(count))  # noqa: B023
        assert is_unlocked(tmp_path), f"cancelled after {count} iterations"
        count += 1 + 4 * count


def test_program_exit_does_not_interrupt_lock_release(tmp_path: Path) -> None:
    async def main() -> asyncio.Task[None]:
        kv = await kvstore.open_embedded(tmp_path)
        entered = asyncio.Event()
        task = asyncio.create_task(hold_forever(kv.lock("a", ttl_s=TTL_S), entered))
        await entered.wait()
        task.cancel()
        return task  # `asyncio.run` now cancels all tasks

    assert asyncio.run(main()).cancelled()
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert not kv.range(prefix="_lock/").records


async def test_hung_cleanup_is_abandoned_after_grace_without_spinning(
    kv: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    may_fail = asyncio.Event()
    spinning = list[bool]()
    scope: Any = anyio.CancelScope()

    async def hang(lease: int) -> None:
        await yield_to_loop(3)
        spinning.append(scope._cancel_handle is not None)  # anyio's callback that repeats the cancellation
        await may_fail.wait()
        raise kvstore.Unavailable("the disk hangs")

    monkeypatch.setattr(kv, "revoke_lease", hang)
    monkeypatch.setattr(GRACE_PERIOD_TARGET, 0.05)
    with scope:
        async with kv.lease(TTL_S):
            scope.cancel()
    assert scope.cancelled_caught
    may_fail.set()
    await until(lambda: "the disk hangs" in caplog.text)
    assert spinning == [False]
