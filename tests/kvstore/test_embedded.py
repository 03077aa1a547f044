from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, OutcomeUnknown, StartupError, Unavailable
from kvstore.embedded import EmbeddedClient, EmbeddedConnector
from kvstore.system.env import SystemFiles
from tests.cluster.programs.faulty_main import FullFiles
from tests.kvstore.suites.client_suite import KvFactory, value_of
from tests.kvstore.suites.lease_suite import LeaseSuite
from tests.kvstore.suites.lock_suite import LockSuite
from tests.kvstore.suites.watch_suite import WatchSuite

ROOT = Path(__file__).parents[2]


class TestEmbeddedStore(LeaseSuite, WatchSuite, LockSuite):
    @pytest.fixture
    async def kv_factory(self, tmp_path: Path) -> AsyncIterator[KvFactory]:
        store = kvstore.open_embedded(tmp_path / "data", timeout_s=PATIENCE_S)
        assert isinstance(store, EmbeddedClient)
        clients: list[Client] = []

        async def factory() -> Client:
            if not clients:
                clients.append(store)
            else:
                connector = EmbeddedConnector(store._embedded_connector.node)
                clients.append(await Client(("embedded",), connector=connector, timeout_s=PATIENCE_S))
            return clients[-1]

        async with store:
            yield factory
            for client in clients[1:]:
                await client.close()


async def test_acknowledged_writes_survive_reopening(tmp_path: Path) -> None:
    cluster_ids = set()
    for number in range(3):
        async with kvstore.open_embedded(tmp_path) as kv:
            assert (await kv.add(b"opened", 1)).value == number + 1
            cluster_ids.add((await kv.status()).cluster_id)
    assert len(cluster_ids) == 1


async def test_empty_store_and_log_of_a_closed_store_are_small(tmp_path: Path) -> None:
    def size_bytes(directory: Path) -> int:
        return sum(path.stat().st_blocks * 512 for path in directory.rglob("*"))

    values = {f"key/{number}": os.urandom(100_000) for number in range(20)}
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put("a", "")
        assert size_bytes(tmp_path / "wal") < 500_000
    assert size_bytes(tmp_path) < 1_000_000
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put_many(values)
    assert size_bytes(tmp_path / "wal") < 500_000
    async with kvstore.open_embedded(tmp_path) as kv:
        assert {record.key.decode(): record.value async for record in kv.scan(prefix="key/")} == values


