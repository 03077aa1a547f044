"""String and tuple keys, `get_many` and cursor pagination, on an embedded store."""

from __future__ import annotations

from typing import Any

import pytest

import kvstore
from kvstore import Client, Position, Put, key_bytes
from kvstore.client.pages import cursor_after
from kvstore.protocol.keys import KEY_BYTES_MAX


async def test_tuple_keys_do_not_collide(kv: Client) -> None:
    async with kv.watch(prefix=("log", "ada")) as watch:
        await kv.put(("log", "ada/x"), "other", ttl=600)
        async with kv.transaction() as txn:
            txn.append(("log", "ada"), "één", ttl=600)
            txn.put(("count", 1), "1", ttl=600)
            txn.add(("count", 1), 1)
        event = await anext(watch)
    assert event.parts == ("log", "ada", Position(event.revision, 0))
    entry, count = await kv.get_many([event.parts, ("count", 1)])
    assert entry is not None
    assert count is not None
    assert (entry.text, count.text, count.lease) == ("één", "2", entry.lease)
    assert entry.lease > 0
    assert [record async for record in kv.scan(prefix=("log", "ada"))] == [entry]
    assert (await kv.txn([kvstore.present(("count", 1))])).succeeded
    assert not (await kv.txn([kvstore.present(("count",))])).succeeded
    async with kv.lock(("a",), wait_s=5), kv.lock(("a", 1), wait_s=5), kv.lock("a", wait_s=5):
        pass


async def test_get_many_reads_large_result_at_one_revision(kv: Client) -> None:
    assert await kv.get_many([("k", number) for number in range(300)]) == [None] * 300
    values = {0: "x" * 600_000, 1: "y" * 600_000, 9: "z"}
    for number, value in values.items():
        await kv.put(("k", number), value)
    read = kv._submitter.read

    async def read_and_write(*arguments: Any) -> object:
        response = await read(*arguments)
        await kv.put(("k", 9), "later")
        return response

    kv._submitter.read = read_and_write  # type: ignore[method-assign,assignment]
    records = await kv.get_many([("k", number) for number in range(10)])
    assert [record.text if record else None for record in records] == list(map(values.get, range(10)))


async def test_get_many_in_transaction_sees_own_writes_and_detects_conflicts(kv: Client) -> None:
    await kv.put("b", "1")
    txn = await kv.transaction().__aenter__()
    txn.put("a", "0")
    assert [record and record.text for record in await txn.get_many(["a", "b", "c", "b"])] == ["0", "1", None, "1"]
    with kv.outside():
        await kv.put("c", "2")
    with pytest.raises(kvstore.Refused, match="changed"):
        await txn.__aexit__(None, None, None)


async def test_ambiguous_arguments_are_rejected(kv: Client) -> None:
    for single in ("abc", ("orders", "ada")):
        with pytest.raises(TypeError, match="must be a list"):
            await kv.get_many(single)
        with pytest.raises(TypeError, match="must be a list"):
            await kv.access_add("shop", read=single)
    with pytest.raises(ValueError, match="at least 1"):
        await kv.put("a", "", ttl=0)
    with pytest.raises(ValueError, match="not both"):
        await kv.put("a", "", ttl=1, lease=1)


async def test_pages_stay_inside_their_prefix(kv: Client) -> None:
    await kv.txn(success=[Put((name, number), "") for name in "abc" for number in range(4)])
    prefix = key_bytes(("b",))
    for reverse in (False, True):
        first = await kv.page(("b",), limit=2, reverse=reverse)
        assert first.cursor is not None
        second = await kv.page(("b",), limit=2, reverse=reverse, cursor=first.cursor)
        assert second.cursor is None
        numbers = sorted(range(4), reverse=reverse)
        assert [record.parts for record in first.records + second.records] == [("b", number) for number in numbers]
        for suffix in (b"", b"\0", b"\xff" * (KEY_BYTES_MAX - len(prefix)), key_bytes(("c", 1))):
            forged = await kv.page(("b",), reverse=reverse, cursor=cursor_after(prefix, prefix + suffix, reverse))
            assert all(record.key.startswith(prefix) for record in forged.records)
        foreign_cursors = [
            cursor_after(key_bytes(("a",)), key_bytes(("a", 1)), reverse),
            cursor_after(prefix, prefix, not reverse),
        ]
        for cursor in (*foreign_cursors, first.cursor[:-1], "é", "A" * 100_000):
            with pytest.raises(ValueError, match="invalid cursor"):
                await kv.page(("b",), reverse=reverse, cursor=cursor)
    with pytest.raises(ValueError, match="invalid cursor"):  # the largest possible key
        await kv.page(b"\xff", cursor=cursor_after(b"\xff", b"\xff" * KEY_BYTES_MAX, False))


async def test_only_a_range_with_a_limit_counts_past_its_page(kv: Client, monkeypatch) -> None:
    await kv.put_many({("k", number): "" for number in range(30)})
    counts = []
    await_result = kv._submitter.await_result

    async def record_count(*arguments):
        result = await await_result(*arguments)
        counts.append(result.count)
        return result

    monkeypatch.setattr(kv._submitter, "await_result", record_count)
    await kv.page(("k",), limit=5)
    assert len([record async for record in kv.scan(prefix=("k",), page_records=20, reverse=True)]) == 30
    await kv.range(prefix=("k",), limit=5)
    assert counts == [5, 20, 10, 30]
