"""Client contract tests, shared by the fake server, the embedded store and a real cluster.

Subclass `ClientSuite` and provide a `kv_factory` fixture. Each call to the factory must open a new client for the same
store, with `timeout_s=PATIENCE_S`, and the fixture must close them on teardown. Tests can share a store because each
uses a unique key prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import (
    Add,
    Client,
    Compare,
    Delete,
    Put,
    Range,
    Refused,
    Relation,
    SortBy,
    Target,
    Transaction,
    Txn,
)
from kvstore.protocol import model
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    REQUEST_BYTES_MAX,
    TXN_OPERATIONS_MAX,
    VALUE_BYTES_MAX,
)

KvFactory = Callable[[], Awaitable[Client]]


def value_of(record: kvstore.Record | None) -> bytes | None:
    return None if record is None else record.value


def drop_connections(kv: Client) -> None:
    """Simulate a network failure by closing all of a client's connections."""
    for link in tuple(kv._submitter.loop_state().pool._links.values()):
        link.close("simulated network failure")


@contextlib.asynccontextmanager
async def assert_rejected(code: str, operation: tuple[int, ...] | None = None) -> AsyncIterator[None]:
    """Assert that the block raises `Refused` with the given code and, optionally, operation path."""
    with pytest.raises(Refused) as caught:
        yield
    assert caught.value.code == code, caught.value
    assert caught.value.message
    if operation is not None:
        assert caught.value.operation == operation