async def test_store_with_a_missing_log_fails_to_open(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put(b"a", b"acknowledged")
    shutil.move(tmp_path / "wal", tmp_path / "elsewhere")
    for _ in range(2):
        with pytest.raises(StartupError) as caught:
            await kvstore.open_embedded(tmp_path)
        assert caught.value.code == "wal_damaged"
    shutil.move(tmp_path / "elsewhere", tmp_path / "wal")
    async with kvstore.open_embedded(tmp_path) as kv:
        assert await kv.get(b"a") is not None


async def test_store_opens_after_interrupted_creation(tmp_path: Path) -> None:
    """A store without META has never served a request, but its log is kept anyway."""
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put(b"a", b"")
    (tmp_path / "META").unlink()
    async with kvstore.open_embedded(tmp_path) as kv:
        assert await kv.get(b"a") is not None


async def test_clients_on_one_loop_share_a_store_until_the_last_closes(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "data")
    first, second = await asyncio.gather(*(kvstore.open_embedded(tmp_path / "data") for _ in range(2)))
    async with kvstore.open_embedded(tmp_path / "link") as third:
        await third.add(b"n", 1)
    await first.close()
    assert (await second.add(b"n", 1)).value == 2
    assert SystemFiles().lock(str(tmp_path / "data" / "LOCK")) is None, "the directory must still be locked"
    await asyncio.gather(second.close(), first.start())
    assert (await first.add(b"n", 1)).value == 3
    await first.close()
    release = SystemFiles().lock(str(tmp_path / "data" / "LOCK"))
    assert release is not None
    release()


async def test_error_explains_why_a_store_cannot_be_shared(tmp_path: Path) -> None:
    async def assert_rejected(opening: Awaitable[object], reason: str) -> None:
        with pytest.raises(StartupError, match=f"this process has already opened.*{reason}") as caught:
            await opening
        assert caught.value.code == "data_dir_in_use"

    path = tmp_path / "data"
    async with kvstore.open_embedded(path) as kv:
        await assert_rejected(kvstore.open_embedded(path, quota_bytes=10**9 + 1), "quota_bytes")
        path.rename(tmp_path / "elsewhere")
        await assert_rejected(kvstore.open_embedded(path), "deleted or replaced")
        (tmp_path / "elsewhere").rename(path)
        await kv.put(b"a", b"")


@pytest.mark.parametrize("path", [":memory:", "127.0.0.1:7421", "a:1,b:2", "kvstore://shop:secret@a:1"])
def test_address_is_rejected_as_a_directory(path: str) -> None:
    for open_store in (kvstore.open_embedded, kvstore.open_embedded_sync):
        with pytest.raises(StartupError, match="needs the path of a directory"):
            open_store(path)


async def test_store_in_use_error_suggests_a_cluster(tmp_path: Path) -> None:
    release = SystemFiles().lock(str(tmp_path / "LOCK"))
    assert release is not None
    with pytest.raises(StartupError, match="run a cluster") as caught:
        await kvstore.open_embedded(tmp_path)
    assert caught.value.code == "data_dir_in_use"
    release()
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put(b"a", b"")


async def test_using_a_store_that_is_not_open_raises(tmp_path: Path) -> None:
    store = kvstore.open_embedded(tmp_path)
    with pytest.raises(Unavailable) as caught:
        await store.get(b"a")
    assert caught.value.code == "closed"
    assert "async with" in caught.value.message
    async with store:
        await store.put(b"a", b"")
    with pytest.raises(Unavailable) as caught:
        await store.get(b"a")
    assert caught.value.code == "closed"
    await store.close()


@pytest.mark.idle_clock
async def test_every_write_reports_a_full_disk_until_space_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes the first write of a new client, which cannot even open a session."""
    flag = tmp_path / "full"
    monkeypatch.setattr(EmbeddedClient, "_make_files", lambda _store: FullFiles(flag))
    store = kvstore.open_embedded(tmp_path / "data")
    assert isinstance(store, EmbeddedClient)
    async with store:
        await store.put(b"a", b"1")
        flag.touch()
        with pytest.raises(OutcomeUnknown, match="No space left"):
            await store.put(b"a", b"2", timeout=0.3)
        new_client = Client(("embedded",), connector=EmbeddedConnector(store._embedded_connector.node))
        async with new_client:
            for kv in (store, new_client, store, new_client):
                with pytest.raises(Unavailable, match=r"No space left.*It will resume automatically") as caught:
                    await kv.put(b"a", b"3", timeout=0.3)
                assert caught.value.code == "storage_failed"
            assert value_of(await new_client.get(b"a", level="local")) == b"1"
            flag.unlink()
            for kv in (store, new_client):
                await kv.add(b"n", 1, timeout=PATIENCE_S)
            assert value_of(await store.get(b"n")) == b"2"


async def test_watch_misses_no_events_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flag = tmp_path / "full"
    monkeypatch.setattr(EmbeddedClient, "_make_files", lambda _store: FullFiles(flag))
    async with kvstore.open_embedded(tmp_path / "data") as store, store.watch(b"n") as events:
        await store.add(b"n", 1)
        flag.touch()
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await store.put(b"k", b"v", timeout=0.3)
        flag.unlink()
        await store.add(b"n", 1, timeout=PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S):
            records = [(await anext(events)).record for _ in range(2)]
        assert [record and record.value for record in records] == [b"1", b"2"]


async def test_failed_open_can_be_retried_in_the_same_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The failed attempt must release everything that it had opened."""
    flag = tmp_path / "full"
    monkeypatch.setattr(EmbeddedClient, "_make_files", lambda _store: FullFiles(flag))
    flag.touch()
    with pytest.raises(StartupError, match="No space left"):
        await kvstore.open_embedded(tmp_path / "data")
    flag.unlink()
    async with kvstore.open_embedded(tmp_path / "data") as store:
        await store.put(b"k", b"v")


def run_program(program: str, directory: Path) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", program]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)


def test_opening_a_store_during_interpreter_shutdown_raises(tmp_path: Path) -> None:
    """Regression test: a first call from `atexit` used to raise a bare `RuntimeError`."""
    program = textwrap.dedent(
        """
        import atexit, kvstore

        def last_words(kv):
            try:
                print(kv.put(b"a", b"").revision)
            except kvstore.KvError as error:
                print(error)

        for name in ("opened", "not"):
            kv = kvstore.open_embedded_sync(name)
            atexit.register(last_words, kv)
            if name == "opened":
                kv.get(b"a")
        """
    )
    result = run_program(program, tmp_path)
    assert result.stderr == ""
    error, revision = result.stdout.splitlines()
    assert "open it earlier" in error
    assert revision == "1"


@pytest.mark.parametrize("start", ["atexit.register(use_store)", "threading.Thread(target=use_store).start()"])
def test_open_store_works_after_the_main_thread_has_returned(tmp_path: Path, start: str) -> None:
    program = textwrap.dedent(
        f"""
        import atexit, threading

        def refuse(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        def use_store():
            if threading.current_thread() is not threading.main_thread():
                threading.main_thread().join()
            threading.Thread.start = refuse  # as Python 3.12 does
            for _ in range(3):
                kv.put(b"large", bytes(500_000))
                kv.compact(kv.delete(b"large").revision)
            with kvstore.open_embedded_sync("data") as other, other.lock("lock"):
                other.put(b"a", b"")
            print(kv.backup("backup").records)
            kv.close()

        {start}  # an `atexit` handler that is registered before the import runs after ours
        import kvstore.state.replay_cost, kvstore.system.compactor

        kvstore.state.replay_cost.FLUSH_BYTES = kvstore.system.compactor.DEBT_BYTES_MIN = 1  # flush and compact eagerly
        kv = kvstore.open_embedded_sync("data")
        kv.get(b"a")
        """
    )
    result = run_program(program, tmp_path)
    assert (result.returncode, result.stderr, result.stdout) == (0, "", "1\n")


def test_exit_waits_for_work_that_the_last_handler_leaves_running(tmp_path: Path) -> None:
    """Python would otherwise kill the thread, which aborts the process during a flush."""
    program = textwrap.dedent(
        """
        import asyncio, atexit, threading

        def work():
            closing.wait()
            print("finished")

        atexit.register(lambda: scheduler.run_in_thread(work, print))
        from kvstore.system.env import LoopScheduler

        scheduler = LoopScheduler(asyncio.new_event_loop())
        closing = threading.Event()
        close = scheduler._threads.close
        scheduler._threads.close = lambda: (closing.set(), close())
        """
    )
    assert run_program(program, tmp_path).stdout == "finished\n"


async def test_sync_usage_of_an_asyncio_client_raises_a_helpful_error(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path / "data") as kv:
        for manager in (kv.lock("a"), kv.lease(5), kv.transaction(), kv.watch(b"a")):
            with pytest.raises(TypeError, match="write `async with`"), manager:  # type: ignore[attr-defined]
                pass
        with pytest.raises(TypeError, match="use `async def`"):
            await kv.run_transaction(lambda txn: txn.put(b"a", b"1"))  # type: ignore[arg-type, return-value]
        assert await kv.get(b"a") is None


async def test_txn_arguments_that_are_not_lists_raise_a_helpful_error(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path / "data") as kv:
        for arguments in ({"compare": kvstore.absent(b"a")}, {"success": kvstore.Delete(b"a")}):
            with pytest.raises(TypeError, match="must be lists"):
                await kv.txn(**arguments)  # type: ignore[arg-type]
