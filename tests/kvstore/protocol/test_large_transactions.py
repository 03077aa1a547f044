"""A transaction within the documented counts commits, or fails with the limit that docs/limits.md gives for it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from uuid import UUID

import pytest

import kvstore
from kvstore import Put, Refused, SyncClient
from kvstore.protocol.model import APPENDS_MAX, TXN_OPERATIONS_MAX, Append, Delete, Range, Txn, absent


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[SyncClient]:
    with kvstore.open_embedded_sync(tmp_path / "store", timeout_s=60) as client:
        yield client


@pytest.mark.parametrize("count", [5000, TXN_OPERATIONS_MAX // 3])
def test_nested_transactions_commit(kv: SyncClient, count: int) -> None:
    keys = [b"%d" % number for number in range(count)]
    assert kv.txn(success=[Txn((absent(key),), (Put(key, b""),)) for key in keys])
    assert kv.range(count_only=True).count == count


def test_every_operation_may_be_a_transaction(kv: SyncClient) -> None:
    assert kv.txn(success=[Txn()] * TXN_OPERATIONS_MAX)
    with pytest.raises(Refused, match=f"the limit is {TXN_OPERATIONS_MAX}"):
        kv.txn(success=[Txn()] * (TXN_OPERATIONS_MAX + 1))


@pytest.mark.parametrize("prefix", [b"p" * 33, f"events/{UUID(int=1)}/".encode()])
def test_appended_keys_count_towards_the_result(kv: SyncClient, prefix: bytes) -> None:
    def append_all(txn: kvstore.SyncTransaction) -> None:
        for _ in range(APPENDS_MAX):
            txn.append(prefix, b"")

    with pytest.raises(Refused, match=r"includes every appended key.*\[result_too_large\]"):
        kv.run_transaction(append_all)
    assert kv.range(count_only=True).count == 0
    assert kv.txn(success=[Append(prefix[:32], b"")] * APPENDS_MAX)


@pytest.mark.parametrize("kind", [Delete, Range])
def test_ranges_count_the_earlier_writes(kv: SyncClient, kind: type[Delete | Range]) -> None:
    puts = [Put(b"put/%d" % number, b"") for number in range(2000)]
    ranges = [kind(b"old/%d/" % number, end=b"old/%d0" % number) for number in range(2000)]
    alternating = [operation for pair in zip(puts, ranges, strict=True) for operation in pair]
    for operations in (alternating, [Txn(failure=(Put(b"a", b""),), success=tuple(alternating))]):
        with pytest.raises(Refused, match=r"for every 16 keys.*\[range_too_large\]"):
            kv.txn(success=operations)
    assert kv.txn(success=[*ranges, *puts])


def test_ranges_at_an_earlier_revision_have_a_flat_cost(kv: SyncClient) -> None:
    revision = kv.put("other", "1").revision
    kv.put("other", "2")
    assert kv.txn(success=[Range(b"a", b"b", revision=revision)] * 16)
    with pytest.raises(Refused, match="as 6250 if it reads an earlier revision"):
        kv.txn(success=[Range(b"a", b"b", revision=revision)] * 17)


def test_large_read_is_not_blamed_on_appends(kv: SyncClient) -> None:
    kv.put_many({"a": bytes(600_000), "b": bytes(600_000)})
    with pytest.raises(Refused, match="result_too_large") as caught:
        kv.txn(success=[Append(b"log/", b""), Range(b"a"), Range(b"b")])
    assert "appended" not in str(caught.value)
