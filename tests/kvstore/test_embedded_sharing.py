"""Blocking and asyncio clients share an embedded store, across threads and event loops."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import uvloop
from fastapi import FastAPI
from fastapi.testclient import TestClient

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, SyncClient, Unavailable, embedded, work
from kvstore.server.node import ServerNode
from kvstore.system.env import SystemFiles


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """A directory that the test must leave unlocked, with no thread of its clients running."""
    threads = set(threading.enumerate())
    yield tmp_path
    release = SystemFiles().lock(str(tmp_path / "LOCK"))
    assert release is not None
    release()
    assert not [thread for thread in set(threading.enumerate()) - threads if thread.name.startswith("kvstore")]


def asyncio_client(path: Path) -> Client:
    return kvstore.open_embedded(path, timeout_s=PATIENCE_S)


def blocking_client(path: Path) -> SyncClient:
    return kvstore.open_embedded_sync(path, timeout_s=PATIENCE_S)


def in_thread(work: Callable[..., Any], *args: object) -> Any:
    """Run `work` in another thread, and block this one."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *args).result(PATIENCE_S)


def in_this_thread(work: Callable[..., Any], *args: object) -> Any:
    return work(*args)


@pytest.mark.parametrize("call", [in_thread, in_this_thread])
@pytest.mark.parametrize("blocking_closes_first", [False, True])
@pytest.mark.parametrize("blocking_opens_first", [False, True])
async def test_clients_open_and_close_in_any_order(
    path: Path, blocking_opens_first: bool, blocking_closes_first: bool, call: Callable[..., Any]
) -> None:
    blocking = blocking_client(path)
    if blocking_opens_first:
        call(blocking.get, b"n")
    kv = await asyncio_client(path)
    assert (await kv.add(b"n", 1)).value == 1
    assert call(blocking.add, b"n", 1).value == 2
    assert (await kv.get(b"n", b"")).value == b"2"
    if blocking_closes_first:
        call(blocking.close)
        assert (await kv.add(b"n", 1)).value == 3
        await kv.close()
    else:
        await kv.close()
        assert call(blocking.add, b"n", 1).value == 3
        call(blocking.close)


def counter_app(kv: Client, blocking: SyncClient, lifespan: Any = None) -> FastAPI:
    app = FastAPI(lifespan=lifespan)

    @app.post("/def")
    def add_blocking() -> int:
        return blocking.add(b"n", 1).value

    @app.post("/async")
    async def add_asyncio() -> int:
        return (await kv.add(b"n", 1)).value

    @app.post("/mixed")
    async def add_blocking_on_the_loop() -> int:
        return blocking.add(b"n", 1).value

    return app


@pytest.mark.parametrize("first", ["/def", "/async", "/mixed"])
def test_fastapi_endpoints_of_both_kinds_run_concurrently(path: Path, first: str) -> None:
    kv = asyncio_client(path)
    blocking = blocking_client(path)

    @asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
        async with kv:
            yield

    urls = [first, *["/def", "/async", "/mixed"] * 20]
    with TestClient(counter_app(kv, blocking, lifespan)) as http, ThreadPoolExecutor(6) as pool:
        counts = list(pool.map(lambda url: http.post(url).json(), urls))
    blocking.close()
    assert sorted(counts) == list(range(1, len(urls) + 1))


async def test_client_serves_one_loop_per_request_while_its_own_is_blocked(path: Path) -> None:
    blocking = blocking_client(path)
    async with asyncio_client(path) as kv:
        http = TestClient(counter_app(kv, blocking))
        assert [http.post(url).json() for url in ("/async", "/async", "/def", "/async")] == [1, 2, 3, 4]
        assert not any(channel.loop.is_closed() for channel in kv._embedded_connector._channels)
        assert (await kv.add(b"n", 1)).value == 5
    blocking.close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_loops_open_and_close_the_store_concurrently(path: Path, run: Callable[..., object]) -> None:
    async def add() -> None:
        async with asyncio_client(path) as kv:
            await kv.add(b"n", 1)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: run(add()), range(30)))
    with blocking_client(path) as blocking:
        assert blocking.get(b"n", b"").value == b"30"


def test_store_outlives_the_loop_that_opened_it(path: Path) -> None:
    with asyncio.Runner() as second:
        with asyncio.Runner() as first:
            first.run(asyncio_client(path).start())
            kv = asyncio_client(path)
            second.run(kv.start())
        assert second.run(kv.add(b"n", 1)).value == 1


