"""Unit tests for optimistic transactions: commit conditions and the merging of writes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.counter import apply_add, combine
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    TXN_OPERATIONS_MAX,
    Add,
    Compare,
    Delete,
    Mutation,
    Put,
    Range,
    RangeResult,
    Record,
    Relation,
    Target,
    Txn,
    TxnResult,
    key_after,
)
from tests.kvstore.suites.client_suite import assert_rejected
from tests.support.fakes.server import FakeStore


class _Store:
    """A fake store that records the requests."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.reads: list[Range] = []
        self.commits: list[Txn] = []

    def put(self, key: bytes, value: bytes = b"") -> int:
        self.apply(Put(key, value))
        return self.store.revision

    def apply(self, request: Mutation) -> object:
        return self.store.apply(0, 0, 0, request)

    async def read(self, request: Range, timeout: float | None) -> RangeResult:
        self.reads.append(request)
        result = self.store.read(request)
        if not isinstance(result, RangeResult):
            raise Refused("refused", code=getattr(result, "code", "internal"))
        return result

    async def commit(self, request: Txn, timeout: float | None) -> TxnResult:
        self.commits.append(request)
        result = self.apply(request)
        if not isinstance(result, TxnResult):
            raise Refused("refused", code=getattr(result, "code", "internal"))
        return result

    def transaction(self) -> Transaction:
        return Transaction(self.read, self.commit, None)


@pytest.fixture
def store() -> _Store:
    return _Store()


async def test_read_key_is_compared_by_revision(store: _Store) -> None:
    revision = store.put(b"a", b"1")
    store.put(b"other")
    async with store.transaction() as txn:
        await txn.get(b"a")
        await txn.get(b"a")
        await txn.get(b"absent")
        txn.put(b"b", b"")
    (commit,) = store.commits
    assert commit.compare == (
        Compare(b"a", Target.MOD_REVISION, Relation.EQUAL, revision),
        Compare(b"absent", Target.MOD_REVISION, Relation.EQUAL, 0),
    )
    assert commit.success == (Put(b"b", b""),)
    assert commit.failure == ()
    assert [read.revision for read in store.reads] == [0, 2], "a repeated read must be served from the cache"


async def test_range_is_compared_by_revision_and_count(store: _Store) -> None:
    for key in (b"a1", b"a2", b"a3", b"b"):
        store.put(key)
    async with store.transaction() as txn:
        await txn.range(prefix=b"a")
        await txn.range(prefix=b"a")
        assert (await txn.get(b"a2")) is not None, "the key must be served from the cached range"
        txn.put(b"x", b"")
    assert store.commits[0].compare == (
        Compare(b"a", Target.MOD_REVISION, Relation.LESS, 5, b"b"),
        Compare(b"a", Target.COUNT, Relation.EQUAL, 3, b"b"),
    )


@pytest.mark.parametrize(("reverse", "start", "end"), [(False, b"a", b"a2\0"), (True, b"a3", b"b")])
async def test_limited_range_is_compared_only_as_far_as_it_was_read(
    store: _Store, reverse: bool, start: bytes, end: bytes
) -> None:
    for key in (b"a1", b"a2", b"a3", b"a4"):
        store.put(key)
    async with store.transaction() as txn:
        result = await txn.range(prefix=b"a", limit=2, reverse=reverse)
        assert (result.count, result.more) == (2, True)
        txn.put(b"x", b"")
    assert store.commits[0].compare == (
        Compare(start, Target.MOD_REVISION, Relation.LESS, 5, end),
        Compare(start, Target.COUNT, Relation.EQUAL, 2, end),
    )


async def test_whole_range_is_compared_if_limit_is_not_reached(store: _Store) -> None:
    store.put(b"a1")
    async with store.transaction() as txn:
        result = await txn.range(prefix=b"a", limit=2)
        assert not result.more
        txn.put(b"x", b"")
    assert store.commits[0].compare[0].end == b"b"


async def test_own_deletions_do_not_count_towards_limit(store: _Store) -> None:
    for key in (b"a1", b"a2", b"a3", b"a4"):
        store.put(key)
    async with store.transaction() as txn:
        txn.delete(b"a1")
        txn.delete(b"a2")
        result = await txn.range(prefix=b"a", limit=1)
        assert [record.key for record in result.records] == [b"a3"]
        assert result.more


