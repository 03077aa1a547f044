"""Example-based tests of operations and transactions. See `test_txn_model.py` for the property tests."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    RESULT_BYTES_MAX,
    VALUE_BYTES_MAX,
    Add,
    AddResult,
    Append,
    Compare,
    Delete,
    DeleteResult,
    DetailedError,
    Put,
    PutResult,
    Range,
    RangeResult,
    Record,
    Relation,
    SortBy,
    Target,
    Txn,
    TxnResult,
)
from kvstore.state import ranges
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import StateNode


class Store(StateNode):
    def txn(self, *success: Any, compare: tuple[Compare, ...] = (), failure: tuple[Any, ...] = ()) -> Any:
        return self.execute(Txn(compare, success, failure))


@pytest.fixture
def store() -> Store:
    return Store()


# --- single operations ------------------------------------------------------------------------------------------------


def test_put_increments_version(store: Store) -> None:
    assert store.execute(Put(b"a", b"1", prev=True)) == PutResult(1)
    assert store.execute(Put(b"b", b"1")) == PutResult(2)
    assert store.execute(Put(b"a", b"2", prev=True)) == PutResult(3, Record(b"a", b"1", 1, 1, 1))
    assert store.read(Range(b"a")) == RangeResult(3, (Record(b"a", b"2", 1, 3, 2),), 1)


def test_recreated_key_starts_at_version_1(store: Store) -> None:
    store.apply(Put(b"a", b"1"), Put(b"a", b"2"))
    assert store.execute(Delete(b"a", prev=True)) == DeleteResult(3, 1, (Record(b"a", b"2", 1, 2, 2),))
    assert store.execute(Delete(b"a", prev=True)) == DeleteResult(3, 0)
    assert store.execute(Put(b"a", b"3")) == PutResult(4)
    assert store.read(Range(b"a")).records == (Record(b"a", b"3", 4, 4, 1),)


def test_range_delete_uses_one_revision(store: Store) -> None:
    store.apply(*[Put(key, b"") for key in (b"a", b"b", b"b\x00", b"c")])
    assert store.execute(Delete(b"a", end=b"c")) == DeleteResult(5, 3)
    assert [record.key for record in store.read(Range(b"", b"")).records] == [b"c"]
    assert store.execute(Delete(b"c", end=b"a")) == DeleteResult(5, 0)


def test_put_with_unknown_lease_is_rejected(store: Store) -> None:
    assert error_code(store.execute(Put(b"a", b"1", lease=7))) == "lease_not_found"
    assert store.txn(Put(b"b", b""), Put(b"a", b"1", lease=7)).operation == (1,)
    assert store.machine.revision == 0


@pytest.mark.parametrize(
    ("value", "delta", "expected"),
    [
        (None, 5, 5),
        (b"0", 0, 0),
        (b"-0", -3, -3),
        (b"41", 1, 42),
        (b"-1", 1, 0),
        (b"%d" % INT64_MAX, INT64_MIN, -1),
        (b"%d" % INT64_MIN, 0, INT64_MIN),
    ],
)
def test_add_stores_and_returns_sum(store: Store, value: bytes | None, delta: int, expected: int) -> None:
    if value is not None:
        store.execute(Put(b"n", value))
    assert store.execute(Add(b"n", delta)) == AddResult(store.machine.revision, expected)
    assert store.value(b"n") == b"%d" % expected


@pytest.mark.parametrize(
    "value",
    [
        *(
            b"",
            b" 1",
            b"1 ",
            b"+1",
            b"01",
            b"-01",
            b"--1",
            b"1_0",
            b"1.0",
            b"1e3",
            b"x",
            b"\xd9\xa1",
            b"-",
            b"9" * 5000,
        ),
        *(b"%d" % (INT64_MAX + 1), b"%d" % (INT64_MIN - 1)),
    ],
)
def test_add_to_non_numeric_value_is_rejected(store: Store, value: bytes) -> None:
    store.execute(Put(b"n", value))
    assert error_code(store.execute(Add(b"n", 1))) == "not_a_number"
    assert store.value(b"n") == value


@pytest.mark.parametrize(
    ("add", "code"),
    [
        (Add(b"n", 1, max=10), "out_of_range"),
        (Add(b"n", -11, min=0), "out_of_range"),
        (Add(b"n", 0, min=11), "out_of_range"),
        (Add(b"n", INT64_MAX), "overflow"),
        (Add(b"n", -10, min=0, max=0), ""),
    ],
)
def test_add_enforces_bounds(store: Store, add: Add, code: str) -> None:
    store.execute(Put(b"n", b"10"))
    assert error_code(store.execute(add)) == code
    assert store.machine.revision == (1 if code else 2)


# --- transactions ---------------------------------------------------------------------------------------------------


def test_transaction_is_atomic(store: Store) -> None:
    store.execute(Put(b"stock/1", b"1"))
    order = (Add(b"stock/1", -1, min=0), Put(b"order/1", b"x"), Put(b"user/7/order/1", b""))
    assert store.txn(*order) == TxnResult(2, True, (AddResult(2, 0), PutResult(2), PutResult(2)))
    error = store.txn(Put(b"order/2", b"x"), Add(b"stock/1", -1, min=0))
    assert (error.code, error.operation) == ("out_of_range", (1,))
    assert store.value(b"order/2") is None
    assert store.machine.revision == 2


def test_no_op_transaction_does_not_advance_revision(store: Store) -> None:
    store.execute(Put(b"a", b"1"))
    assert store.txn() == TxnResult(1, True, ())
    assert store.txn(Range(b"a"), Delete(b"x")).revision == 1
    assert store.machine.revision == 1


def test_ranges_see_earlier_writes_of_their_transaction(store: Store) -> None:
    store.apply(Put(b"a", b"1"), Put(b"b", b"1"))
    response = store.txn(
        Range(b"", b"", keys_only=True),
        Put(b"ab", b"2"),
        Delete(b"b"),
        Range(b"", b"", keys_only=True),
        Range(b"", b"", keys_only=True, reverse=True, limit=1),
        Range(b"ab"),
        Range(b"b"),
        Range(b"", b"", revision=2, count_only=True),
    )
    seen = [
        (result.revision, [record.key for record in result.records], result.count, result.more)
        for result in response.results
        if isinstance(result, RangeResult)
    ]
    assert seen == [
        (2, [b"a", b"b"], 2, False),
        (3, [b"a", b"ab"], 2, False),
        (3, [b"ab"], 2, True),
        (3, [b"ab"], 1, False),
        (3, [], 0, False),
        (3, [], 2, False),
    ]


def test_compares_use_the_state_before_the_transaction(store: Store) -> None:
    absent = (Compare(b"a", Target.VERSION, Relation.EQUAL, 0),)
    nested = Txn(absent, (Put(b"c", b"absent"),), (Put(b"c", b"there"),))
    assert store.txn(Put(b"a", b"1"), nested, compare=absent).succeeded
    assert store.value(b"c") == b"absent"
    assert not store.txn(compare=absent, failure=(Put(b"b", b"1"),)).succeeded
    assert store.value(b"b") == b"1"


@pytest.mark.parametrize(
    ("compare", "expected"),
    [
        (Compare(b"a", Target.VALUE, Relation.EQUAL, b"12"), True),
        (Compare(b"a", Target.VALUE, Relation.LESS, b"2"), True),
        (Compare(b"a", Target.NUMBER, Relation.LESS, 2), False),
        (Compare(b"a", Target.NUMBER, Relation.GREATER, 11), True),
        (Compare(b"x", Target.NUMBER, Relation.NOT_EQUAL, 11), False),  # not a number
        (Compare(b"a", Target.VERSION, Relation.EQUAL, 1), True),
        (Compare(b"a", Target.CREATE_REVISION, Relation.LESS, 2), True),
        (Compare(b"a", Target.MOD_REVISION, Relation.NOT_EQUAL, 1), False),
        (Compare(b"a", Target.LEASE, Relation.EQUAL, 0), True),
        (Compare(b"q", Target.VALUE, Relation.NOT_EQUAL, b"1"), False),  # an absent key
        (Compare(b"q", Target.NUMBER, Relation.EQUAL, 0), True),
        (Compare(b"q", Target.MOD_REVISION, Relation.EQUAL, 0), True),
        (Compare(b"q", Target.COUNT, Relation.EQUAL, 0), True),
        (Compare(b"a", Target.COUNT, Relation.EQUAL, 1), True),
        (Compare(b"", Target.COUNT, Relation.EQUAL, 2, b""), True),
        (Compare(b"", Target.VERSION, Relation.EQUAL, 1, b""), True),
        (Compare(b"", Target.VALUE, Relation.EQUAL, b"12", b""), False),
        (Compare(b"p", Target.VALUE, Relation.EQUAL, b"12", b"q"), True),  # an empty range
    ],
)
def test_compare_evaluates_each_target(store: Store, compare: Compare, expected: bool) -> None:
    store.txn(Put(b"a", b"12"), Put(b"x", b"y"))
    assert store.txn(compare=(compare,)).succeeded is expected
    assert store.read(Txn((compare,))).succeeded is expected


@pytest.mark.parametrize(
    "compare",
    [Compare(b"a", Target.VALUE, Relation.LESS, 1), Compare(b"a", Target.VERSION, Relation.LESS, b"1")],
)
def test_compare_with_wrong_operand_type_is_rejected(store: Store, compare: Compare) -> None:
    assert error_code(store.txn(compare=(compare,))) == "invalid_request"


A, B = Put(b"a", b""), Put(b"b", b"")
DELETE_ALL = Delete(b"", end=b"")


@pytest.mark.parametrize(
    "operations",
    [
        (A, A),
        (A, Add(b"a", 1)),
        (A, Delete(b"a")),
        (Delete(b"a"), A),
        (DELETE_ALL, A),
        (B, Delete(b"b", end=b"c")),
        (A, Txn(success=(A,))),
        (A, Txn(failure=(A,))),
        (Txn(success=(A,)), Txn(failure=(A,))),
        (Txn(success=(A,)), DELETE_ALL),
        (DELETE_ALL, Txn(failure=(A,))),
        (Txn(success=(A, A)),),
        (Txn(success=(B, Txn(failure=(A,)))), A),
    ],
)
def test_writing_key_twice_is_rejected(store: Store, operations: tuple[Any, ...]) -> None:
    assert error_code(store.txn(*operations)) == "duplicate_key"
    # The branch that is not taken is checked too.
    assert error_code(store.txn(failure=operations)) == "duplicate_key"
    # A read-only failure branch must not bypass the check.
    assert error_code(store.txn(*operations, failure=(Range(b"a"),))) == "duplicate_key"
    assert store.machine.revision == 0


def test_duplicate_key_message_is_deterministic(store: Store) -> None:
    """Cached responses are replicated state, so the message must not depend on set iteration order."""
    puts = tuple(Put(b"%02d" % number, b"") for number in range(40))
    for operations in ((Txn(success=puts), Txn(success=puts)), (*reversed(puts), Txn(failure=puts))):
        error = store.txn(*operations)
        assert (error.code, error.operation) == ("duplicate_key", (len(operations) - 1,))
        assert error.message == "b'00' is written twice in one transaction"


@pytest.mark.parametrize(
    "operations",
    [
        (A, B),
        (A, Delete(b"b")),
        (A, Range(b"a"), Range(b"a")),
        (Delete(b"a"), Delete(b"a"), DELETE_ALL),
        (DELETE_ALL, DELETE_ALL),
        (Txn(success=(A,), failure=(A,)),),
        (Txn(success=(A,), failure=(DELETE_ALL,)),),
        (A, Delete(b"b", end=b"a")),
    ],
)
def test_non_conflicting_operations_are_accepted(store: Store, operations: tuple[Any, ...]) -> None:
    assert error_code(store.txn(*operations)) == ""


def test_overlapping_deletes_count_each_key_once(store: Store) -> None:
    store.apply(Put(b"a", b"1"), Put(b"b", b"1"))
    results = store.txn(Delete(b"a"), Delete(b"a"), DELETE_ALL, DELETE_ALL, Delete(b"b", prev=True)).results
    assert [result.deleted for result in results] == [1, 0, 1, 0, 0]
    assert store.machine.revision == 3


def test_error_contains_path_of_failed_operation(store: Store) -> None:
    store.execute(Put(b"a", b"x"))
    nested = Txn(success=(Put(b"b", b""), Txn(success=(Range(b"a"), Range(b"a"), Add(b"a", 1)))))
    error = store.txn(Put(b"c", b""), nested)
    assert error == DetailedError("not_a_number", error.message, (1, 1, 2))
    assert store.machine.revision == 1


def test_nesting_depth_is_limited(store: Store) -> None:
    txn = Txn(success=(A,))
    for _ in range(model.TXN_DEPTH_MAX - 1):
        txn = Txn(success=(txn,))
    assert error_code(store.execute(txn)) == ""
    assert error_code(store.execute(Txn(success=(txn,)))) == "too_many_operations"


# --- ranges ---------------------------------------------------------------------------------------------------------


def test_range_supports_limit_order_and_count(store: Store) -> None:
    store.apply(*[Put(b"%d" % number, b"v%d" % (9 - number)) for number in range(10)])
    page = store.read(Range(b"2", b"8", limit=2))
    assert ([record.key for record in page.records], page.count, page.more) == ([b"2", b"3"], 6, True)
    page = store.read(Range(b"2", b"8", limit=6, reverse=True, keys_only=True))
    assert ([record.key for record in page.records], page.count, page.more) == (
        [b"7", b"6", b"5", b"4", b"3", b"2"],
        6,
        False,
    )
    assert {record.value for record in page.records} == {b""}
    page = store.read(Range(b"2", b"8", limit=2, sort=SortBy.VALUE))
    assert ([record.key for record in page.records], page.count, page.more) == ([b"7", b"6"], 6, True)
    assert store.read(Range(b"2", b"8", count_only=True)) == RangeResult(10, (), 6)


def test_invalid_ranges_are_rejected(store: Store) -> None:
    for request in (Range(b"a", limit=-1), Range(b"a", b"", revision=-1)):
        assert error_code(store.read(request)) == "invalid_range"
        assert error_code(store.execute(request)) == "invalid_range"
    assert store.read(Range(b"b", b"a")).count == 0


def test_oversized_range_is_truncated_alone_but_fails_transaction(store: Store) -> None:
    big = bytes(VALUE_BYTES_MAX // 4)
    for number in range(6):
        store.execute(Put(b"big/%d" % number, big))
    full_range = Range(b"big/", b"big0")
    for page in (store.read(full_range), store.execute(full_range)):
        assert ([record.key for record in page.records], page.count, page.more) == (
            [b"big/0", b"big/1", b"big/2"],
            6,
            True,
        )
    page = store.read(Range(b"big/", b"big0", sort=SortBy.MOD_REVISION, reverse=True))
    assert ([record.key for record in page.records], page.count, page.more) == (
        [b"big/5", b"big/4", b"big/3"],
        6,
        True,
    )
    assert error_code(store.txn(full_range)) == "result_too_large"
    assert error_code(store.read(Txn(success=(full_range,)))) == "result_too_large"
    halves = (Range(b"big/", b"big/2"), Range(b"big/2", b"big/4"))
    assert error_code(store.txn(halves[0])) == ""
    assert error_code(store.txn(*halves)) == "result_too_large"
    assert error_code(store.execute(Delete(b"big/", end=b"big0", prev=True))) == "result_too_large"
    assert store.execute(Delete(b"big/", end=b"big0")).deleted == 6


def test_records_scanned_per_operation_are_limited(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "SCANNED_MAX", 5)
    store.apply(*[Put(b"%d" % number, b"") for number in range(6)])
    everything = (b"", b"")
    for request in (
        Range(*everything, sort=SortBy.VERSION),
        Delete(b"", end=b""),
        Txn(compare=(Compare(b"", Target.VERSION, Relation.EQUAL, 1, b""),)),
    ):
        assert error_code(store.execute(request)) == "range_too_large"
    result = store.read(Range(*everything, count_only=True))
    assert (result.count, result.more, [record.key for record in result.records]) == (5, True, [b"4"])
    assert store.execute(Delete(b"0")).deleted == 1
    assert store.read(Range(*everything, count_only=True)) == RangeResult(7, (), 5)
    assert store.execute(Delete(b"", end=b"")).deleted == 5


def test_single_record_always_fits_in_result(store: Store) -> None:
    key = bytes(KEY_BYTES_MAX)
    store.execute(Put(key, bytes(VALUE_BYTES_MAX)))
    assert len(store.read(Range(b"", b"")).records) == 1
    assert len(store.read(Txn(success=(Range(b"", b""),))).results[0].records) == 1
    encoded = store.apply_raw(Put(key, bytes(VALUE_BYTES_MAX), prev=True), Delete(key, prev=True), at_ms=1)
    assert all(RESULT_BYTES_MAX < len(result) < codec.FRAME_BYTES_MAX - 1024 for result in encoded)


def test_many_small_records_stay_within_a_frame(store: Store) -> None:
    for start in range(0, 40_000, 1000):
        store.txn(*[Put(b"%05d" % number, b"") for number in range(start, start + 1000)])
    encoded = store.machine.reader.read(Range(b"", b""))
    assert len(encoded) <= RESULT_BYTES_MAX
    result = codec.decode_result(encoded)
    assert isinstance(result, RangeResult)
    assert (result.count, result.more) == (len(result.records) + model.COUNT_AHEAD_MAX, True)
    assert len(result.records) > 15_000
    assert store.read(Range(b"", b"", count_only=True)).count == 40_000
    sorted_result = store.read(Range(b"", b"", sort=SortBy.VERSION))
    assert sorted_result.records == result.records


# --- fast paths -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [(), (b"a", b"absent", b"a"), (b"large",), (b"large", b"a"), (b"large", b"large")])
def test_multi_get_fast_path_matches_general_path(store: Store, keys: tuple[bytes, ...]) -> None:
    store.apply(Put(b"a", b"1"), Put(b"large", bytes(model.VALUE_BYTES_MAX)))
    request = Txn((), tuple(map(Range, keys)))
    assert ranges.is_multi_get(request)
    assert [store.machine.reader.read(request)] == store.apply_raw(request)


def test_appends_are_limited_to_four_digits() -> None:
    node = StateNode()
    assert error_code(node.execute(Txn(success=(Append(b"log/", b""),) * 10_001))) == "too_many_operations"
    assert node.execute(Txn(success=(Append(b"log/", b""),) * 10_000)).results[-1].key.endswith(b"-9999")
