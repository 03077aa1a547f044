"""`count`, and the reads that a transaction's view of a collection or index shares with the plain one."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

import kvstore
from kvstore.protocol import model
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day, keys, scanned

COLLECTION_FILTERS = [{}, {"start": 3}, {"end": 7}, {"start": 4, "end": 12}, {"start": 7, "end": 3}, {"prefix": 5}]
INDEX_FILTERS = [{}, {"prefix": "ada"}, {"prefix": "bob", "start": day(12), "end": day(17)}, {"prefix": "nobody"}]


async def paged_keys(source, **filters):
    found, cursor = [], None
    while True:
        page = await source.page(limit=2, cursor=cursor, **filters)
        assert len(page.records) <= 2
        found += keys(page.records)
        if (cursor := page.cursor) is None:
            return found


async def read_everything(collection):
    """Return the keys for each filter, after checking that scans, pages and counts agree."""
    results = []
    for source, all_filters in ((collection, COLLECTION_FILTERS), (collection.by("statement"), INDEX_FILTERS)):
        for filters in all_filters:
            expected = await scanned(source, **filters)
            assert await source.count(**filters) == len(expected)
            assert await paged_keys(source, **filters) == expected
            assert await paged_keys(source, reverse=True, **filters) == expected[::-1]
            assert await scanned(source, limit=3, **filters) == expected[:3]
            results.append(expected)
    return results


@pytest.mark.parametrize("seed", range(8))
async def test_view_reads_what_the_commit_stores(kv, transfers, seed):
    rng = random.Random(seed)
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        for key in rng.choices(range(15), k=2 * seed):
            if rng.random() < 0.4:
                view.delete(key)
            else:
                view.put(key, Transfer(rng.choice(["ada", "bob"]), day(rng.choice([12, 13, 18]))))
            assert await view.by("statement").count() == await view.count()
        in_transaction = await read_everything(view)
    assert in_transaction == await read_everything(transfers)


async def test_cursor_continues_among_equal_values_across_transactions(kv, transfers):
    await transfers.put_many({key: Transfer("eve", day(1)) for key in range(20, 25)})
    first = await transfers.by("statement").page(prefix="eve", limit=2)
    async with kv.transaction() as txn:
        second = await transfers.within(txn).by("statement").page(prefix="eve", limit=2, cursor=first.cursor)
    third = await transfers.by("statement").page(prefix="eve", cursor=second.cursor)
    assert keys(first.records + second.records + third.records) == [20, 21, 22, 23, 24]


async def test_scan_never_meets_the_writes_of_its_loop(kv, transfers):
    await transfers.put_many({key: Transfer("eve", day(1)) for key in range(100, 1200)})
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        visited = 0
        async for item in view.by("statement").scan(prefix="eve"):
            view.put(item.key, replace(item.value, at=day(2)))
            visited += 1
        async for item in view.scan(start=100):
            view.put(item.key + 10_000, item.value)
            visited += 1
    assert visited == 2200


async def test_view_has_get_item_and_rejects_options_of_plain_reads(kv, transfers):
    stored = await transfers.get_item(1)
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        assert (await view.get_item(1)).record == stored.record
        view.delete(1)
        assert await view.get_item(1) is None
        for read in (view.get(1, revision=1), view.count(level="local"), view.by("ref").get("psp-1", timeout=1)):
            with pytest.raises(ValueError, match="leave them out"):
                await read


@pytest.mark.parametrize("index", [None, "statement"])
@pytest.mark.parametrize(
    ("key", "account", "conflicts"), [(0, "ada", True), (1, None, True), (20, "bob", False), (10, None, False)]
)
async def test_commit_validates_a_count(kv, transfers, index, key, account, conflicts):
    counts = []

    async def body(txn):
        view = transfers.within(txn)
        counts.append(await (view.by(index).count(prefix="ada") if index else view.count(end=6)))
        if len(counts) == 1:
            with kv.outside():
                await (transfers.put(key, Transfer(account, day(1))) if account else transfers.delete(key))
        txn.put("count", str(counts[-1]))

    await kv.run_transaction(body)
    assert counts == ([5, 6 if account else 4] if conflicts else [5])


async def test_count_raises_if_it_would_miss_a_write(kv, transfers):
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        view.put(1, Transfer("eve", day(1)))  # it was Ada's
        view.append(Transfer("zoe", day(1)))
        plain = transfers.by("statement")
        assert (await plain.count(prefix="bob"), await transfers.count(start=2, end=5)) == (5, 3)
        for count in (
            transfers.count(end=5),
            plain.count(prefix="ada"),
            plain.count(prefix="eve"),
            view.count(),
            view.by("statement").count(prefix="zoe"),
        ):
            with pytest.raises(RuntimeError, match="would miss"):
                await count


async def test_count_exceeds_the_scan_budget_and_receives_no_values(kv, transfers, monkeypatch):
    read = kv._submitter.read
    pages = []

    async def spy(*arguments):
        pages.append(await read(*arguments))
        return pages[-1]

    monkeypatch.setattr(model, "SCANNED_MAX", 3)
    monkeypatch.setattr(kv._submitter, "read", spy)
    assert (await transfers.count(), await transfers.by("statement").count()) == (10, 10)
    async with kv.transaction() as txn:
        view = transfers.within(txn)
        assert (await view.count(), await view.by("ref").count()) == (10, 10)
        monkeypatch.undo()
        view.delete(1)  # the commit validates the parts as one range
    assert len(pages) == 16
    assert not any(record.value for page in pages for record in page.records)


async def test_count_builds_its_index_even_in_an_empty_store(kv):
    transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
    async with kv.transaction() as txn:
        transfers.within(txn).put(1, Transfer("ada", day(1)))
        assert await transfers.within(txn).count() == 1
        assert await transfers.within(txn).by("statement").count() == 1
    assert await transfers.by("statement").count(prefix="ada") == 1


def test_blocking_views(blocking_kv: kvstore.SyncClient):
    transfers = blocking_kv.collection("transfers", Transfer, indexes=INDEXES)
    transfers.build_indexes()
    transfers.put_many({key: Transfer("ada", day(1)) for key in (1, 2)})
    assert (transfers.count(), transfers.by("statement").count(prefix="ada")) == (2, 2)
    with blocking_kv.transaction() as txn:
        view = transfers.within(txn)
        view.put(3, Transfer("ada", day(1)))
        assert view.get_item(3).key == 3
        for source in (view, view.by("statement")):
            assert source.count() == 3
            assert keys(source.scan()) == keys(source.range()) == [1, 2, 3]
            assert keys(source.page(cursor=source.page(limit=2).cursor).records) == [3]
