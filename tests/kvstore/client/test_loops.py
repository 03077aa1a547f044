"""Sharing a client across event loops, threads and forked processes."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import uvloop

import kvstore
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Client, SyncClient, Unavailable
from kvstore.protocol import codec
from kvstore.system import env
from tests.kvstore.client.processes import run_in_child
from tests.support.fakes.server import FakeCluster, FakeStore


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_global_client_works_with_one_loop_per_request(
    cluster: FakeCluster, run: Callable[[Awaitable[object]], object]
) -> None:
    kv = kvstore.connect(cluster.endpoints)
    for number in range(1, 4):
        assert run(kv.put(b"a", b"%d" % number)) == kvstore.PutResult(number, None)
        assert kv.revision == number, "the revision must carry over to the next loop"
        run(kv.get(b"a", level="local"))
        assert not cluster.fake.sessions, "the session must be closed with its loop"
    block_until(lambda: not cluster.nodes[0].connections)
    run(kv.close())
    with pytest.raises(Unavailable) as caught:
        run(kv.get(b"a"))
    assert caught.value.code == "closed"


def test_threads_with_separate_loops_share_client(cluster: FakeCluster) -> None:
    kv = kvstore.connect(cluster.endpoints)
    barrier = threading.Barrier(4)

    async def add() -> None:
        await kv.add(b"n", 1)
        barrier.wait(PATIENCE_S)  # until every loop is connected
        for _ in range(50):
            await kv.add(b"n", 1)

    with ThreadPoolExecutor(4) as pool:
        for future in [pool.submit(asyncio.run, add()) for _ in range(4)]:
            future.result(PATIENCE_S)
    assert cluster.fake.records[b"n"].value == b"204"
    assert max(cluster.fake.applied.values()) == 1


async def wait_for_disconnect(kv: Client) -> None:
    while kv._submitter.loop_state().pool.leader_ready:
        await asyncio.sleep(0.001)


def test_each_loop_opens_new_session_after_cluster_is_replaced(cluster: FakeCluster) -> None:
    kv = kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S)
    [node] = cluster.nodes
    with asyncio.Runner() as first, asyncio.Runner() as second:
        for runner in (first, second):
            runner.run(kv.put(b"a", b""))
        loop = node.loop
        asyncio.run_coroutine_threadsafe(node.stop(), loop).result(PATIENCE_S)
        cluster.ancestors = (cluster.cluster_id,)
        cluster.cluster_id, cluster.store = "restored", FakeStore()
        node.frames.clear()
        asyncio.run_coroutine_threadsafe(node.start(), loop).result(PATIENCE_S)
        for runner in (first, second):
            runner.run(wait_for_disconnect(kv))
            runner.run(kv.put(b"a", b""))
        writes = [frame for frame in node.frames if isinstance(frame, codec.Write)]
        assert sum(not write.session for write in writes) == 2
        assert len(node.writes) == 2, "the old cluster's session must not be reused"
        runner.run(kv.close())


def test_close_disconnects_on_all_loops(cluster: FakeCluster) -> None:
    kv = kvstore.connect(cluster.endpoints)
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(kv.put(b"a", b""), loop).result(PATIENCE_S)

    async def use_and_close() -> None:
        await kv.put(b"a", b"")
        await kv.close()

    asyncio.run(use_and_close())
    with pytest.raises(Unavailable) as caught:
        asyncio.run_coroutine_threadsafe(kv.put(b"a", b""), loop).result(PATIENCE_S)
    assert caught.value.code == "closed"
    assert not cluster.fake.sessions
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_embedded_store_closes_with_its_loop_and_can_be_reopened(tmp_path: Path) -> None:
    kv = kvstore.open_embedded(tmp_path)

    async def add() -> int:
        await kv.start()
        return (await kv.add(b"n", 1)).value

    assert [asyncio.run(add()) for _ in range(3)] == [1, 2, 3]
    with kvstore.open_embedded(tmp_path) as other:
        assert other.add(b"n", 1).value == 4


def test_closed_client_can_be_reopened(cluster: FakeCluster, tmp_path: Path) -> None:
    """FastAPI's `lifespan` opens and closes the client, and each `with TestClient(app)` runs the lifespan once."""

    async def lifespan(kv: kvstore.Client) -> None:
        async with kv:
            await kv.put(b"a", b"")

    for kv in (kvstore.connect(cluster.endpoints), kvstore.open_embedded(tmp_path / "a")):
        for _ in range(2):
            asyncio.run(lifespan(kv))
            with pytest.raises(Unavailable, match="`async with` or `with`"):
                asyncio.run(kv.put(b"a", b""))
        with kv as blocking:
            blocking.put(b"a", b"")
    for sync in (kvstore.connect_sync(cluster.endpoints), kvstore.open_embedded_sync(tmp_path / "b")):
        for _ in range(2):
            with sync:
                sync.put(b"a", b"")
            with pytest.raises(Unavailable, match="`async with` or `with`"):
                sync.put(b"a", b"")