class ClientSuite:
    @pytest.fixture
    async def kv(self, kv_factory: KvFactory) -> Client:
        return await kv_factory()

    @pytest.fixture
    async def rival(self, kv: Client, kv_factory: KvFactory) -> Client:
        """Another client, which may write while `kv` is in a transaction."""
        return await kv_factory()

    @pytest.fixture
    def prefix(self) -> bytes:
        """A prefix that no other test uses."""
        return uuid.uuid4().hex.encode() + b"/"

    # --- single keys --------------------------------------------------------------------------------------------------

    async def test_put_then_get(self, kv: Client, prefix: bytes) -> None:
        first = await kv.put(prefix + b"a", b"1")
        second = await kv.put(prefix + b"a", b"2")
        assert second.revision > first.revision
        record = await kv.get(prefix + b"a")
        assert record is not None
        assert (record.key, record.value, record.version) == (prefix + b"a", b"2", 2)
        assert (record.create_revision, record.mod_revision) == (first.revision, second.revision)
        assert kv.revision >= second.revision

    async def test_get_returns_none_for_missing_key(self, kv: Client, prefix: bytes) -> None:
        assert await kv.get(prefix + b"nothing") is None
        assert await kv.get(prefix + b"nothing", level="local") is None

    async def test_keys_and_values_are_binary_safe(self, kv: Client, prefix: bytes) -> None:
        for key, value in ((b"\0", b""), (b"\xff\xff", b"\0\xff"), ("schlüssel".encode(), b"\r\n")):
            await kv.put(prefix + key, value)
            assert value_of(await kv.get(prefix + key)) == value

    async def test_put_and_delete_return_the_previous_record(self, kv: Client, prefix: bytes) -> None:
        assert (await kv.put(prefix + b"a", b"1", prev=True)).prev is None
        before = (await kv.put(prefix + b"a", b"2", prev=True)).prev
        assert before is not None
        assert before.value == b"1"
        assert (await kv.put(prefix + b"a", b"3")).prev is None
        first_delete = await kv.delete(prefix + b"a", prev=True)
        assert (first_delete.deleted, [record.value for record in first_delete.prev]) == (1, [b"3"])
        second_delete = await kv.delete(prefix + b"a", prev=True)
        assert (second_delete.deleted, second_delete.prev) == (0, ())
        assert await kv.get(prefix + b"a") is None

    async def test_delete_removes_range_or_prefix(self, kv: Client, prefix: bytes) -> None:
        for letter in b"abcde":
            await kv.put(prefix + bytes([letter]), b"x")
        assert (await kv.delete(prefix + b"b", end=prefix + b"d")).deleted == 2
        assert [record.key[-1:] for record in (await kv.range(prefix=prefix)).records] == [b"a", b"d", b"e"]
        assert (await kv.delete_prefix(prefix)).deleted == 3
        assert (await kv.range(prefix=prefix)).count == 0

    async def test_recreated_key_starts_at_version_1(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        await kv.put(prefix + b"a", b"2")
        await kv.delete(prefix + b"a")
        created = await kv.put(prefix + b"a", b"3")
        record = await kv.get(prefix + b"a")
        assert record is not None
        assert (record.version, record.create_revision) == (1, created.revision)

    async def test_add_stores_and_returns_sum(self, kv: Client, prefix: bytes) -> None:
        assert (await kv.add(prefix + b"n", 5)).value == 5
        assert (await kv.add(prefix + b"n", -7)).value == -2
        assert value_of(await kv.get(prefix + b"n")) == b"-2"
        assert (await kv.add(prefix + b"n", 2, min=0, max=0)).value == 0

    async def test_rejected_add_changes_nothing(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"text", b"12x")
        await kv.add(prefix + b"n", 3)
        async with assert_rejected("out_of_range"):
            await kv.add(prefix + b"n", -4, min=0)
        async with assert_rejected("out_of_range"):
            await kv.add(prefix + b"n", 1, max=3)
        async with assert_rejected("not_a_number"):
            await kv.add(prefix + b"text", 1)
        await kv.put(prefix + b"big", str(INT64_MAX).encode())
        async with assert_rejected("overflow"):
            await kv.add(prefix + b"big", 1)
        record = await kv.get(prefix + b"n")
        assert record is not None
        assert (record.value, record.version) == (b"3", 1)

    # --- ranges -------------------------------------------------------------------------------------------------------

    async def test_range_supports_bounds_limit_and_count(
        self, kv: Client, prefix: bytes, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for letter in b"edcba":
            await kv.put(prefix + bytes([letter]), bytes([letter]) * 3)

        def names(result: kvstore.RangeResult) -> bytes:
            return b"".join(record.key[-1:] for record in result.records)

        assert names(await kv.range(prefix=prefix)) == b"abcde"
        assert names(await kv.range(prefix + b"b", prefix + b"d")) == b"bc"
        assert names(await kv.range(prefix + b"b")) == b"b"
        assert names(await kv.range(prefix=prefix, reverse=True)) == b"edcba"
        limited = await kv.range(prefix=prefix, limit=2)
        assert (names(limited), limited.count, limited.more) == (b"ab", 5, True)
        exact = await kv.range(prefix=prefix, limit=5)
        assert (names(exact), exact.count, exact.more) == (b"abcde", 5, False)
        count_result = await kv.range(prefix=prefix, count_only=True)
        assert (count_result.records, count_result.count) == ((), 5)
        with monkeypatch.context() as patched:
            # If the store runs in this process, the count now takes several requests.
            patched.setattr(model, "SCANNED_MAX", 2)
            assert (await kv.range(prefix=prefix, count_only=True)).count == 5
        keys = await kv.range(prefix=prefix, keys_only=True)
        assert names(keys) == b"abcde"
        assert {record.value for record in keys.records} == {b""}
        assert names(await kv.range(prefix + b"c", prefix + b"c")) == b""

    async def test_range_supports_each_sort_order(self, kv: Client, prefix: bytes) -> None:
        for key, value in ((b"a", b"3"), (b"b", b"1"), (b"c", b"2"), (b"a", b"9")):
            await kv.put(prefix + key, value)
        order = {
            SortBy.KEY: b"abc",
            SortBy.VALUE: b"bca",
            SortBy.VERSION: b"bca",
            SortBy.CREATE_REVISION: b"abc",
            SortBy.MOD_REVISION: b"bca",
        }
        for sort, expected in order.items():
            result = await kv.range(prefix=prefix, sort=sort)
            assert b"".join(record.key[-1:] for record in result.records) == expected, sort

    async def test_reads_at_older_revisions(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"before", b"")
        first = (await kv.put(prefix + b"a", b"1")).revision
        second = (await kv.put(prefix + b"a", b"2")).revision
        third = (await kv.delete(prefix + b"a")).revision
        await kv.put(prefix + b"b", b"")
        assert await kv.get(prefix + b"a") is None
        for revision, value in ((first - 1, None), (first, b"1"), (second, b"2"), (third, None)):
            record = await kv.get(prefix + b"a", revision=revision)
            assert (record.value if record else None) == value
            result = await kv.range(prefix=prefix, revision=revision, level="local")
            values = [record.value for record in result.records if record.key == prefix + b"a"]
            assert values == ([value] if value else [])
        async with assert_rejected("revision_in_future"):
            await kv.get(prefix + b"a", revision=kv.revision + 1_000_000)

    async def test_read_of_compacted_revision_is_rejected(self, kv: Client, prefix: bytes) -> None:
        old = (await kv.put(prefix + b"a", b"1")).revision
        new = (await kv.put(prefix + b"a", b"2")).revision
        await kv.compact(new)
        async with assert_rejected("revision_compacted"):
            await kv.get(prefix + b"a", revision=old)
        assert value_of(await kv.get(prefix + b"a", revision=new)) == b"2"

    async def test_scan_reads_all_pages_at_one_revision(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        await kv.txn(success=[Put(prefix + b"%04d" % number, b"v") for number in range(100)])
        seen: list[bytes] = []
        async for record in kv.scan(prefix=prefix, page_records=7):
            if len(seen) == 10:  # the running scan must not see these changes
                await kv.put(prefix + b"0050x", b"later")
                await kv.delete(prefix + b"0060")
            seen.append(record.key)
        assert seen == [prefix + b"%04d" % number for number in range(100)]
        backwards = [record.key async for record in kv.scan(prefix=prefix, page_records=7, reverse=True)]
        assert len(backwards) == 100
        assert backwards == sorted(backwards, reverse=True)
        assert [record.key async for record in kv.scan(prefix + b"0003", prefix + b"0006", page_records=2)] == seen[3:6]
        assert [record async for record in kv.scan(prefix=prefix + b"none")] == []

    async def test_pages_are_limited_by_size(self, kv: Client, prefix: bytes) -> None:
        value = random.Random(1).randbytes(300_000)
        for number in range(8):
            await kv.put(prefix + b"%d" % number, value)
        page = await kv.range(prefix=prefix, limit=8)
        assert page.more
        assert 0 < len(page.records) < 8
        assert page.count == len((await kv.range(prefix=prefix)).records) == 8
        assert [record.value async for record in kv.scan(prefix=prefix)] == [value] * 8

    async def test_largest_key_and_value_round_trip(self, kv: Client, prefix: bytes) -> None:
        key = prefix + b"k" * (KEY_BYTES_MAX - len(prefix))
        # The whole record must fit in one result.
        value = random.Random(2).randbytes(VALUE_BYTES_MAX - KEY_BYTES_MAX - 64)
        await kv.put(key, value)
        record = await kv.get(key)
        assert record is not None
        assert (record.key, record.value) == (key, value)
        assert [item.key async for item in kv.scan(prefix=prefix, page_records=1)] == [key]

    # --- conditional transactions -------------------------------------------------------------------------------------

    async def test_txn_takes_one_branch(self, kv: Client, prefix: bytes) -> None:
        create = [Compare(prefix + b"a", Target.VERSION, Relation.EQUAL, 0)]
        first = await kv.txn(create, [Put(prefix + b"a", b"1")], [Range(prefix + b"a")])
        assert first.succeeded
        second = await kv.txn(create, [Put(prefix + b"a", b"2")], [Range(prefix + b"a")])
        assert not second.succeeded
        (existing,) = second.results
        assert isinstance(existing, kvstore.RangeResult)
        assert existing.records[0].value == b"1"

    async def test_txn_writes_share_one_revision(self, kv: Client, prefix: bytes) -> None:
        result = await kv.txn(
            success=[Put(prefix + b"a", b""), Add(prefix + b"n", 2), Delete(prefix + b"zz"), Range(prefix + b"a")]
        )
        put, add, delete, _ = result.results
        assert isinstance(put, kvstore.PutResult)
        assert isinstance(add, kvstore.AddResult)
        assert isinstance(delete, kvstore.DeleteResult)
        assert add.value == 2
        records = (await kv.range(prefix=prefix)).records
        assert {record.mod_revision for record in records} == {result.revision}

    async def test_rejected_txn_writes_nothing(self, kv: Client, prefix: bytes) -> None:
        async with assert_rejected("out_of_range", (1,)):
            await kv.txn(success=[Put(prefix + b"order", b""), Add(prefix + b"stock", -1, min=0)])
        async with assert_rejected("out_of_range", (1, 0)):
            await kv.txn(success=[Put(prefix + b"order", b""), Txn((), (Add(prefix + b"stock", -1, min=0),))])
        async with assert_rejected("duplicate_key"):
            await kv.txn(success=[Put(prefix + b"a", b""), Put(prefix + b"a", b"")])
        assert (await kv.range(prefix=prefix)).count == 0

    async def test_nested_txn_evaluates_its_own_compares(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"7")
        nested = Txn(
            (Compare(prefix + b"a", Target.NUMBER, Relation.GREATER, 5),),
            (Put(prefix + b"big", b""),),
            (Put(prefix + b"small", b""),),
        )
        result = await kv.txn([Compare(prefix + b"a", Target.VALUE, Relation.EQUAL, b"7")], [nested])
        assert result.succeeded
        assert await kv.get(prefix + b"big") is not None
        assert await kv.get(prefix + b"small") is None

    async def test_read_only_txn_returns_each_range(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        before = kv.revision
        result = await kv.txn(
            [Compare(prefix + b"a", Target.VALUE, Relation.EQUAL, b"1")], [Range(prefix + b"a"), Range(prefix + b"b")]
        )
        assert result.succeeded
        first, second = result.results
        assert isinstance(first, kvstore.RangeResult)
        assert isinstance(second, kvstore.RangeResult)
        assert (first.count, second.count) == (1, 0)
        assert kv.revision >= before

    async def test_compares_on_ranges(self, kv: Client, prefix: bytes) -> None:
        end = kvstore.prefix_end(prefix)
        await kv.put(prefix + b"a", b"1")
        revision = (await kv.put(prefix + b"b", b"1")).revision
        for compare, holds in (
            (Compare(prefix, Target.COUNT, Relation.EQUAL, 2, end), True),
            (Compare(prefix, Target.COUNT, Relation.EQUAL, 1, end), False),
            (Compare(prefix, Target.MOD_REVISION, Relation.LESS, revision + 1, end), True),
            (Compare(prefix, Target.MOD_REVISION, Relation.LESS, revision, end), False),
            (Compare(prefix + b"x", Target.MOD_REVISION, Relation.LESS, 1, end), True),
            (Compare(prefix + b"x", Target.COUNT, Relation.EQUAL, 0, end), True),
        ):
            result = await kv.txn([compare], [Range(prefix + b"a")])
            assert result.succeeded is holds, compare

    # --- limits -------------------------------------------------------------------------------------------------------

    async def test_request_limits_are_enforced(self, kv: Client, prefix: bytes) -> None:
        async with assert_rejected("key_empty"):
            await kv.put(b"", b"")
        async with assert_rejected("key_too_large"):
            await kv.put(b"k" * (KEY_BYTES_MAX + 1), b"")
        async with assert_rejected("value_too_large"):
            await kv.put(prefix, b"v" * (VALUE_BYTES_MAX + 1))
        async with assert_rejected("request_too_large"):
            half = b"v" * (REQUEST_BYTES_MAX // 2)
            await kv.txn(success=[Put(prefix + b"a", half), Put(prefix + b"b", half)])
        async with assert_rejected("too_many_operations"):
            await kv.txn(success=[Put(prefix + b"%d" % number, b"") for number in range(TXN_OPERATIONS_MAX + 1)])
        async with assert_rejected("invalid_range"):
            await kv.range(prefix + b"b", prefix + b"a")
        async with assert_rejected("invalid_request"):
            await kv.add(prefix, INT64_MAX + 1)
        async with assert_rejected("invalid_request"):
            await kv.add(prefix, 0, min=1, max=0)
        async with assert_rejected("invalid_request"):
            await kv.add(prefix, 0, min=INT64_MIN - 1)
        assert (await kv.txn(success=[Put(prefix + b"%d" % n, b"") for n in range(TXN_OPERATIONS_MAX)])).succeeded
        assert (await kv.range(prefix=prefix, count_only=True)).count == TXN_OPERATIONS_MAX

    async def test_invalid_arguments_raise_before_sending(self, kv: Client) -> None:
        for call in (
            lambda: kv.put(7, b""),  # type: ignore[arg-type]
            lambda: kv.put(b"k", 7),  # type: ignore[arg-type]
            lambda: kv.get(None),  # type: ignore[arg-type]
            lambda: kv.add(b"k", 1.5),  # type: ignore[arg-type]
            lambda: kv.add(b"k", True),
            lambda: kv.range(prefix=["p"]),  # type: ignore[arg-type]
            lambda: kv.delete(b"k", end=("end", 1.5)),  # type: ignore[arg-type]
        ):
            with pytest.raises(TypeError):
                await call()
        for call in (
            lambda: kv.get(b"k", level="newest"),  # type: ignore[arg-type]
            lambda: kv.range(b"a", prefix=b"p"),
            lambda: kv.put(b"k", b"", timeout=0),
            lambda: kv.put(b"k", b"", timeout=float("nan")),
        ):
            with pytest.raises(ValueError):
                await call()

    # --- consistency --------------------------------------------------------------------------------------------------

    async def test_linearizable_reads_see_other_clients_writes(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        other = await kv_factory()
        for number in range(20):
            await kv.put(prefix + b"a", b"%d" % number)
            assert value_of(await other.get(prefix + b"a")) == b"%d" % number

    async def test_local_reads_see_own_writes(self, kv: Client, prefix: bytes) -> None:
        for number in range(50):
            await kv.put(prefix + b"a", b"%d" % number)
            assert value_of(await kv.get(prefix + b"a", level="local")) == b"%d" % number

    async def test_concurrent_puts_get_distinct_revisions(self, kv: Client, prefix: bytes) -> None:
        results = await asyncio.gather(*(kv.put(prefix + b"%04d" % n, b"%d" % n) for n in range(1000)))
        assert len({result.revision for result in results}) == 1000
        stored = {record.key: record.value async for record in kv.scan(prefix=prefix)}
        assert stored == {prefix + b"%04d" % n: b"%d" % n for n in range(1000)}

    async def test_concurrent_adds_lose_no_updates(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        clients = [kv, await kv_factory(), await kv_factory()]
        results = await asyncio.gather(*(clients[n % 3].add(prefix + b"n", 1) for n in range(300)))
        assert sorted(result.value for result in results) == list(range(1, 301))

    async def test_writes_apply_exactly_once_across_disconnects(self, kv: Client, prefix: bytes) -> None:
        calls = [asyncio.ensure_future(kv.add(prefix + b"n", 1, timeout=PATIENCE_S)) for _ in range(400)]
        for _ in range(4):
            # Let some calls complete while others are in flight. The exact split does not matter.
            await asyncio.sleep(0.005)
            drop_connections(kv)
        values = [(await call).value for call in calls]
        assert sorted(values) == list(range(1, 401))

    async def test_cancelled_calls_leave_the_client_working(self, kv: Client, prefix: bytes) -> None:
        calls = [asyncio.ensure_future(kv.add(prefix + b"n", 1)) for _ in range(200)]
        await asyncio.sleep(0)
        for call in calls[::2]:
            call.cancel()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        done = [outcome for outcome in outcomes if isinstance(outcome, kvstore.AddResult)]
        assert len(done) == 100
        record = await kv.get(prefix + b"n")
        assert record is not None
        assert 100 <= int(record.value) <= 200

    # --- optimistic transactions --------------------------------------------------------------------------------------

    async def test_transaction_reads_and_writes(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        async with kv.transaction() as txn:
            record = await txn.get(prefix + b"a")
            assert record is not None
            txn.put(prefix + b"b", record.value + b"!")
            txn.delete(prefix + b"a")
        assert txn.result is not None
        assert await kv.get(prefix + b"a") is None
        copied = await kv.get(prefix + b"b")
        assert copied is not None
        assert copied.mod_revision == txn.result.revision

    async def test_transaction_reads_one_revision(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        await kv.put(prefix + b"b", b"1")
        async with kv.transaction() as txn:
            first = await txn.get(prefix + b"a")
            with kv.outside():
                await kv.txn(success=[Put(prefix + b"a", b"2"), Put(prefix + b"b", b"2")])
            second = await txn.get(prefix + b"b")
            assert first is not None
            assert second is not None
            assert (first.value, second.value) == (b"1", b"1")
            assert [record.value for record in (await txn.range(prefix=prefix)).records] == [b"1", b"1"]

    async def test_transaction_sees_its_own_writes(self, kv: Client, prefix: bytes) -> None:
        await kv.txn(
            success=[
                Put(prefix + b"a", b"1"),
                Put(prefix + b"b", b"2"),
                Put(prefix + b"c", b"3"),
                Put(prefix + b"n", b"5"),
            ]
        )
        async with kv.transaction() as txn:
            txn.put(prefix + b"b", b"new")
            txn.put(prefix + b"bb", b"newer")
            txn.delete(prefix + b"c")
            txn.add(prefix + b"n", 2)
            txn.add(prefix + b"n", 3, max=10)
            result = await txn.range(prefix=prefix)
            values = {record.key.removeprefix(prefix): record.value for record in result.records}
            assert values == {b"a": b"1", b"b": b"new", b"bb": b"newer", b"n": b"10"}
            assert result.count == 4
            assert await txn.get(prefix + b"c") is None
            assert value_of(await txn.get(prefix + b"n")) == b"10"
            limited = await txn.range(prefix=prefix, limit=3, reverse=True)
            assert [record.key.removeprefix(prefix) for record in limited.records] == [b"n", b"bb", b"b"]
            assert limited.more
        stored = {record.key.removeprefix(prefix): record.value async for record in kv.scan(prefix=prefix)}
        assert stored == values

    async def test_transaction_with_an_exception_writes_nothing(self, kv: Client, prefix: bytes) -> None:
        txn = kv.transaction()

        async def write_and_raise() -> None:
            async with txn:
                txn.put(prefix + b"a", b"1")
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await write_and_raise()
        assert await kv.get(prefix + b"a") is None
        with pytest.raises(ValueError):
            txn.put(prefix + b"a", b"1")
        with pytest.raises(ValueError):
            await txn.get(prefix + b"a")

    async def test_lost_update_conflicts(self, kv: Client, rival: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        async with assert_rejected("conflict"), kv.transaction() as txn:
            await txn.get(prefix + b"a")
            with kv.outside():
                await rival.put(prefix + b"a", b"2")
            txn.put(prefix + b"a", b"3")
        assert txn.conflicted
        assert value_of(await kv.get(prefix + b"a")) == b"2"

    async def test_transaction_conflicts_if_key_is_created_or_deleted(
        self, kv: Client, rival: Client, prefix: bytes
    ) -> None:
        async with assert_rejected("conflict"), kv.transaction() as txn:
            assert await txn.get(prefix + b"a") is None
            with kv.outside():
                await rival.put(prefix + b"a", b"")
            txn.put(prefix + b"b", b"")
        async with assert_rejected("conflict"), kv.transaction() as txn:
            assert await txn.get(prefix + b"a") is not None
            with kv.outside():
                await rival.delete(prefix + b"a")
            txn.put(prefix + b"b", b"")
        # Recreating the key with the same value is a conflict too.
        async with assert_rejected("conflict"), kv.transaction() as txn:
            with kv.outside():
                await rival.put(prefix + b"a", b"")
            await txn.get(prefix + b"a")
            with kv.outside():
                await rival.delete(prefix + b"a")
                await rival.put(prefix + b"a", b"")
            txn.put(prefix + b"b", b"")
        assert await kv.get(prefix + b"b") is None

    async def test_write_skew_conflicts(self, kv: Client, rival: Client, prefix: bytes) -> None:
        """Two doctors are on call, and each tries to sign off after seeing that the other is still on."""
        await kv.txn(success=[Put(prefix + b"alice", b"on"), Put(prefix + b"bob", b"on")])
        async with assert_rejected("conflict"), kv.transaction() as first:
            await first.range(prefix=prefix)
            with kv.outside():
                async with rival.transaction() as second:
                    assert len([r for r in (await second.range(prefix=prefix)).records if r.value == b"on"]) == 2
                    second.put(prefix + b"bob", b"off")
            first.put(prefix + b"alice", b"off")
        assert [record.value for record in (await kv.range(prefix=prefix)).records] == [b"on", b"off"]

    async def test_phantoms_conflict(self, kv: Client, rival: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"order/1", b"")
        for change in (lambda: rival.put(prefix + b"order/2", b""), lambda: rival.delete(prefix + b"order/1")):
            async with assert_rejected("conflict"), kv.transaction() as txn:
                orders = await txn.range(prefix=prefix + b"order/")
                with kv.outside():
                    await change()
                txn.put(prefix + b"total", b"%d" % orders.count)
        assert await kv.get(prefix + b"total") is None

    async def test_only_the_part_of_a_range_that_was_read_can_conflict(
        self, kv: Client, rival: Client, prefix: bytes
    ) -> None:
        for letter in b"abcd":
            await rival.put(prefix + bytes([letter]), b"")
        async with kv.transaction() as txn:
            assert len((await txn.range(prefix=prefix, limit=2)).records) == 2
            with kv.outside():
                await rival.put(prefix + b"c", b"changed beyond what was read")
            txn.put(prefix + b"x", b"")
        async with assert_rejected("conflict"), kv.transaction() as txn:
            await txn.range(prefix=prefix, limit=2)
            with kv.outside():
                await rival.put(prefix + b"aa", b"inside")
            txn.put(prefix + b"y", b"")
        async with assert_rejected("conflict"), kv.transaction() as txn:
            await txn.range(prefix=prefix, limit=2, reverse=True)
            with kv.outside():
                await rival.put(prefix + b"dd", b"inside")
            txn.put(prefix + b"y", b"")

    async def test_blind_adds_never_conflict(self, kv: Client, rival: Client, prefix: bytes) -> None:
        async with kv.transaction() as txn:
            await txn.get(prefix + b"a")
            txn.add(prefix + b"n", 1)
            with kv.outside():
                await rival.add(prefix + b"n", 5)
        assert value_of(await kv.get(prefix + b"n")) == b"6"
        async with assert_rejected("out_of_range"), kv.transaction() as txn:
            txn.add(prefix + b"n", -7, min=0)
            txn.put(prefix + b"order", b"")
        assert await kv.get(prefix + b"order") is None

    async def test_range_deletion_in_a_transaction(self, kv: Client, prefix: bytes) -> None:
        await kv.txn(success=[Put(prefix + b"%d" % number, b"") for number in range(5)])
        async with kv.transaction() as txn:
            txn.put(prefix + b"7", b"own")
            assert await txn.delete_range(prefix=prefix) == 6
            txn.put(prefix + b"9", b"kept")
        assert [record.key for record in (await kv.range(prefix=prefix)).records] == [prefix + b"9"]

    async def test_read_only_and_empty_transactions_commit(self, kv: Client, rival: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"a", b"1")
        async with kv.transaction() as txn:
            await txn.get(prefix + b"a")
            with kv.outside():
                await rival.put(prefix + b"a", b"2")
        assert txn.result is None
        async with kv.transaction():
            pass

    async def test_oversized_transaction_is_rejected(self, kv: Client, prefix: bytes) -> None:
        async with assert_rejected("too_many_operations"), kv.transaction() as txn:
            for number in range(TXN_OPERATIONS_MAX + 1):
                txn.put(prefix + b"%d" % number, b"")
        assert (await kv.range(prefix=prefix)).count == 0

    async def test_run_transaction_retries_on_conflict(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        async def increment(txn: Transaction) -> int:
            record = await txn.get(prefix + b"n")
            value = int(record.value) + 1 if record else 1
            txn.put(prefix + b"n", b"%d" % value)
            return value

        other = await kv_factory()
        clients = [kv, other]
        values = await asyncio.gather(*(clients[n % 2].run_transaction(increment, attempts=200) for n in range(20)))
        assert sorted(values) == list(range(1, 21))
        record = await kv.get(prefix + b"n")
        assert record is not None
        assert (record.value, record.version) == (b"20", 20)

    async def test_run_transaction_raises_after_last_attempt(self, kv: Client, prefix: bytes) -> None:
        attempts = 0

        async def always_conflict(txn: Transaction) -> None:
            nonlocal attempts
            attempts += 1
            key = prefix + b"%d" % attempts  # avoid the write intent on the previous attempt's key
            await txn.get(key)
            with kv.outside():
                await kv.put(key, b"other")
            txn.put(key, b"mine")

        async with assert_rejected("conflict"):
            await kv.run_transaction(always_conflict, attempts=3)
        assert attempts == 3

    async def test_concurrent_transfers_preserve_total(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        accounts = [prefix + b"account/%d" % number for number in range(4)]
        await kv.txn(success=[Put(account, b"100") for account in accounts])
        clients = [kv, await kv_factory(), await kv_factory()]

        async def worker(client: Client, rng: random.Random) -> None:
            async def transfer(txn: Transaction) -> None:
                source, target = rng.sample(accounts, 2)
                amount = rng.randrange(1, 60)
                snapshot = {record.key: int(record.value) for record in (await txn.range(prefix=prefix)).records}
                assert sum(snapshot.values()) == 400
                if snapshot[source] >= amount:
                    txn.put(source, b"%d" % (snapshot[source] - amount))
                    txn.put(target, b"%d" % (snapshot[target] + amount))

            for _ in range(8):
                await client.run_transaction(transfer, attempts=500)

        await asyncio.gather(*(worker(client, random.Random(n)) for n, client in enumerate(clients * 2)))
        balances = [int(record.value) for record in (await kv.range(prefix=prefix)).records]
        assert sum(balances) == 400
        assert min(balances) >= 0

    async def test_status_reports_identity_and_revision(self, kv: Client, prefix: bytes) -> None:
        written = await kv.put(prefix + b"a", b"")
        status = await kv.status()
        assert status.name
        assert status.cluster_id
        assert status.revision >= written.revision
