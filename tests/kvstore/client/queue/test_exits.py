"""`KeyboardInterrupt` stops the worker. Anything else that a handler raises is a failed attempt."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Park
from kvstore.unstable import JobRun, Worker
from tests.kvstore.client.queue.workers import (
    DONE_PREFIX,
    QUEUE,
    count_keys,
    counting_handler,
    list_dead_letters,
    run_one_job,
    run_workers,
    wait_until_drained,
    worker_pool,
)

each_error = pytest.mark.parametrize(
    "error_factory",
    [
        lambda: SystemExit(2),
        GeneratorExit,
        BaseException,
        asyncio.CancelledError,
        lambda: BaseExceptionGroup("", [ValueError(), BaseExceptionGroup("", [SystemExit()])]),
    ],
    ids=lambda error_factory: type(error_factory()).__name__,
)


async def throw(error: BaseException) -> NoReturn:
    await asyncio.sleep(0)
    raise error


async def throw_in_task_group(error: BaseException) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(throw(error))
        group.create_task(throw(error)).cancel()


@each_error
@pytest.mark.parametrize(
    "call",
    [throw, throw_in_task_group, lambda error: asyncio.wait_for(throw(error), PATIENCE_S)],
    ids=["directly", "in a group", "in wait_for"],
)
async def test_base_exception_counts_as_failed_attempt(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, error_factory: Any, call: Any
) -> None:
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    monkeypatch.setattr(QUEUE, "attempts_max", 2)
    async with worker_pool(store, bad=lambda run: call(error_factory()), good=counting_handler):
        await store.txn(success=[QUEUE.put("bad", "a"), QUEUE.put("good", "b")])
        await wait_until_drained(store)
    assert [(letter.code, letter.job.attempt) for letter in await list_dead_letters(store)] == [("internal", 1)]
    assert await count_keys(store, DONE_PREFIX) == 1


@each_error
async def test_worker_survives_handler_error_during_cancellation(store: kvstore.Client, error_factory: Any) -> None:
    started = asyncio.Event()

    async def handler(run: JobRun) -> None:
        if not started.is_set():
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                raise error_factory()
        await counting_handler(run)

    async with worker_pool(store, kind=handler):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await asyncio.wait_for(started.wait(), PATIENCE_S)
        [member] = (await store.range(prefix=QUEUE.workers_prefix + b"member/")).records
        await store.revoke_lease(member.lease)
        await wait_until_drained(store)
    assert await count_keys(store, DONE_PREFIX) == 1


async def cancel_own_task(run: JobRun) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.Event().wait()


class UnprintableError(Exception):
    def __repr__(self) -> str:
        raise AttributeError


@pytest.mark.parametrize("handler", [cancel_own_task, lambda run: throw(UnprintableError())])
async def test_self_cancellation_or_broken_repr_counts_as_attempt(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, handler: Any
) -> None:
    monkeypatch.setattr(QUEUE, "attempts_max", 1)
    await run_one_job(store, handler)
    assert [letter.code for letter in await list_dead_letters(store)] == ["internal"]


@each_error
async def test_job_is_dead_lettered_if_hook_raises_base_exception(store: kvstore.Client, error_factory: Any) -> None:
    async def fail_permanently(run: JobRun) -> None:
        raise Park("hopeless", "")

    async with run_workers(
        Worker(store, QUEUE, {"kind": fail_permanently}, on_dead_letter=lambda *_: throw(error_factory()))
    ):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await wait_until_drained(store)
    assert [letter.code for letter in await list_dead_letters(store)] == ["hopeless"]


PROGRAM = """
import asyncio, signal, sys, kvstore

async def handler(txn, job):
    exec(compile(sys.argv[2], "handler", "exec"))

async def main():
    async with kvstore.open_embedded(sys.argv[1]) as kv:
        queue = kv.queue("jobs", int, attempts_max=1)
        await queue.put(1)
        working = asyncio.create_task(queue.work(handler))
        while "signal" in sys.argv[2] or not (await queue.counts()).dead:
            await asyncio.sleep(0.01)
        working.cancel()
        await asyncio.wait([working])

signal.signal(signal.SIGINT, signal.default_int_handler)
asyncio.new_event_loop().run_until_complete(main())  # unlike asyncio.run, this leaves SIGINT to Python
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "status", "dead"),
    [
        ("sys.exit(2)", 0, 1),
        ("raise KeyboardInterrupt", -signal.SIGINT, 0),
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT, 0),
        ("signal.raise_signal(signal.SIGTERM); sys.exit(2)", -signal.SIGTERM, 1),
    ],
)
def test_signals_stop_the_worker_but_sys_exit_does_not(tmp_path: Path, code: str, status: int, dead: int) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), code]
    process = subprocess.run(command, timeout=PATIENCE_S, check=False, capture_output=True, text=True)
    assert process.returncode == status, process.stderr
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert kv.queue("jobs", int).counts() == (1 - dead, 0, dead)
