"""Limits on how many records a request or a log entry may scan and replace."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from kvstore.protocol import model
from kvstore.protocol.model import (
    Add,
    Compare,
    Delete,
    DoneResult,
    ExpireLeases,
    GrantLease,
    KeepLease,
    OpenSession,
    Put,
    Range,
    RangeResult,
    Relation,
    RevokeLease,
    SortBy,
    Target,
    Txn,
)
from kvstore.state import budget, feed, ranges, txn
from kvstore.state.applier import RETRIES_PER_ENTRY_MAX
from kvstore.state.budget import LARGE_RECORD_BYTES
from kvstore.state.storage.layout import HEADER_BYTES, HISTORY
from tests.kvstore.state.model import Call, error_code, sort_value
from tests.kvstore.state.node import StateNode
from tests.support.fakes.storage import MemoryStorage

FULL_RANGE = (b"", b"")
TTL_MS = 10_000


class Store(StateNode):
    """A node with ten records, `0` to `9`, of 100 bytes each including the key."""

    now_ms = 1

    def __init__(self) -> None:
        super().__init__()
        self.apply(Txn((), tuple(Put(b"%d" % number, bytes(99 - HEADER_BYTES)) for number in range(10))))

    def txn(self, *operations: Any, compare: tuple[Compare, ...] = ()) -> Any:
        return self.execute(Txn(compare, operations))


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> Any:
    def set_limits(**limits: int) -> None:
        for name, limit in limits.items():
            assert hasattr(model, name)
            monkeypatch.setattr(model, name, limit)

    return set_limits


COUNT_REQUEST = Range(*FULL_RANGE, count_only=True)
SORTED_REQUEST = Range(*FULL_RANGE, sort=SortBy.VERSION, keys_only=True)
PAGE_REQUEST = Range(*FULL_RANGE, keys_only=True)
COMPARE_REVISIONS = Compare(b"", Target.MOD_REVISION, Relation.LESS, 1000, b"")
COMPARE_COUNT = Compare(b"", Target.COUNT, Relation.LESS, 1000, b"")
SCAN_COSTS = {
    "counts": (Txn((), (COUNT_REQUEST, COUNT_REQUEST)), 20),
    "sorted ranges": (Txn((), (SORTED_REQUEST, SORTED_REQUEST)), 20),
    "pages": (Txn((), (PAGE_REQUEST, PAGE_REQUEST)), 20),
    "compares": (Txn((COMPARE_REVISIONS, COMPARE_COUNT)), 20),
    "nested": (Txn((COMPARE_COUNT,), (Txn((COMPARE_REVISIONS,), (COUNT_REQUEST,)),)), 30),
    "deletes": (Txn((), (Delete(b"0", end=b"5"), Delete(b"5", end=b""))), 10),
    "deleted records hide others": (Txn((), (Delete(b"", end=b""), COUNT_REQUEST)), 20),
}


@pytest.mark.parametrize("kind", SCAN_COSTS)
def test_operations_in_transaction_share_budget(store: Store, limits: Any, kind: str) -> None:
    request, scanned = SCAN_COSTS[kind]
    for name, needed in (("SCANNED_MAX", scanned), ("SCANNED_BYTES_MAX", 100 * scanned)):
        limits(**{name: needed - 1})
        error = store.execute(request)
        assert error_code(error) == "range_too_large"
        assert "take smaller ranges" in error.message
        limits(**{name: needed})
        assert (store.machine.revision, len(store.keys())) == (1, 10)
    assert error_code(store.execute(request)) == ""


@pytest.mark.parametrize("kind", ["counts", "sorted ranges", "pages", "nested"])
def test_operations_in_read_share_budget(store: Store, limits: Any, kind: str) -> None:
    request, scanned = SCAN_COSTS[kind]
    limits(SCANNED_MAX=scanned - 1)
    assert error_code(store.read(request)) == "range_too_large"
    limits(SCANNED_MAX=scanned)
    assert error_code(store.read(request)) == ""
    assert error_code(store.read(request)) == "", "each read must get a fresh budget"


# --- single ranges ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [{"SCANNED_MAX": 4}, {"SCANNED_BYTES_MAX": 499}])
def test_count_stops_at_limit_and_returns_last_key(store: Store, limits: Any, limit: dict[str, int]) -> None:
    limits(**limit)
    for result in (store.read(COUNT_REQUEST), store.execute(COUNT_REQUEST)):
        assert (result.count, result.more, [record.key for record in result.records]) == (4, True, [b"3"])
    assert store.read(Range(b"6", b"", count_only=True)) == RangeResult(1, (), 4)


@pytest.mark.parametrize("limit", [{"SCANNED_MAX": 4}, {"SCANNED_BYTES_MAX": 499}])
def test_page_is_truncated_when_budget_runs_out(store: Store, limits: Any, limit: dict[str, int]) -> None:
    limits(**limit)
    for page in (store.read(PAGE_REQUEST), store.execute(PAGE_REQUEST)):
        assert ([record.key for record in page.records], page.count, page.more) == ([b"0", b"1", b"2", b"3"], 10, True)
    rest = store.read(Range(b"3\0", b"", keys_only=True, reverse=True))
    assert ([record.key for record in rest.records], rest.more) == ([b"9", b"8", b"7", b"6"], True)
    assert error_code(store.txn(PAGE_REQUEST)) == "range_too_large"


@pytest.mark.parametrize(
    "page",
    [
        model.ReadPage(b"", b""),
        model.ReadPage(b"2", b"5", 3),
        model.ReadPage(b"", b"", 3, 1, keys_only=True, reverse=True),
    ],
)
def test_read_page_returns_same_records_as_range_without_counting_ahead(store: Store, page: model.ReadPage) -> None:
    store.execute(Delete(b"8"))
    counted = store.read(page.as_range())
    assert store.read(page) == RangeResult(2, counted.records, len(counted.records), counted.more)


def test_ranges_in_transaction_share_count_ahead_limit(store: Store, limits: Any) -> None:
    limits(COUNT_AHEAD_MAX=4)
    page = Range(b"0", b"", limit=2)
    assert store.read(page).count == 6
    assert [result.count for result in store.txn(page, page, Range(b"0", b"", limit=9)).results] == [6, 3, 10]


def test_count_ahead_is_limited_by_bytes(store: Store, limits: Any) -> None:
    limits(COUNT_AHEAD_BYTES_MAX=250)
    assert store.read(Range(*FULL_RANGE, limit=2)).count == 5


def test_count_ahead_does_not_fail_its_own_range(store: Store, limits: Any) -> None:
    limits(SCANNED_MAX=6)
    assert store.read(Range(*FULL_RANGE, limit=5)).count == 10
    assert store.execute(Range(*FULL_RANGE, limit=6)).count == 10
    assert store.txn(Range(*FULL_RANGE, limit=6)).results[0].count == 10
    for next_range in (COUNT_REQUEST, PAGE_REQUEST, SORTED_REQUEST, Range(b"9", b"")):
        assert error_code(store.txn(Range(*FULL_RANGE, limit=1), next_range)) == "range_too_large"


# --- replaced records -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "needed"), [("REPLACED_MAX", 6), ("REPLACED_BYTES_MAX", 600)])
def test_deletion_size_is_limited(store: Store, limits: Any, name: str, needed: int) -> None:
    limits(**{name: needed - 1})
    for request in (Delete(b"0", end=b"6"), Txn((), (Delete(b"0", end=b"3"), Txn((), (Delete(b"3", end=b"6"),))))):
        error = store.execute(request)
        assert error_code(error) == "range_too_large"
        assert "delete smaller ranges" in error.message
        assert store.machine.revision == 1
    assert store.execute(Delete(b"0", end=b"5")).deleted == 5


def test_replacing_large_record_uses_budget_in_every_operation(store: Store, limits: Any) -> None:
    large = bytes(LARGE_RECORD_BYTES - HEADER_BYTES)
    store.apply(*[Put(b"l%d" % number, large) for number in range(4)], Put(b"n", b"1"))
    limits(REPLACED_BYTES_MAX=3 * (LARGE_RECORD_BYTES + 2))
    replacements = (Put(b"l0", b""), Delete(b"l1"), Put(b"l2", b""))
    error = store.txn(*replacements, Delete(b"l3", end=b"m"))
    assert (error_code(error), error.operation) == ("range_too_large", (3,))
    assert error_code(store.txn(*replacements, Put(b"l3", b""))) == "range_too_large"
    assert error_code(store.txn(*replacements, Delete(b"l3"))) == "range_too_large"
    assert error_code(store.txn(*replacements, Add(b"l3", 1))) == "range_too_large"
    # Small records are bounded only by the number of operations.
    assert error_code(store.txn(*replacements, *[Put(b"%d" % number, b"") for number in range(10)])) == ""


def test_reading_large_record_uses_budget_in_every_operation(store: Store, limits: Any) -> None:
    store.apply(*[Put(b"l%d" % number, bytes(LARGE_RECORD_BYTES - HEADER_BYTES)) for number in range(4)])
    compares = tuple(Compare(b"l%d" % number, Target.VERSION, Relation.EQUAL, 1) for number in range(2))
    reads = tuple(Range(b"l%d" % number, keys_only=True) for number in (2, 3))
    small = tuple(Range(b"%d" % number) for number in range(9))
    limits(SCANNED_BYTES_MAX=4 * (LARGE_RECORD_BYTES + 2) - 1)
    assert error_code(store.txn(*reads, compare=compares)) == "range_too_large"
    assert error_code(store.read(Txn(compares, reads))) == "range_too_large"
    limits(SCANNED_BYTES_MAX=4 * (LARGE_RECORD_BYTES + 2))
    assert error_code(store.txn(*reads, *small, compare=compares)) == ""
    limits(SCANNED_BYTES_MAX=1)
    assert store.read(Range(b"l0")).count == 1


# --- per-entry budget -------------------------------------------------------------------------------------------------


EXHAUSTING_REQUESTS: dict[str, tuple[tuple[Any, ...], dict[str, int]]] = {
    "scanned": ((COUNT_REQUEST, COUNT_REQUEST), {"SCANNED_MAX": 15}),
    "scanned bytes": ((Txn((COMPARE_COUNT,)), SORTED_REQUEST), {"SCANNED_BYTES_MAX": 1500}),
    "refused": ((Txn((), (COUNT_REQUEST, COUNT_REQUEST)),), {"SCANNED_MAX": 15}),
    "replaced": ((Delete(b"0", end=b"5"), Delete(b"5", end=b"9")), {"REPLACED_MAX": 6}),
    "replaced bytes": ((Delete(b"0", end=b"5"), Delete(b"5", end=b"9")), {"REPLACED_BYTES_MAX": 600}),
    "ended leases": ((RevokeLease(1),), {"REPLACED_MAX": 3}),
    "large records": ((Put(b"l0", b""), Put(b"l1", b"")), {"REPLACED_BYTES_MAX": LARGE_RECORD_BYTES + 100}),
}
BUDGETED_REQUESTS = {
    "counting": COUNT_REQUEST,
    "deleting": Delete(b"9", end=b"a"),
    "comparing": Txn((COMPARE_COUNT,), (Put(b"x", b""),)),
    "reading": Txn((), (Put(b"x", b""), Add(b"n", 1), Range(b"x", b"y"))),
    "replacing": Put(b"l2", b""),
    "adding": Txn((), (Put(b"x", b""), Delete(b"l2"))),
    "ending a lease": RevokeLease(2),
}


def populate(store: Store) -> int:
    """Add lease 1 with three records, an empty lease 2 and three large records, and return a new session's id."""
    store.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2), *[Put(b"u%d" % number, b"", 1) for number in range(3)])
    store.apply(*[Put(b"l%d" % number, bytes(LARGE_RECORD_BYTES)) for number in range(3)])
    session = store.execute(OpenSession()).session
    assert isinstance(session, int)
    return session