async def test_store_cannot_be_reopened_while_closing(tmp_path: Path) -> None:
    kv = kvstore.open_embedded(tmp_path)
    async with kv:
        await kv.put(b"a", b"b")
        closing = asyncio.create_task(kv.close())
        await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="being closed"):
            await kv.start()
        await closing
    async with kv:
        assert await kv.get(b"a") is not None


def test_forked_child_opens_its_own_session(cluster: FakeCluster) -> None:
    async def use(kv: Client) -> None:
        await kv.add(b"n", 1)

    with SyncClient(lambda: kvstore.connect(cluster.endpoints)) as blocking:
        kv = kvstore.connect(cluster.endpoints)
        with asyncio.Runner() as runner:
            for _ in range(3):
                runner.run(use(kv))
                blocking.add(b"n", 1)
                run_in_child(lambda: blocking.add(b"n", 1))
                run_in_child(lambda: asyncio.run(use(kv)))
            runner.run(use(kv))
            blocking.add(b"n", 1)
    assert cluster.fake.records[b"n"].value == b"14"
    assert max(cluster.fake.applied.values()) == 1
    session_opens = [write for write in cluster.nodes[0].frames if isinstance(write, codec.Write) and not write.session]
    assert len(session_opens) == 8, "expected one session per client and per child"


def test_fork_during_first_call_in_another_thread_does_not_deadlock(cluster: FakeCluster) -> None:
    started = threading.Event()
    resume = threading.Event()

    def make_client() -> Client:
        started.set()
        assert resume.wait(PATIENCE_S)
        return kvstore.connect(cluster.endpoints)

    kv = SyncClient(make_client)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(kv.put, b"a", b"1")
        assert started.wait(PATIENCE_S)

        def work() -> None:
            resume.set()
            kv.put(b"b", b"2")

        run_in_child(work)
        resume.set()
        first.result(PATIENCE_S)
    kv.close()
    assert set(cluster.fake.records) == {b"a", b"b"}


def test_forked_child_cannot_use_embedded_store(tmp_path: Path) -> None:
    def use() -> None:
        with pytest.raises(kvstore.StartupError, match="forked from one that had opened"):
            kv.get(b"a")
        with pytest.raises(kvstore.StartupError, match="forked from one that had opened"):
            kvstore.open_embedded_sync(tmp_path / "other").get(b"a")

    with kvstore.open_embedded(tmp_path / "data") as kv:
        kv.put(b"a", b"1")
        run_in_child(use)
        kv.put(b"a", b"2")
    with kvstore.open_embedded(tmp_path / "data") as kv:
        record = kv.get(b"a")
        assert record is not None
        assert record.value == b"2"


def test_store_can_be_reopened_while_forked_child_is_alive(tmp_path: Path) -> None:
    """The child inherits the lock's file descriptor and must not keep the store locked."""
    kv = kvstore.open_embedded_sync(tmp_path)
    kv.put(b"a", b"")
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(write_fd)
        os.read(read_fd, 1)  # until the parent closes its end, or dies
        os._exit(0)
    kv.close()
    with kvstore.open_embedded(tmp_path) as kv:
        assert kv.get(b"a") is not None
    os.close(write_fd)
    os.close(read_fd)
    os.waitpid(child, 0)


def test_store_can_be_reopened_before_forked_child_is_scheduled(tmp_path: Path) -> None:
    """On a busy machine, the parent may reopen the store before the child has closed its copy of the lock."""
    kv = kvstore.open_embedded_sync(tmp_path)
    kv.put(b"a", b"")
    copies = [os.dup(lock) for lock in env._locks]
    kv.close()
    with kvstore.open_embedded(tmp_path) as kv:
        assert kv.get(b"a") is not None
    for copy in copies:
        os.close(copy)
