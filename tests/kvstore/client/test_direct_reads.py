"""`get` on an embedded store, which reads the state without a request."""

from __future__ import annotations

import asyncio
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

import kvstore
from kvstore.client.bridge.client_thread import ClientThread
from kvstore.client.direct_reads import _THREAD_READS_MAX
from kvstore.client.submitter import Submitter
from kvstore.raft.log.wal import Wal
from kvstore.state.mvcc import Records


@pytest.fixture
def sent_reads(monkeypatch):
    requests = []
    submit_read = Submitter.submit_read

    def record(self, request, *arguments):
        requests.append(request)
        return submit_read(self, request, *arguments)

    monkeypatch.setattr(Submitter, "submit_read", record)
    return requests


@pytest.fixture
def store(tmp_path):
    with kvstore.open_embedded_sync(tmp_path) as kv:
        kv.put("a", "old")
        yield kv


def interrupt_next_read(monkeypatch, handler):
    """Run `handler` as a signal handler between the next direct read and its validation."""
    peek = Records.peek

    def peek_and_signal(self, key):
        packed = peek(self, key)
        monkeypatch.setattr(Records, "peek", peek)
        previous = signal.signal(signal.SIGUSR1, lambda *_: handler())
        try:
            signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, previous)
        return packed

    monkeypatch.setattr(Records, "peek", peek_and_signal)


def test_blocking_get_stays_in_the_calling_thread(store, monkeypatch):
    numbers = store.collection("numbers", int)
    revision = numbers.put(1, 7).revision
    monkeypatch.setattr(ClientThread, "submit", submit := Mock(side_effect=AssertionError))
    assert (store.get("a").text, store.get("b"), store.get("b", "none").text) == ("old", None, "none")
    assert (numbers.get(1), numbers.get_item(1).revision) == (7, revision)
    monkeypatch.undo()
    submit.assert_not_called()


async def test_revision_follows_a_directory_that_was_replaced(tmp_path):
    kv = kvstore.open_embedded(tmp_path / "data")
    async with kv:
        await kv.put("a", "old")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    async with kv:
        await kv.put("a", "new")
    shutil.rmtree(tmp_path / "data")
    (tmp_path / "copy").rename(tmp_path / "data")
    async with kv:
        assert ((await kv.get("a")).text, kv.revision) == ("old", 1)


def test_thread_that_only_reads_waits_for_the_loop_now_and_then(store, monkeypatch):
    read_on_loop = Mock(side_effect=Records.get)
    monkeypatch.setattr(Records, "get", lambda *arguments: read_on_loop(*arguments))
    assert {store.get("a").text for _ in range(3 * _THREAD_READS_MAX)} == {"old"}
    assert [call.args[1] for call in read_on_loop.mock_calls].count(b"a") == 2


async def test_task_that_only_reads_lets_others_run(kv, sent_reads):
    assert await kv.get("done") is None
    assert not sent_reads
    writer = asyncio.ensure_future(kv.put("done", ""))
    for _ in range(1_000_000):
        if await kv.get("done") is not None:
            break
    else:
        pytest.fail("the write never ran")
    await writer


def test_invalid_get_raises_the_usual_errors(store):
    for key, code in (("", "key_empty"), (b"x" * 100_000, "key_too_large")):
        with pytest.raises(kvstore.Refused) as caught:
            store.get(key)
        assert (caught.value.code, caught.value.__context__) == (code, None)
    with pytest.raises(ValueError, match="timeout"):
        store.get("a", timeout=0)


def test_write_is_invisible_until_it_is_synced(store, monkeypatch):
    is_syncing, may_sync = threading.Event(), threading.Event()
    make_durable = Wal._make_durable

    def wait_and_sync(self, batch):
        is_syncing.set()
        may_sync.wait()
        make_durable(self, batch)

    monkeypatch.setattr(Wal, "_make_durable", wait_and_sync)
    with ThreadPoolExecutor() as threads:
        write = threads.submit(store.put, "a", "new")
        try:
            is_syncing.wait()
            assert store.get("a").text == "old"
        finally:
            may_sync.set()
        write.result()
    assert store.get("a").text == "new"


def test_signal_handler_may_write_during_a_read(store, monkeypatch):
    interrupt_next_read(monkeypatch, lambda: store.put("a", "new"))
    assert [store.get("a").text, store.get("a").text] == ["new", "new"]


def test_signal_handler_may_close_the_store_during_a_read(store, monkeypatch):
    interrupt_next_read(monkeypatch, store.close)
    with pytest.raises(kvstore.Unavailable, match="closed"):
        store.get("a")


@pytest.mark.parametrize("kind", [Exception, TimeoutError, KeyboardInterrupt])
def test_exception_of_a_signal_handler_reaches_the_caller(store, monkeypatch, kind):
    def give_up():
        raise kind("time is up")

    interrupt_next_read(monkeypatch, give_up)
    with pytest.raises(kind, match="time is up"):
        store.get("a")
    assert store.put("a", "new").revision == store.get("a").mod_revision


def test_readers_see_every_acknowledged_write(store):
    acknowledged = 0

    def read():
        seen = 0
        while acknowledged < 30:
            lowest = max(seen, acknowledged)
            seen = int(store.get("count", "0").text)
            assert seen >= lowest

    with ThreadPoolExecutor() as threads:
        readers = [threads.submit(read) for _ in range(3)]
        try:
            while acknowledged < 30:
                acknowledged = store.add("count", 1).value
        finally:
            acknowledged = 30
        for reader in readers:
            reader.result()