@pytest.mark.parametrize("case", EXHAUSTING_REQUESTS)
def test_exhausted_entry_rejects_requests_that_need_budget(store: Store, limits: Any, case: str) -> None:
    requests, limit = EXHAUSTING_REQUESTS[case]
    if case in ("scanned", "scanned bytes", "refused"):
        session = store.execute(OpenSession()).session
    else:
        session = populate(store)
    limits(**limit)
    responses = store.apply(
        *requests, Call(Delete(b"9", end=b"\xff"), session, 1, 1), Call(Put(b"a", b""), session, 2, 1)
    )
    assert [error_code(response) for response in responses[-2:]] == ["overloaded", ""]
    assert "overloaded" not in [error_code(response) for response in responses[:-2]]
    assert store.read(Range(b"9")).records
    store.restart()
    # The rejected request was not executed, so it can be retried.
    assert store.apply(Call(Delete(b"9", end=b"a"), session, 1, 1))[0].deleted == 1


@pytest.mark.parametrize("case", BUDGETED_REQUESTS)
def test_request_over_entry_budget_changes_nothing(store: Store, limits: Any, case: str) -> None:
    session = populate(store)
    request = BUDGETED_REQUESTS[case]
    limits(REPLACED_MAX=5)
    # The rejected request still renews its session, and the renewal survives a restart.
    responses = store.apply(
        Delete(b"0", end=b"5"), Call(request, session, 1, 1), Put(b"l3", b""), KeepLease(2), at_ms=500
    )
    assert [error_code(response) for response in responses] == ["", "overloaded", "", ""]
    assert not store.read(Range(b"x")).records
    store.restart()
    assert error_code(store.apply(Call(request, session, 1, 1))[0]) == ""


