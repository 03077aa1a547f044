"""Blocking iterators cross threads once per page, but still behave as if they read one item at a time."""

from __future__ import annotations

import asyncio
import inspect
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Client, Collection, Put, SyncClient, SyncCollection, Unavailable
from kvstore.client.coordination.watch import WINDOW_BYTES

COUNT = 50
ITERATORS: dict[str, Callable[[SyncClient], Iterator[object]]] = {
    "scan": lambda kv: kv.scan(prefix=""),
    "leases": lambda kv: kv.leases(),
    "watch": lambda kv: kv.watch(prefix="", from_revision=1),
    "revisions": lambda kv: kv.watch(prefix="", from_revision=1).revisions(),
    "collection": lambda kv: kv.collection("items").scan(),
    "collection watch": lambda kv: kv.collection("items").watch(from_revision=1),
    "collection revisions": lambda kv: kv.collection("items").watch(from_revision=1).revisions(),
    "dead letters": lambda kv: kv.queue("jobs", int).dead_letters(),
}


async def populate(client: Client) -> None:
    await asyncio.gather(*(client.put(("items", number), "1") for number in range(COUNT)))
    await asyncio.gather(*(client.put(f"_queue/jobs/parked/job/{number}", "") for number in range(COUNT)))
    await asyncio.gather(*(client.grant_lease(3600) for _ in range(COUNT)))


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[SyncClient]:
    with kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S) as kv:
        thread, client = kv._unwrap()
        thread.run(lambda: populate(client))
        yield kv


@pytest.mark.parametrize("name", ITERATORS)
def test_page_is_read_without_crossing_threads_until_client_closes(
    kv: SyncClient, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.server.reads.watch.SLICE_S", PATIENCE_S)  # send the history in one frame
    items = ITERATORS[name](kv)
    next(items)
    with mock.patch.object(kv._thread(), "submit", wraps=kv._thread().submit) as submit:
        assert len(list(islice(items, COUNT // 2))) == COUNT // 2
    assert submit.call_count == 0
    kv.close()
    with pytest.raises(Unavailable, match="closed"):
        next(items)


def test_scan_does_not_read_ahead(kv: SyncClient) -> None:
    kv.around_request = on_request = mock.Mock(return_value=nullcontext())
    assert len(list(islice(kv.scan(prefix="", page_records=10), 20))) == 20
    assert on_request.call_count == 2


def test_watch_position_covers_only_delivered_events(kv: SyncClient) -> None:
    first, second, _ = (kv.txn(success=[Put("k/a", ""), Put("k/b", "")]).revision for _ in range(3))
    with kv.watch(prefix="k/", from_revision=first) as watch:
        next(watch)
        assert watch.next_revision == first
        next(watch)
        assert watch.next_revision == second
        assert [event.key for event in next(watch.revisions())] == [b"k/a", b"k/b"]
        assert watch.next_revision == second + 1
    assert list(watch) == []
    assert watch.next_revision == second + 1


def test_threads_that_share_a_watch_get_each_revision_once(kv: SyncClient) -> None:
    puts = [Put(f"k/{number}", "") for number in range(5)]
    revisions = [kv.txn(success=puts).revision for _ in range(40)]

    def read_ten() -> list[tuple[int, int]]:
        sys.setprofile(lambda *_: time.sleep(0))  # lets another thread run at every call
        try:
            return [(events[0].revision, len(events)) for events in islice(watch.revisions(), 10)]
        finally:
            sys.setprofile(None)  # otherwise Python 3.12 keeps instrumenting all threads, which slows later tests

    with ThreadPoolExecutor(4) as pool, kv.watch(prefix="k/", from_revision=revisions[0]) as watch:
        block_until(lambda: watch._wrapped._stream.next_revision > revisions[-1])  # only one reader may wait
        readers = [pool.submit(read_ten) for _ in range(4)]
        received = [result for reader in readers for result in reader.result(PATIENCE_S)]
    assert sorted(received) == [(revision, len(puts)) for revision in revisions]


def test_watch_reads_more_than_one_window(kv: SyncClient) -> None:
    with kv.watch(prefix="large") as watch:
        revisions = [kv.put("large", bytes(WINDOW_BYTES // 2)).revision for _ in range(5)]
        assert [event.revision for event in islice(watch, 5)] == revisions


def test_blocking_scan_of_a_collection_has_the_same_parameters() -> None:
    assert inspect.signature(SyncCollection.scan).parameters == inspect.signature(Collection.scan).parameters
