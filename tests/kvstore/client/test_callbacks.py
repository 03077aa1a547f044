"""Callbacks whose body would never run are rejected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from tests.kvstore.client.queue.workers import run_typed_worker, wait_for_key_count


def generator(*_: object) -> Iterator[None]:
    yield


async def async_generator(*_: object) -> AsyncIterator[None]:
    yield


class GeneratorObject:
    __call__ = generator


generators = pytest.mark.parametrize("callback", [generator, async_generator, partial(generator), GeneratorObject()])


@generators
def test_blocking_client_rejects_generators(tmp_path: Path, callback: Any) -> None:
    with kvstore.open_embedded_sync(tmp_path / "store") as kv:
        for call in (
            lambda: kv.queue("jobs", int).work(callback),
            lambda: kv.run_transaction(callback),
            lambda: kv.run_transaction(lambda txn: callback(txn, 1)),
            lambda: kv.lease(5, on_lost=callback).__enter__(),
            lambda: kv.lock("lock", on_lost=callback).__enter__(),
            lambda: kv.backup(tmp_path / "backup", progress=callback),
        ):
            with pytest.raises(TypeError, match="remove `yield`"):
                call()


@generators
async def test_asyncio_client_rejects_generators(tmp_path: Path, callback: Any) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        for call in (kv.queue("jobs", int).work, kv.run_transaction):
            with pytest.raises(TypeError, match="remove `yield`"):
                await call(callback)


@pytest.mark.parametrize(
    "handler", [lambda txn, job: generator(job), lambda txn, job: (txn.delete(key) for key in "ab")]
)
def test_job_fails_if_its_handler_wraps_a_generator(tmp_path: Path, handler: Any) -> None:
    with ThreadPoolExecutor() as threads, kvstore.open_embedded_sync(tmp_path) as kv:
        queue = kv.queue("jobs", int, attempts_max=1)
        operation = queue.put_op(1)
        revision = kv.txn(success=[operation]).revision
        threads.submit(queue.work, handler)
        threads.submit(next, kv.watch(operation.key, from_revision=revision + 1)).result(PATIENCE_S)
        [letter] = queue.dead_letters()
        assert "remove `yield`" in letter.detail


@pytest.mark.parametrize("callback", [generator, async_generator, partial(asyncio.sleep, 0)])
async def test_job_fails_if_an_async_wrapper_never_runs_its_handler(tmp_path: Path, callback: Any) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        queue = kv.queue(b"q/", int, attempts_max=1)
        await queue.put(1)
        async with run_typed_worker(queue, lambda txn, job: asyncio.to_thread(callback)):
            await wait_for_key_count(kv, b"q/job/", 0)
        assert ["handler returned a" in letter.detail async for letter in queue.dead_letters()] == [True]


@pytest.mark.parametrize(
    "use", [lambda txn: txn.get("a"), lambda txn: txn.delete("a"), lambda txn: txn.append("a", "")]
)
def test_body_that_used_its_transaction_may_return_a_generator(tmp_path: Path, use: Any) -> None:
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert list(kv.run_transaction(lambda txn: generator(use(txn)))) == [None]


def test_transaction_may_return_a_generator_expression(tmp_path: Path) -> None:
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert list(kv.run_transaction(lambda txn: (record for record in [txn.get("missing")]))) == [None]