def test_entry_rejects_everything_after_too_many_rejections(store: Store, limits: Any) -> None:
    limits(SCANNED_MAX=10)
    calls = [COUNT_REQUEST] * (RETRIES_PER_ENTRY_MAX + 1)
    responses = store.apply(*calls, Put(b"a", b""))
    assert [error_code(response) for response in responses] == ["", *["overloaded"] * (RETRIES_PER_ENTRY_MAX + 1)]
    responses = store.apply(*calls[1:], Put(b"a", b""))
    assert [error_code(response) for response in responses] == ["", *["overloaded"] * (RETRIES_PER_ENTRY_MAX - 1), ""]


def test_rejected_expiry_leaves_leases_due(store: Store, limits: Any) -> None:
    populate(store)
    limits(SCANNED_MAX=10)
    responses = store.apply(COUNT_REQUEST, ExpireLeases(), at_ms=10**6)
    assert [error_code(response) for response in responses] == ["", "overloaded"]
    assert store.machine.lease_expiry_due(10**6)
    assert store.apply(ExpireLeases(), at_ms=10**6)[0].count == 2


def test_lease_expiry_stops_when_budget_runs_out(store: Store, limits: Any) -> None:
    for lease in (1, 2, 3):
        store.apply(GrantLease(TTL_MS, lease), Put(b"under/%d" % lease, b"", lease))
    limits(REPLACED_MAX=2)
    assert store.apply(ExpireLeases(), at_ms=10**6) == [DoneResult(6, 2)]
    assert store.machine.lease_expiry_due(10**6)
    assert store.apply(ExpireLeases(), at_ms=10**6) == [DoneResult(7, 1)]


