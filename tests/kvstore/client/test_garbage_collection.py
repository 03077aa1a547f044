"""A garbage-collected blocking client releases its thread, file descriptors and data directory.

This is what allows a notebook cell to be run twice.
"""

from __future__ import annotations

import asyncio
import gc
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import SyncClient
from kvstore.client.bridge import loop_thread
from tests.kvstore.client.processes import is_unlocked, run_in_child
from tests.support.fakes.server import FakeCluster


def client_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name in ("kvstore-client", "kvstore-closing")]


@pytest.fixture(scope="module", autouse=True)
def _freeze_older_objects() -> None:
    """Keep the many collections in this file from scanning the objects that survived earlier tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _assert_no_leaks(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    gc.collect()
    block_until(lambda: not client_threads())
    assert [record.message for record in caplog.get_records("call") if record.levelname == "ERROR"] == []


def test_dropped_clients_release_their_threads_and_descriptors(cluster: FakeCluster, tmp_path: Path) -> None:
    def use() -> None:
        kvstore.connect_sync(cluster.endpoints).put(b"a", b"")
        kvstore.open_embedded_sync(tmp_path).put(b"a", b"")
        with pytest.raises(kvstore.Unavailable):
            kvstore.connect_sync("127.0.0.1:1", timeout_s=0.01).get(b"a")
        gc.collect()  # the traceback references the client
        block_until(lambda: not client_threads())

    before = len(os.listdir("/dev/fd"))
    for _ in range(3):
        use()
    block_until(lambda: len(os.listdir("/dev/fd")) <= before)
    assert is_unlocked(tmp_path)


def enter_and_exit(context: Any) -> None:
    with context:
        pass


@pytest.mark.parametrize(
    ("create", "use"),
    [
        (lambda kv: kv.collection("users"), lambda users: users.get(1)),
        (lambda kv: kv.queue("mails", str), lambda mails: mails.put("a")),
        (lambda kv: kv.scan(prefix=b""), next),
        (lambda kv: kv.watch(prefix=b"", from_revision=1), next),
        (lambda kv: kv.lock("a"), enter_and_exit),
        (lambda kv: kv.election("a").campaign("me"), enter_and_exit),
        (lambda kv: kv.transaction(), enter_and_exit),
    ],
)
def test_derived_object_keeps_its_client_open(
    tmp_path: Path, create: Callable[[SyncClient], Any], use: Callable[[Any], object]
) -> None:
    kv = kvstore.open_embedded_sync(tmp_path)
    kv.put(b"a", b"")
    derived = create(kv)
    finalizer = kv._thread()._finalizer
    del kv
    assert finalizer.alive
    use(derived)
    del derived
    gc.collect()
    block_until(lambda: is_unlocked(tmp_path))


def test_client_can_be_collected_on_its_own_thread(tmp_path: Path) -> None:
    references = [kvstore.open_embedded_sync(tmp_path)]
    references[0]._thread()._loop.call_soon_threadsafe(references.clear)
    block_until(lambda: is_unlocked(tmp_path))


def test_client_can_be_dropped_while_its_loop_is_blocked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_thread, "RELEASE_TIMEOUT_S", 0.01)
    kv = kvstore.open_embedded_sync(tmp_path)
    with (blocker := threading.Condition()):
        kv._thread()._loop.call_soon_threadsafe(blocker.acquire)
        del kv
        assert not is_unlocked(tmp_path)
    block_until(lambda: is_unlocked(tmp_path))


def test_dropping_client_in_forked_child_does_not_affect_parent(cluster: FakeCluster) -> None:
    references = [kvstore.connect_sync(cluster.endpoints)]
    references[0].put(b"a", b"")
    run_in_child(lambda: (references.clear(), gc.collect()))
    references[0].put(b"a", b"")


def test_program_exits_cleanly_right_after_dropping_client(tmp_path: Path) -> None:
    script = "import kvstore; kvstore.open_embedded_sync('data').put(b'a', b'')"
    process = subprocess.run(
        [sys.executable, "-W", "error", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert (process.returncode, process.stderr) == (0, "")


def test_first_guide_example_can_be_rerun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    cell = re.findall(r"```python\n(.*?)```", (ROOT / "docs/store/guide.md").read_text(), re.DOTALL)[0]
    notebook: dict[str, Any] = {}
    exec(cell, notebook)
    exec(cell, notebook)
    users = notebook["kv"].collection("users")  # keeps the second run's client alive
    exec(cell, notebook)
    assert capsys.readouterr().out == "hello\nNone\n" * 3
    notebook["kv"].close()
    users.put(1, "Ada")
    assert not is_unlocked(tmp_path / "shop.data")


def test_directory_can_be_reopened_right_after_dropping_client(tmp_path: Path) -> None:
    async def add() -> int:
        async with kvstore.open_embedded(tmp_path / "data") as kv:
            return (await kv.add(b"n", 1)).value

    kvstore.open_embedded_sync(tmp_path / "data").add(b"n", 1)
    assert asyncio.run(add()) == 2
    old = kvstore.open_embedded_sync(tmp_path / "data")
    old.add(b"n", 1)
    shutil.rmtree(tmp_path / "data")
    del old
    assert kvstore.open_embedded_sync(tmp_path / "data", quota_bytes=0).add(b"n", 1).value == 1


def test_threads_can_open_close_and_drop_clients_concurrently(tmp_path: Path) -> None:
    def add(number: int) -> int:
        kv = kvstore.open_embedded_sync(tmp_path)
        value = kv.add(b"n", 1, timeout=PATIENCE_S).value
        if number % 2:
            kv.close()
        return value

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(add, range(16))) == list(range(1, 17))


def test_closing_client_does_not_affect_others_on_same_directory(tmp_path: Path) -> None:
    with kvstore.open_embedded_sync(tmp_path) as first, first.watch(b"a") as watch, ThreadPoolExecutor(1) as pool:
        with kvstore.open_embedded(tmp_path) as second:
            other = second.watch(b"a")
            waiting = pool.submit(next, other)
        assert isinstance(waiting.exception(PATIENCE_S), kvstore.Unavailable)
        first.put(b"a", b"")
        assert next(watch).key == b"a"
