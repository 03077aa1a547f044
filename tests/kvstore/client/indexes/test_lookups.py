"""Reading through indexes, with both clients, alone and in transactions."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import date, datetime, timedelta, timezone

import pytest

import kvstore
from kvstore import Conflict, NotUnique, RecordMismatch
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day, keys, scanned


async def test_unique_lookup(transfers):
    by_reference = transfers.by("ref")
    assert await by_reference.get("psp-7") == Transfer("ada", day(13), "psp-7")
    assert (await by_reference.get_item("psp-7")).key == 7
    assert await by_reference.get("psp-") is None
    assert await by_reference.get("x" * 10_000) is None


@pytest.mark.parametrize(("reverse", "expected"), [(False, [[7, 5], [3]]), (True, [[3, 5], [7]])])
async def test_pages_within_bounds(transfers, reverse, expected):
    filters = {"prefix": "ada", "start": day(13), "end": day(19), "reverse": reverse, "limit": 2}
    first = await transfers.by("statement").page(**filters)
    second = await transfers.by("statement").page(**filters, cursor=first.cursor)
    assert [keys(first.records), keys(second.records)] == expected
    assert second.cursor is None
    with pytest.raises(ValueError, match="invalid cursor"):
        await transfers.by("statement").page(prefix="bob", reverse=reverse, cursor=first.cursor)


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({"prefix": "ada", "start": day(15)}, [15, 17, 19]),
        ({"prefix": "ada", "end": day(15)}, [11, 13]),
        ({"prefix": "ada", "start": ("ada", day(13)), "end": ("ada", day(17))}, [13, 15]),
        ({"prefix": "ada", "start": day(15).astimezone(timezone(timedelta(hours=-9))), "limit": 2}, [15, 17]),
        ({"prefix": "ada", "start": day(17), "end": day(13)}, []),
        ({"prefix": "ada", "start": ("bob", day(1))}, []),
        ({"start": "b", "limit": 2, "reverse": True}, [18, 16]),
        ({"start": ("ada", day(19)), "end": ("bob", day(12))}, [19, 10]),
    ],
)
async def test_bounds_mean_the_same_on_a_collection_and_an_index(kv, transfers, filters, expected):
    by_key = kv.collection("by-key", Transfer)
    await by_key.put_many([((item.value.account, item.value.at), item.value) async for item in transfers.scan()])
    for source in (by_key, transfers.by("statement")):
        assert [item.value.at.day async for item in source.scan(**filters)] == expected
        assert [item.value.at.day for item in (await source.page(**filters)).records] == expected
    async with kv.transaction() as txn:
        for source in (by_key.within(txn), transfers.within(txn).by("statement")):
            assert [item.value.at.day for item in await source.range(**filters)] == expected


async def test_none_sorts_first_repeats_and_is_within_no_bounds(transfers):
    await transfers.put_many({11: Transfer("ada", None), 12: Transfer("ada", None)})
    statement = transfers.by("statement")
    assert await scanned(statement, prefix="ada", limit=3) == [11, 12, 9]
    assert await scanned(statement, prefix="ada", end=day(12)) == [9]
    assert await scanned(transfers.by("ref"), prefix=None) == [11, 12]


async def test_large_records_span_pages(transfers):
    await transfers.put_many({n: Transfer("eve", day(n - 20), note="x" * 400_000) for n in range(21, 26)})
    assert await scanned(transfers.by("statement"), prefix="eve", reverse=True) == [25, 24, 23, 22, 21]
    page = await transfers.by("statement").page(prefix="eve")
    assert (keys(page.records), page.cursor is None) == ([21, 22], False)


async def test_mistaken_lookups_raise(transfers):
    with pytest.raises(ValueError, match=r"no index 'reference'.*'ref', 'statement'"):
        transfers.by("reference")
    for name, value in (("statement", ("ada", day(1))), ("ref", None), ("ref", ())):
        with pytest.raises(ValueError, match="several records could match"):
            await transfers.by(name).get(value)
    for value in (7, b"psp-7", float("nan"), object(), day(1)):
        with pytest.raises(TypeError, match="'reference' of the index 'ref' is text"):
            await transfers.by("ref").get(value)
    for bound in (date(2027, 3, 1), datetime(2027, 3, 1)):
        with pytest.raises(TypeError, match="is a datetime with a time zone"):
            await transfers.by("statement").page(prefix="ada", start=bound)
    with pytest.raises(ValueError, match="only the fields account, at"):
        await transfers.by("statement").page(prefix=("ada", day(1)), start=3)


async def test_duplicate_names_the_index_and_the_other_record(kv, transfers):
    with pytest.raises(NotUnique, match=r"""\("transfers", 50\) .* 'ref' as the record \("transfers", 7\)""") as caught:
        await transfers.put(50, Transfer("eve", day(1), "psp-7"))
    error = caught.value
    assert (error.index, error.key, error.other_key) == ("ref", transfers.key(50), transfers.key(7))
    key = ("transfers", "it's the record b'\\' in the unique index 'x' as ")
    with pytest.raises(NotUnique) as caught:
        await kv.put(key, '{"account": "eve", "at": null, "reference": "psp-\\u0037"}')
    assert (caught.value.index, caught.value.key) == ("ref", kvstore.key_bytes(key))
    assert await scanned(transfers.by("statement"), prefix="eve") == []


@pytest.mark.parametrize("value", ["plain", "[]", '{"account": 5, "at": null}', '{"at": null}'])
async def test_record_that_cannot_be_indexed_is_rejected(kv, transfers, value):
    with pytest.raises(RecordMismatch, match=r'the record \("transfers", 1\)'):
        await kv.put(("transfers", 1), value)
    assert await transfers.by("ref").get("psp-1")


async def test_transaction_sees_its_writes_and_swaps_unique_values(kv, transfers):
    async with kv.transaction() as txn:
        within = transfers.within(txn)
        first, second = [await within.by("ref").get_item(reference) for reference in ("psp-1", "psp-3")]
        within.put(1, replace(first.value, reference="psp-3", at=day(1)))
        within.put(3, replace(second.value, reference="psp-1", account="bob"))
        within.delete(9)
        within.put(11, Transfer("ada", day(14)))
        assert (await within.by("ref").get_item("psp-3")).key == 1
        assert await within.by("ref").get("psp-9") is None
        assert keys(await within.by("statement").range(prefix="ada", limit=3)) == [1, 7, 11]
    assert await scanned(transfers.by("statement"), prefix="ada") == [1, 7, 11, 5]


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(
    ("key", "value", "conflicts"),
    [
        (11, Transfer("ada", day(12)), True),
        (9, Transfer("ada", day(11), "psp-9", note="only this changed"), True),
        (7, None, True),
        (11, Transfer("ada", day(25)), False),
        (11, Transfer("bob", day(12)), False),
    ],
)
async def test_commit_validates_exactly_what_was_read(kv, transfers, is_plain, key, value, conflicts):
    has_read = asyncio.Event()
    has_changed = asyncio.Event()

    async def summarise():
        async with kv.transaction() as txn:
            read = transfers.by("statement").page if is_plain else transfers.within(txn).by("statement").range
            await read(prefix="ada", limit=2)
            has_read.set()
            await has_changed.wait()
            txn.put("summary", "")

    task = asyncio.create_task(summarise())
    await has_read.wait()
    await (transfers.put(key, value) if value else transfers.delete(key))
    has_changed.set()
    await asyncio.wait([task])
    assert isinstance(task.exception(), Conflict) == conflicts
    assert (await kv.get("summary") is None) == conflicts


async def test_plain_lookup_that_misses_a_buffered_write_fails_the_transaction(kv, transfers):
    async def body(txn):
        transfers.within(txn).put(11, Transfer("ada", None, "new"))
        if await transfers.by("ref").get("new") is None:
            await transfers.within(txn).by("ref").get("unrelated")
            transfers.within(txn).put(12, Transfer("ada", None))

    with pytest.raises(RuntimeError, match="would miss"):
        await kv.run_transaction(body)


@pytest.mark.parametrize("is_plain", [False, True])
async def test_helpers_that_race_on_an_index_write_nothing(kv, transfers, is_plain):
    async def add_first(txn, key, have_read):
        found = await (transfers if is_plain else transfers.within(txn)).by("ref").get("new")
        await have_read.wait()
        if found is None:
            transfers.within(txn).put(key, Transfer("eve", None))

    async def body(txn):
        have_read = asyncio.Barrier(2)
        await asyncio.gather(add_first(txn, 11, have_read), add_first(txn, 12, have_read))

    with pytest.raises(RuntimeError, match="only a transaction's body"):
        await kv.run_transaction(body)


async def test_lookups_read_no_more_as_the_transaction_grows(kv, transfers):
    async with kv.transaction() as txn:
        within = transfers.within(txn)
        for number in range(100, 150):
            assert keys(await within.by("statement").range(prefix="bob", limit=1, reverse=True)) == [2]
            within.put(number, Transfer("bob", day(1)))
        assert set(txn._snapshot.ranges.values()) == {1}
        for key in (2, 4, 6, 8, 10, 149):
            within.delete(key)
        assert keys(await within.by("statement").range(prefix="bob", limit=2, reverse=True)) == [148, 147]


async def test_update_after_lookup_keeps_unknown_fields(kv, transfers):
    await kv.put(("transfers", 1), '{"account": "ada", "at": null, "reference": "psp-1", "added": 1}')

    async def body(txn):
        item = await transfers.within(txn).by("ref").get_item("psp-1")
        transfers.within(txn).put(item.key, item.value)

    await kv.run_transaction(body)
    assert (await kv.collection("transfers").get(1))["added"] == 1


async def test_contended_transaction_does_not_starve(kv, transfers):
    async def count(txn):
        items = await transfers.within(txn).by("statement").range(prefix="ada")
        for _ in range(3):
            await kv.get("elsewhere", level="local")  # leaves the writer time to commit
        txn.put("count", str(len(items)))

    async def keep_writing():
        while True:
            await transfers.append(Transfer("ada", day(1)))

    writers = [asyncio.create_task(keep_writing()) for _ in range(4)]
    try:
        await kv.run_transaction(count, attempts=3)
    finally:
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
    assert int((await kv.get("count")).value) >= 5


def test_blocking_client(blocking_kv):
    transfers = blocking_kv.collection("transfers", Transfer, indexes=INDEXES)
    blocking_kv.close()  # the declaration outlives the thread
    with blocking_kv:
        with pytest.raises(NotUnique):
            transfers.put_many((n, Transfer("ada", None, "same")) for n in range(2))
        assert transfers.put_many({n: Transfer("ada", day(5 - n), f"psp-{n}") for n in range(1, 4)}) == 3
        assert transfers.by("ref").get("psp-2").at == day(3)
        assert keys(transfers.by("statement").scan(prefix="ada", limit=2)) == [3, 2]
        with blocking_kv.transaction() as txn:
            transfers.within(txn).delete(transfers.within(txn).by("ref").get_item("psp-3").key)
            assert keys(transfers.within(txn).by("statement").range(prefix="ada")) == [2, 1]
        assert keys(transfers.by("statement").page(prefix="ada").records) == [2, 1]
        assert keys(transfers.scan(limit=1)) == [1]
        blocking_kv.drop_index("transfers", "ref")
        assert [index.name for index in blocking_kv.indexes()] == ["statement"]