# --- additional range costs -------------------------------------------------------------------------------------------


def test_scanning_records_deleted_in_same_entry_uses_budget(store: Store, limits: Any) -> None:
    limits(SCANNED_MAX=29)
    requests = (Delete(b"", end=b""), Put(b"a", b""), Txn((), (COUNT_REQUEST, COUNT_REQUEST)))
    assert [error_code(response) for response in store.apply(*requests)] == ["", "", ""]
    store.apply(*[Put(b"%d" % number, b"") for number in range(10)])
    limits(SCANNED_MAX=21)
    assert error_code(store.apply(*requests)[2]) == "range_too_large"


def test_range_costs_more_after_many_pending_writes(store: Store, limits: Any) -> None:
    writes = [Put(b"w%02d" % number, b"") for number in range(32)]
    ranges = [Range(b"x", b"y")] * 10
    limits(SCANNED_MAX=19)
    assert error_code(store.txn(*writes, *ranges)) == "range_too_large"
    limits(SCANNED_MAX=20)
    assert error_code(store.txn(*writes, *ranges)) == ""
    writes_in_range = [Put(b"x%02d" % number, b"") for number in range(32)]
    page = Txn((), (Range(b"x", b"y", limit=1),) * 10)
    limits(SCANNED_MAX=38, COUNT_AHEAD_MAX=0)
    assert error_code(store.apply(*writes_in_range, page)[-1]) == "range_too_large"
    limits(SCANNED_MAX=39)
    assert error_code(store.apply(*writes_in_range, page)[-1]) == ""


def test_historical_range_costs_more(store: Store, limits: Any) -> None:
    store.execute(Put(b"x", b""))
    historical = Range(b"x", b"y", revision=1)
    limits(SCANNED_MAX=160)
    assert error_code(store.txn(*[historical] * 16)) == ""
    assert error_code(store.txn(*[historical] * 17)) == "range_too_large"
    assert error_code(store.read(Txn((), (historical,) * 17))) == "range_too_large"
    assert error_code(store.txn(*[Range(b"x", revision=1)] * 17)) == ""
    limits(SCANNED_MAX=1)
    assert store.read(historical) == RangeResult(2, (), 0)