def test_client_can_be_closed_on_another_loop(path: Path) -> None:
    kv = asyncio_client(path)
    with asyncio.Runner() as runner:
        runner.run(kv.start())
        asyncio.run(kv.close())
        assert not embedded._open_stores.get(str(path))


async def test_pending_writes_watches_and_expiry_survive_the_move(path: Path) -> None:
    async with asyncio_client(path) as kv, kv.watch(b"ticket") as events, asyncio.timeout(PATIENCE_S):
        await kv.put(b"ticket", b"", ttl=1)
        writes = [asyncio.ensure_future(kv.add(b"n", 1)) for _ in range(20)]
        await asyncio.sleep(0)
        with blocking_client(path) as blocking:
            blocking.add(b"n", 1)
        await asyncio.gather(*writes)
        assert (await kv.get(b"n", b"")).value == b"21"
        assert [(await anext(events)).record is None for _ in range(2)] == [False, True]


@pytest.mark.parametrize("steps", range(1, 40, 3))
@pytest.mark.parametrize("is_closing", [False, True])
async def test_blocking_call_interrupts_opening_or_closing(path: Path, is_closing: bool, steps: int) -> None:
    kv = asyncio_client(path)
    if is_closing:
        await kv.start()
    task = asyncio.create_task(kv.close() if is_closing else kv.start())
    for _ in range(steps):
        await asyncio.sleep(0)
    with blocking_client(path) as blocking:
        blocking.put(b"a", b"")
    await task
    await kv.close()


async def start_long_request(kv: Client, is_write: bool, monkeypatch: pytest.MonkeyPatch) -> asyncio.Future[Any]:
    """Return a request that the node has paused halfway."""
    await kv.put_many({b"key/%d" % number: b"" for number in range(2000)})
    monkeypatch.setattr(work, "SLICE_US", 100)
    request = asyncio.ensure_future(kv.delete_prefix(b"key/") if is_write else kv.range(prefix=b"key/", limit=2000))
    while not work.has_paused_job(kv._direct_reads._node_loop):
        assert not request.done()
        await asyncio.sleep(0)
    return request


@pytest.mark.parametrize("is_write", [False, True])
async def test_blocking_call_interrupts_a_long_request(
    path: Path, is_write: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with asyncio_client(path) as kv:
        request = await start_long_request(kv, is_write, monkeypatch)
        with blocking_client(path) as blocking:
            assert (blocking.get(b"key/7") is None) == is_write
        await request
        assert len((await kv.range(prefix=b"key/", limit=2000)).records) == (0 if is_write else 2000)


async def test_opening_raises_while_a_blocked_loop_holds_a_long_request(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with asyncio_client(path) as kv:
        request = await start_long_request(kv, True, monkeypatch)
        blocking = blocking_client(path)
        with monkeypatch.context() as patch:
            patch.setattr(embedded, "_MOVE_TIMEOUT_S", 0)
            with pytest.raises(Unavailable, match="event loop that is blocked"):
                in_thread(blocking.get, b"key/7")
        assert await asyncio.to_thread(blocking.get, b"key/7") is None
        await request
        blocking.close()


@pytest.fixture
def serving_threads(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of the threads in which a node has handled a request."""
    names: set[str] = set()
    handle = ServerNode.handle

    def record(*args: Any) -> None:
        names.add(threading.current_thread().name)
        handle(*args)

    monkeypatch.setattr(ServerNode, "handle", record)
    return names


async def test_asyncio_clients_on_one_loop_cross_no_thread(path: Path, serving_threads: set[str]) -> None:
    with blocking_client(path):
        pass
    serving_threads.clear()
    async with asyncio_client(path) as first, asyncio_client(path) as second:
        await asyncio.gather(first.put(b"a", b""), second.range(prefix=b"a"))
        assert "kvstore-client" not in [thread.name for thread in threading.enumerate()]
    assert serving_threads == {threading.current_thread().name}


def test_blocking_clients_run_in_the_thread_of_the_node(path: Path, serving_threads: set[str]) -> None:
    with blocking_client(path) as first, blocking_client(path) as second:
        first.put(b"a", b"")
        second.put(b"a", b"")
        assert [thread.name for thread in threading.enumerate()].count("kvstore-client") == 1
    assert serving_threads == {"kvstore-client"}
