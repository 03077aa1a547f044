"""The client's `Transaction` against a real state machine: reads, commits and conflicts."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from kvstore.client.transactions import transaction
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    Delete,
    ErrorResult,
    Put,
    RangeResult,
    Record,
    Txn,
    key_after,
)
from tests.kvstore.state.node import StateNode

KEYS = (b"b", b"d", b"f", b"h")
TIMEOUT_S = 3.0


class Store(StateNode):
    def __init__(self, keys: tuple[bytes, ...] = KEYS) -> None:
        super().__init__()
        self.execute(Txn((), tuple(Put(key, b"1") for key in keys)))
        self.sent: list[Any] = []

    def transaction(self) -> Transaction:
        return Transaction(self._send, self._send, TIMEOUT_S)

    async def _send(self, request: Any, timeout_s: float | None) -> Any:
        assert timeout_s == TIMEOUT_S
        self.sent.append(request)
        result = self.execute(request)
        if isinstance(result, ErrorResult):
            raise Refused(result.message, code=result.code)
        return result


@pytest.mark.parametrize(("reverse", "checked"), [(False, b"abcdef"), (True, b"defghi")])
async def test_only_changes_within_read_range_conflict(
    reverse: bool, checked: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "RESULT_BYTES_MAX", 100)  # two records per page
    for key in (bytes([letter]) for letter in b"abcdefghij"):
        store = Store()
        txn = store.transaction()
        with suppress(Refused):
            async with txn:
                txn.delete(b"d")
                result = await txn.range(b"a", b"j", limit=2, reverse=reverse)
                assert ([record.key for record in result.records], result.more) == (
                    [b"h" if reverse else b"b", b"f"],
                    True,
                )
                store.execute(Delete(key) if key in KEYS else Put(key, b"new"))
        assert txn.conflicted is (key in checked), key
        assert (txn.result is None) is txn.conflicted


async def test_reads_return_own_writes_with_original_revisions() -> None:
    store = Store()
    async with store.transaction() as txn:
        await txn.range(b"a", b"f")
        for key in (b"a", b"b", b"f"):
            txn.put(key, b"7")
        for key in (b"c", b"d"):
            txn.add(key, 2)
        a = Record(b"a", b"7", 0, 0, 0)
        c = Record(b"c", b"2", 0, 0, 0)
        b = Record(b"b", b"7", 1, 1, 1)
        d = Record(b"d", b"3", 1, 1, 1)
        assert [await txn.get(key) for key in (b"a", b"b", b"d")] == [a, b, d]
        assert len(store.sent) == 1, "cached records must not be read again"
        assert await txn.range(b"a", b"f", limit=4) == RangeResult(1, (a, b, c, d), 4)
        assert await txn.range(b"a", b"f", limit=3, reverse=True) == RangeResult(1, (d, c, b), 3, True)
        assert (await txn.range(b"d", keys_only=True)).records == (Record(b"d", b"", 1, 1, 1),)
        assert await txn.delete_range(b"d", end=b"h") == 2
        assert store.sent[-1].keys_only, "a deletion must not fetch values"
        txn.put(b"x", b"", lease=9)
        assert await txn.get(b"x") == Record(b"x", b"", 0, 0, 0, 9)
        txn.delete(b"x")
    assert store.keys() == [b"a", b"b", b"c", b"h"]


async def test_snapshot_of_empty_store_stays_empty() -> None:
    store = Store(())
    async with store.transaction() as txn:
        assert await txn.get(b"a") is None
        store.execute(Put(b"a", b"1"))
        assert await txn.range(b"a", b"z") == RangeResult(0, (), 0)


async def test_error_names_invalid_argument() -> None:
    invalid: Any = 1.5
    async with Store().transaction() as txn:
        with pytest.raises(TypeError, match=r"^key "):
            await txn.get(invalid)
        for name, call in (
            ("key", lambda: txn.put(invalid, b"")),
            ("value", lambda: txn.put(b"a", invalid)),
            ("key", lambda: txn.delete(invalid)),
            ("key", lambda: txn.add(invalid, 1)),
        ):
            with pytest.raises(TypeError, match=f"^{name} "):
                call()
        for name in ("delta", "min", "max"):
            with pytest.raises(TypeError, match=f"^{name} "):
                txn.add(b"a", **{"delta": 1, name: invalid})
            with pytest.raises(Refused, match=f"^{name} ") as caught:
                txn.add(b"a", **{"delta": 1, name: INT64_MAX + 1})
            assert caught.value.code == "invalid_request"
        txn.add(b"a", 1, min=INT64_MIN, max=INT64_MAX)


async def test_reads_and_writes_share_operation_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "TXN_OPERATIONS_MAX", 3)

    async def commit(reads: int, writes: int) -> None:
        async with Store().transaction() as txn:
            for key in KEYS[:reads]:
                await txn.get(key)
            for key in KEYS[:writes] * 2:
                txn.put(key, b"")

    for reads, writes in ((0, 3), (2, 1)):
        await commit(reads, writes)
        with pytest.raises(Refused) as caught:
            await commit(reads, writes + 1)
        assert caught.value.code == "too_many_operations"


def test_key_after_respects_maximum_key_length() -> None:
    assert key_after(b"a" * KEY_BYTES_MAX) == b"a" * (KEY_BYTES_MAX - 1) + b"b"