# --- sorted ranges ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(20))
def test_sorted_range_returns_top_records(limits: Any, seed: int) -> None:
    rng = Random(seed)
    store = Store()
    limits(RESULT_BYTES_MAX=3000)
    for _ in range(rng.choice([3, 40, 120])):
        key, size = b"%d" % rng.randrange(100), rng.choice([0, 1, 50, 1000, 3500])
        store.execute(Put(key, rng.randbytes(size)))
    records = [store.read(Range(key)).records[0] for key in _all_keys(store)]
    for _ in range(30):
        sort = rng.choice([SortBy.VERSION, SortBy.CREATE_REVISION, SortBy.MOD_REVISION, SortBy.VALUE])
        reverse, keys_only = rng.random() < 0.5, rng.random() < 0.5
        limit = rng.choice([0, 1, 2, 7, 100])
        request = Range(*FULL_RANGE, limit, 0, keys_only, False, reverse, sort)
        records.sort(key=lambda record: (sort_value(record, sort), record.key), reverse=reverse)
        expected = []
        size_bytes = 0
        for record in records[: limit or None]:
            size_bytes += len(record.key) + (0 if keys_only else len(record.value)) + 48
            if size_bytes > 3000 and expected:
                break
            expected.append(record.key)
        result = store.execute(request)
        assert [record.key for record in result.records] == expected
        assert (result.count, result.more) == (len(records), len(expected) < len(records))
        assert store.read(request) == result


def _all_keys(store: Store) -> list[bytes]:
    keys: list[bytes] = []
    while True:
        page = store.read(Range(keys[-1] + b"\0" if keys else b"", b"", keys_only=True))
        keys += [record.key for record in page.records]
        if not page.more:
            return keys


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [0, 1])
def test_sorted_range_uses_bounded_memory(limit: int, reverse: bool) -> None:
    top = ranges._TopRecords(Range(*FULL_RANGE, limit, reverse=reverse, sort=SortBy.CREATE_REVISION))
    packed = bytes(HEADER_BYTES + model.VALUE_BYTES_MAX // 2)
    for number in range(64):
        top.add((number, b"%03d" % number), packed)
        assert len(top._candidates) <= 8
    assert len(list(top.pairs())) == (limit or 2)


# --- watches ----------------------------------------------------------------------------------------------------------


def test_feed_memory_for_replaced_records_is_bounded(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    value = bytes(10_000)
    monkeypatch.setattr(feed, "_RECENT_BYTES_MAX", 5 * len(value))

    def oldest_revision() -> int:
        return store.machine.state.feed._recent[0].first_revision

    store.apply(*[Put(b"l%d" % number, value) for number in range(6)])
    assert oldest_revision() == 1
    store.execute(Delete(b"l0", end=b"l3"))
    assert oldest_revision() == 1
    store.execute(Delete(b"l3", end=b"m"))
    assert oldest_revision() == store.machine.revision, "only the latest revision should be kept"
    for number in range(feed._RECENT_BATCHES_MAX - 1):
        store.execute(Put(b"a", b"%d" % number))
    assert oldest_revision() == store.machine.revision - feed._RECENT_BATCHES_MAX + 1
    store.execute(Put(b"a", b""))
    assert oldest_revision() == store.machine.revision - feed._RECENT_BATCHES_MAX + 1
    assert store.machine.state.feed._recent_bytes < 1000


def test_historical_range_does_not_reread_entry_for_each_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry can be megabytes in size, so rereading it would block the node."""
    node = StateNode()
    keys = [b"%d" % number for number in range(10)]
    starts = []
    scan = MemoryStorage.scan
    for values in ((b"1", b"2"), (b"3", b"4")):
        node.apply(*[Txn(success=tuple(Put(key, value) for key in keys)) for value in values])
    monkeypatch.setattr(MemoryStorage, "scan", lambda self, *a, **k: starts.append(a[0]) or scan(self, *a, **k))
    for revision in (1, 3, 1):
        records = node.read(Range(*FULL_RANGE, revision=revision)).records
        assert [record.value for record in records] == [b"%d" % revision] * len(keys)
    assert starts.count(HISTORY) < len(keys)


@pytest.mark.parametrize(("name", "limit"), [("_ENTRY_REPLACED_MAX", 9), ("_ENTRY_REPLACED_BYTES_MAX", 900)])
def test_delete_that_exceeds_budget_of_entry_has_no_effect_until_retried(
    store: Store, monkeypatch: pytest.MonkeyPatch, name: str, limit: int
) -> None:
    monkeypatch.setattr(budget, name, limit)
    session = store.execute(OpenSession()).session
    delete = Call(Delete(b"5", end=b""), session, 1, 1)
    assert store.apply_raw(Delete(b"0", end=b"5"), delete)[1] == txn.RETRY_LATER
    assert len(store.keys()) == 5
    assert store.execute(delete).deleted == 5
