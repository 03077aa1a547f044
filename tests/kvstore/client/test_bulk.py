"""Tests for the batching behind `put_many`, and for what it reports after a failure."""

from __future__ import annotations

import asyncio
import sqlite3
import traceback
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

import pytest

from kvstore import Client, OutcomeUnknown, Put, Refused, SyncClient, Unavailable
from kvstore.client.bulk import put_many, put_many_blocking
from kvstore.protocol import model
from kvstore.state.budget import LARGE_RECORD_BYTES


def numbered(count: int) -> Iterator[Put]:
    return (Put(("n", number), str(number)) for number in range(count))


class FailingWriter:
    """Accepts one batch, and raises `error` for the next."""

    def __init__(self, error: BaseException) -> None:
        self.error = error
        self.calls = 0

    async def txn(self, *, success: Sequence[Put], timeout: float | None) -> None:
        self.calls += 1
        if self.calls > 1:
            raise self.error


async def test_loads_lazily_inside_a_lock(kv: Client) -> None:
    revisions = []

    def puts() -> Iterator[Put]:
        for put in numbered(2500):
            revisions.append(kv.revision)
            yield put

    async with kv.lock("load"):
        assert await put_many(kv, puts(), timeout=None) == 2500
    assert [revisions.count(revision) for revision in sorted(set(revisions))] == [1001, 1000, 499]
    assert [record.text async for record in kv.scan(prefix=("n",))] == [str(number) for number in range(2500)]
    assert await put_many(kv, [], timeout=None) == 0


async def test_large_values_fit_into_requests(kv: Client) -> None:
    sizes = [500_000, model.VALUE_BYTES_MAX, 1, model.VALUE_BYTES_MAX, 300_000, 300_000]
    assert await put_many(kv, [Put((index,), bytes(size)) for index, size in enumerate(sizes)], timeout=None) == 6
    assert [len(record.value) async for record in kv.scan()] == sizes


async def test_repeated_key_behaves_as_consecutive_puts(kv: Client) -> None:
    assert await put_many(kv, [Put("a", "1"), Put("b", "2"), Put("a", "3"), Put("a", "4")], timeout=None) == 4
    assert [(record.text, record.version) async for record in kv.scan()] == [("4", 3), ("2", 1)]


async def test_batch_that_replaces_too_much_is_split(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    puts = [Put((number,), bytes(LARGE_RECORD_BYTES)) for number in range(20)]
    await put_many(kv, puts, timeout=None)
    monkeypatch.setattr(model, "REPLACED_BYTES_MAX", 4 * LARGE_RECORD_BYTES)
    assert await put_many(kv, puts, timeout=None) == 20
    records = [record async for record in kv.scan()]
    assert {record.version for record in records} == {2}
    assert records == sorted(records, key=lambda record: record.mod_revision)

    monkeypatch.setattr(model, "REPLACED_BYTES_MAX", LARGE_RECORD_BYTES)
    with pytest.raises(Refused, match="range_too_large") as caught:
        await put_many(kv, [Put("new", ""), *puts], timeout=None)
    assert (caught.value.written, caught.value.uncertain) == (1, 0)


async def test_refusal_names_the_item(kv: Client) -> None:
    with pytest.raises(Refused, match=r"wrote the first 1,000 items \(key: bad\) \[lease_not_found\]") as caught:
        await put_many(kv, [*numbered(1002), Put("bad", "", lease=7)], timeout=None)
    assert (caught.value.written, caught.value.uncertain, caught.value.operation) == (1000, 0, (1002,))
    assert (await kv.range(count_only=True)).count == 1000


@pytest.mark.parametrize(
    ("error", "uncertain"),
    [(Unavailable("down"), 0), (OutcomeUnknown("lost"), 500), (asyncio.CancelledError(), 500)],
)
async def test_failure_reports_the_batch_in_flight(error: BaseException, uncertain: int) -> None:
    with pytest.raises(type(error)) as caught:
        await put_many(FailingWriter(error), numbered(1500), timeout=None)
    assert (caught.value.written, caught.value.uncertain) == (1000, uncertain)
    printed = "".join(traceback.format_exception_only(caught.value))
    assert "wrote the first 1,000 items" in printed
    assert ("either all or none of the next 500" in printed) == bool(uncertain)


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("error", [ValueError("bad row"), OutcomeUnknown("another write"), FrozenError()])
async def test_items_before_a_failure_of_the_iterable_are_written(kv: Client, error: Exception) -> None:
    def puts() -> Iterator[Put]:
        yield from numbered(3)
        raise error

    with pytest.raises(type(error)) as caught:
        await put_many(kv, puts(), timeout=None)
    assert (caught.value.written, caught.value.uncertain) == (3, 0)
    assert (await kv.range(count_only=True)).count == 3


def test_blocking_load_advances_the_iterable_in_the_calling_thread(blocking_kv: SyncClient) -> None:
    blocking_kv.put("greeting", "hello")
    with closing(sqlite3.connect(":memory:")) as database:
        rows = database.execute("select 'a' union select 'b'")
        puts = (Put(name, blocking_kv.get("greeting", "").value) for (name,) in rows)
        assert put_many_blocking(blocking_kv, puts, timeout=None) == 2
    assert [record.text for record in blocking_kv.get_many(["a", "b"])] == ["hello", "hello"]