async def test_snapshot_of_empty_store_stays_empty(store: _Store) -> None:
    """The snapshot is at revision 0, which in a request would mean the latest revision."""
    async with assert_rejected("conflict"), store.transaction() as txn:
        assert await txn.get(b"a") is None
        store.put(b"b")
        assert await txn.get(b"b") is None
        assert (await txn.range(prefix=b"")).records == ()
        txn.put(b"c", b"")
    assert len(store.reads) == 1


async def test_read_only_transaction_sends_no_commit(store: _Store) -> None:
    store.put(b"a")
    async with store.transaction() as txn:
        await txn.get(b"a")
        store.put(b"a")
    assert store.commits == []


async def test_blind_writes_compare_nothing(store: _Store) -> None:
    async with store.transaction() as txn:
        txn.put(b"a", b"1")
        txn.put(b"a", b"2")
        txn.add(b"n", 3)
        txn.add(b"n", 4, max=10)
        txn.delete(b"d")
    assert store.commits == [Txn((), (Put(b"a", b"2"), Add(b"n", 7, INT64_MIN + 4, 10), Delete(b"d")))]
    assert store.reads == []


async def test_add_to_known_value_is_validated_immediately(store: _Store) -> None:
    store.put(b"n", b"5")
    async with store.transaction() as txn:
        await txn.get(b"n")
        with pytest.raises(Refused) as caught:
            txn.add(b"n", -6, min=0)
        assert caught.value.code == "out_of_range"
        txn.add(b"n", -5, min=0)
        record = await txn.get(b"n")
        assert record is not None
        assert record.value == b"0"
        txn.put(b"p", b"1")
        txn.add(b"p", 1)
        txn.delete(b"q")
        txn.add(b"q", 1)
    assert store.commits[0].success == (Add(b"n", -5, 0), Put(b"p", b"2"), Put(b"q", b"1"))


async def test_key_read_after_blind_add_is_compared_on_commit(store: _Store) -> None:
    store.put(b"n", b"5")
    async with store.transaction() as txn:
        txn.add(b"n", 1)
        record = await txn.get(b"n")
        assert record is not None
        assert record.value == b"6"
    assert store.commits[0].compare == (Compare(b"n", Target.MOD_REVISION, Relation.EQUAL, 1),)


async def test_transaction_reads_its_own_writes(store: _Store) -> None:
    store.put(b"a", b"1")
    async with store.transaction() as txn:
        await txn.get(b"a")
        txn.put(b"a", b"2")
        txn.put(b"new", b"3", lease=9)
        assert await txn.get(b"a") == Record(b"a", b"2", 1, 1, 1)
        assert await txn.get(b"new") == Record(b"new", b"3", 0, 0, 0, 9)
        keys = await txn.range(prefix=b"", keys_only=True)
        assert [(record.key, record.value) for record in keys.records] == [(b"a", b""), (b"new", b"")]


LEASED_PUT = Put(b"n", b"1", 9)


@pytest.mark.parametrize(
    ("writes", "committed"),
    [
        ([LEASED_PUT, Add(b"n", 1)], Put(b"n", b"2", 9)),
        ([LEASED_PUT, Add(b"n", 1), Add(b"n", 1)], Put(b"n", b"3", 9)),
        ([Add(b"n", 1), LEASED_PUT], LEASED_PUT),
        ([LEASED_PUT, Put(b"n", b"5")], Put(b"n", b"5")),
        ([LEASED_PUT, Delete(b"n")], Delete(b"n")),
        ([LEASED_PUT, Delete(b"n"), Add(b"n", 4)], Put(b"n", b"4")),
        ([LEASED_PUT, Delete(b"n"), Put(b"n", b"5", 8), Add(b"n", 1)], Put(b"n", b"6", 8)),
    ],
)
async def test_merged_writes_keep_lease_of_last_put(
    store: _Store, writes: list[Put | Add | Delete], committed: Put | Delete
) -> None:
    async with store.transaction() as txn:
        for write in writes:
            if isinstance(write, Put):
                txn.put(write.key, write.value, lease=write.lease, keep_ttl=False)
            elif isinstance(write, Add):
                txn.add(write.key, write.delta)
            else:
                txn.delete(write.start)
        record = await txn.get(b"n")
        assert (record.lease if record is not None else 0) == (committed.lease if isinstance(committed, Put) else 0)
    assert store.commits[0].success == (committed,)


async def test_compacted_snapshot_counts_as_conflict(store: _Store) -> None:
    store.put(b"a")
    txn = store.transaction()
    async with assert_rejected("revision_compacted"), txn:
        await txn.get(b"a")
        store.put(b"b")
        store.store.compacted = 2
        await txn.get(b"b")
    assert txn.conflicted


async def test_too_many_compares_are_rejected_before_sending(store: _Store) -> None:
    store.put(b"a")
    async with assert_rejected("too_many_operations"), store.transaction() as txn:
        for number in range(TXN_OPERATIONS_MAX):
            await txn.get(b"%d" % number)
        txn.put(b"x", b"")
    assert store.commits == []


@pytest.mark.parametrize(
    "use",
    [
        lambda txn: txn.get(b"a"),
        lambda txn: txn.range(prefix=b"a"),
        lambda txn: txn.delete_range(prefix=b"a"),
        lambda txn: txn.__aenter__(),
    ],
)
async def test_transaction_cannot_be_used_outside_its_block(
    store: _Store, use: Callable[[Transaction], Awaitable[object]]
) -> None:
    async with store.transaction() as txn:
        pass
    with pytest.raises(ValueError):
        await use(txn)
    fresh = store.transaction()
    with pytest.raises(ValueError):
        fresh.put(b"a", b"")
    with pytest.raises(ValueError):
        fresh.delete(b"a")
    with pytest.raises(ValueError):
        fresh.add(b"a", 1)


async def test_invalid_arguments_raise(store: _Store) -> None:
    async with store.transaction() as txn:
        with pytest.raises(TypeError):
            txn.put(1, b"")  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            txn.put(b"a", 1)  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            txn.add(b"a", 1.0)  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            await txn.get(1)  # type: ignore[arg-type]
        with pytest.raises(ValueError):
            await txn.range(b"a", prefix=b"b")
        with pytest.raises(ValueError):
            await txn.range(prefix=b"b", limit=-1)
        with pytest.raises(Refused):
            txn.add(b"a", 2**63)


numbers = st.one_of(st.integers(-20, 20), st.sampled_from([INT64_MIN, INT64_MIN + 1, INT64_MAX - 1, INT64_MAX]))
bounds = st.one_of(st.none(), numbers)


@given(value=numbers, first_args=st.tuples(numbers, bounds, bounds), second_args=st.tuples(numbers, bounds, bounds))
def test_combined_add_is_equivalent_to_separate_adds(
    value: int, first_args: tuple[int, int | None, int | None], second_args: tuple[int, int | None, int | None]
) -> None:
    """The only exception is that deltas whose sum overflows 64 bits cannot be combined."""
    first = Add(b"n", *first_args)
    second = Add(b"n", *second_args)
    if not INT64_MIN <= first.delta + second.delta <= INT64_MAX:
        with pytest.raises(Refused):
            combine(first, second)
        return
    text = b"%d" % value
    try:
        separate: int | None = apply_add(second, b"%d" % apply_add(first, text))
    except Refused:
        separate = None
    try:
        combined: int | None = apply_add(combine(first, second), text)
    except Refused:
        combined = None
    assert combined == separate


@pytest.mark.parametrize(
    "text", [b"", b"-", b"+1", b"01", b"1.0", b" 1", b"x", "١".encode(), b"9223372036854775808", b"1" * 5000]
)
def test_add_to_non_numeric_value_is_rejected(text: bytes) -> None:
    with pytest.raises(Refused) as caught:
        apply_add(Add(b"n", 0), text)
    assert caught.value.code == "not_a_number"


@given(st.binary(min_size=1, max_size=6), st.binary(max_size=6))
def test_key_after_returns_immediate_successor(key: bytes, other: bytes) -> None:
    assert key < key_after(key)
    assert not key < other < key_after(key)


def test_key_after_respects_maximum_key_length() -> None:
    longest = b"k" * KEY_BYTES_MAX
    assert key_after(longest) == b"k" * (KEY_BYTES_MAX - 1) + b"l"
    assert key_after(b"a" + b"\xff" * (KEY_BYTES_MAX - 1)) == b"b"
