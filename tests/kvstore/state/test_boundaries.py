"""Boundary tests. All replicas must reject the same requests, so no limit may change even by one."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.counter import combine
from kvstore.protocol.digests import RecordsHash
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    AccessKey,
    AccessList,
    AccessSecret,
    Add,
    Compare,
    Delete,
    DescribeLease,
    Digest,
    DigestResult,
    EndSecret,
    GrantLease,
    KeepLease,
    LeaseList,
    ListLeases,
    Put,
    Range,
    RangeResult,
    Record,
    Relation,
    RevokeLease,
    SortBy,
    Target,
    Txn,
)
from kvstore.redis.node.permissions import could_forge, get_redis_access
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.state.access.keys import Access
from kvstore.state.access.rights import Rights
from kvstore.state.budget import LARGE_RECORD_BYTES
from kvstore.state.storage import layout
from kvstore.state.storage.layout import FORMAT, HEADER_BYTES, pack_header
from tests.kvstore.state.model import error_code
from tests.kvstore.state.node import StateNode

KEYS = (b"a", b"b", b"c")
VALUE = bytes(LARGE_RECORD_BYTES - HEADER_BYTES)  # the smallest value of a large record
STORED_BYTES, RETURNED_BYTES = 1 + LARGE_RECORD_BYTES, 1 + len(VALUE) + 48  # per record
LEASE = 5
TTL_MS = 10_000


def populated_node(lease: int = 0) -> StateNode:
    node = StateNode()
    node.apply(GrantLease(TTL_MS, LEASE), txn(*(Put(key, VALUE, lease) for key in KEYS)))
    return node


def txn(*operations: Any) -> Txn:
    return Txn((), operations)


def test_request_succeeds_at_limit_and_fails_one_above(monkeypatch: pytest.MonkeyPatch) -> None:
    everything = Range(b"", b"")
    count_all = Range(b"", b"", count_only=True)
    by_value = Range(b"", b"", sort=SortBy.VALUE)
    multi_get = txn(*map(Range, KEYS))
    compare_all = Txn(tuple(Compare(key, Target.VERSION, Relation.EQUAL, 1) for key in KEYS))
    reads = [txn(everything), txn(by_value), multi_get, txn(Range(b"a", b"c"), Range(b"c"))]
    scans = [*reads, compare_all, txn(count_all), txn(Range(b"a", b"c", count_only=True), Range(b"c"))]
    writes = [txn(*(Put(key, b"", prev=True) for key in KEYS)), txn(*(Delete(key, prev=True) for key in KEYS))]
    leased_puts = txn(*(Put(key, VALUE, LEASE) for key in KEYS))
    limits: list[tuple[str, int, str, list[Any]]] = [
        ("SCANNED_MAX", 3, "range_too_large", scans),
        ("SCANNED_BYTES_MAX", 3 * STORED_BYTES, "range_too_large", scans),
        ("REPLACED_MAX", 3, "range_too_large", writes),
        ("REPLACED_BYTES_MAX", 3 * STORED_BYTES, "range_too_large", writes),
        ("REPLACED_BYTES_MAX", STORED_BYTES, "range_too_large", [Put(b"a", b"")]),
        ("RESULT_BYTES_MAX", 3 * RETURNED_BYTES, "result_too_large", [*reads, *writes]),
        ("RESULT_BYTES_MAX", 2 * RETURNED_BYTES, "result_too_large", [txn(Range(b"a"), Range(b"b"))]),
        ("LEASE_KEYS_MAX", 3, "lease_full", [leased_puts]),
        ("LEASE_BYTES_MAX", 3 * STORED_BYTES, "lease_full", [leased_puts]),
    ]
    for name, needed, error, requests in limits:
        for request in requests:
            node = populated_node()
            with monkeypatch.context() as patch:
                for limit, expected in ((needed - 1, error), (needed, "")):
                    patch.setattr(model, name, limit)
                    assert error_code(node.execute(request)) == expected, (name, limit, request)


def test_page_is_truncated_at_limit_but_never_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    node = populated_node()
    records = tuple(Record(key, VALUE, 1, 1, 1) for key in KEYS)
    assert node.execute(Range(b"a", count_only=True)) == RangeResult(1, (), 1)
    assert node.execute(Range(b"a", keys_only=True)) == RangeResult(1, (Record(b"a", b"", 1, 1, 1),), 1)
    for limit, count in ((1, 1), (2 * RETURNED_BYTES - 1, 1), (2 * RETURNED_BYTES, 2), (3 * RETURNED_BYTES, 3)):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert node.execute(txn(Range(b"a"))).succeeded
        for sort in SortBy:
            assert node.execute(Range(b"", b"", sort=sort)) == RangeResult(1, records[:count], 3, count < 3)
    for sort in SortBy:
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", 3 * (RETURNED_BYTES - len(VALUE)))
        assert len(node.execute(Range(b"", b"", sort=sort, keys_only=True)).records) == 3
    monkeypatch.undo()
    monkeypatch.setattr(model, "SCANNED_BYTES_MAX", 2 * STORED_BYTES)
    assert node.execute(Range(b"", b"")) == RangeResult(1, records[:2], 3, True)
    assert node.execute(Range(b"", b"", count_only=True)) == RangeResult(1, (Record(b"b", b"", 0, 0, 0),), 2, True)


def test_digest_covers_one_page_at_requested_revision() -> None:
    """Otherwise `kvstore verify` would miss a damaged replica or report a healthy one."""
    node = populated_node()

    def page(revision: int, keys: tuple[bytes, ...], last: bytes) -> DigestResult:
        hasher = RecordsHash()
        for key in keys:
            hasher.add(key, pack_header(FORMAT, 1, 1, 1, 0) + VALUE)
        return DigestResult(revision, hasher.digest(), len(keys), last)

    for newest in (1, 2):
        assert node.read(Digest(b"", b"", 1, 9)) == page(newest, KEYS, b"")
        assert node.read(Digest(b"b", b"c", 1, 9)) == page(newest, (b"b",), b"")
        assert node.read(Digest(b"", b"", 1, 2)) == page(newest, KEYS[:2], b"b")
        assert node.read(Digest(b"", b"", 1, 9, 2 * STORED_BYTES)) == page(newest, KEYS[:2], b"b")
        assert error_code(node.read(Digest(b"", b"", newest + 1, 9))) == "revision_in_future"
        node.execute(Put(b"b", b"changed"))


@pytest.mark.parametrize("restarts", [False, True])
def test_lease_size_is_tracked_after_each_kind_of_change(restarts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_BYTES_MAX", 3 * STORED_BYTES)
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 3)
    shrink = Put(b"a", VALUE[7:], LEASE)
    detach = Put(b"a", b"")
    changes = [
        (shrink, 7),
        (detach, STORED_BYTES),
        (Delete(b"a"), STORED_BYTES),
        (Put(b"d", b""), 0),
        (KeepLease(LEASE), 0),
    ]
    for change, free_bytes in changes:
        for grouping in ("two entries", "one entry", "one transaction")[: 2 if isinstance(change, KeepLease) else 3]:
            for extra_bytes, expected in ((free_bytes, ""), (free_bytes + 1, "lease_full")):
                node, grow = populated_node(LEASE), Put(b"b", VALUE + bytes(extra_bytes), LEASE)
                if restarts:
                    node.restart()
                if grouping == "two entries":
                    node.execute(change)
                requests = {"two entries": [grow], "one entry": [change, grow]}.get(grouping, [txn(change, grow)])
                assert error_code(node.apply(*requests)[-1]) == expected, (change, grouping)
    new_puts = [Put(key, b"", LEASE) for key in (b"d", b"e")]
    assert [error_code(result) for result in populated_node(LEASE).apply(detach, *new_puts)] == ["", "", "lease_full"]
    assert populated_node(LEASE).execute(txn(detach, *new_puts)).operation == (2,)


def test_revoking_lease_uses_entry_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit, expected in ((3 * STORED_BYTES, "overloaded"), (3 * STORED_BYTES + 1, "")):
        monkeypatch.setattr(model, "REPLACED_BYTES_MAX", limit)
        assert error_code(populated_node(LEASE).apply(RevokeLease(LEASE), Delete(b"x", end=b"y"))[1]) == expected


def test_lease_and_key_listings_respect_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    node = populated_node(LEASE)
    node.apply(GrantLease(TTL_MS, 6), GrantLease(TTL_MS, 7))
    monkeypatch.setattr(model, "LEASES_PER_PAGE_MAX", 2)
    for limit, ids in ((0, (5, 6)), (1, (5,)), (3, (5, 6))):
        assert node.read(ListLeases(limit=limit)) == LeaseList(ids, True)
    assert node.read(ListLeases(after=5)) == LeaseList((6, 7))
    assert node.read(DescribeLease(LEASE), TTL_MS + 1).remaining_ms == 0
    for limit, expected in ((17, "result_too_large"), (18, "")):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert error_code(node.read(DescribeLease(LEASE, True))) == expected
    for error in (node.read(DescribeLease(99)), node.execute(KeepLease(99))):
        assert "lease 99" in error.message


def test_access_keys_are_paginated_and_secrets_found_by_credential_id(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = tuple(
        AccessKey(name, number, (), (), True, (AccessSecret(number + 1, name.encode(), until_ms=1),))
        for name, number in (("a", 2), ("b", 4), ("c", 6))
    )
    access = Access({key.name: key for key in keys}, 7)
    size = len(layout.encode(keys[0]))
    assert [access.secret_hash(credential_id) for credential_id in (2, 3, 5)] == [b"", b"a", b"b"]
    assert [access.secret_expiry_request(now_ms) for now_ms in (0, 1)] == [None, EndSecret("a", 3)]

    def list_keys(after: str) -> object:
        return codec.decode_result(codec.encode_result(access.list_keys(after)))  # as a client sees it

    for limit, count in ((1, 1), (2 * size - 1, 1), (2 * size, 2)):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert list_keys("") == AccessList(keys[:count], True)
    assert list_keys("a") == AccessList(keys[1:])


def test_denial_names_permission_keys_and_operation() -> None:
    permissions = Rights(AccessKey("app", 2, (b"r",), (b"w",), False))
    long_key = b"x" * 64
    for request, action in (
        (Put(b"r", b""), "write b'r'"),
        (Put(b"w", b"", prev=True), "read b'w'"),
        (Add(b"r", 1), "write b'r'"),
        (Add(b"w", 1), "read b'w'"),
        (Delete(b"r", end=b"s"), "write all keys from b'r' up to b's'"),
        (Delete(b"w", end=b"x"), "read all keys from b'w' up to b'x'"),
        (Range(b"r", b""), "read all keys from b'r' on"),
        (Range(b"", b"s"), "read all keys from b'' up to b's'"),
        (Range(b"", b""), "read all keys"),
        (Range(long_key), f"read {long_key!r}"),
        (Range(long_key + b"x"), f"read {long_key!r}…"),
    ):
        with pytest.raises(Refused) as caught:
            permissions.check(txn(Range(b"r", b"s"), Range(b"x", b"x"), request))
        assert caught.value.message == f"the access key 'app' may not {action}"
        assert (caught.value.code, caught.value.operation) == ("access_denied", (2,))


def test_partial_redis_access_and_raw_redis_writes_are_detected() -> None:
    redis = REDIS_ROOT + b"0/cart"
    for prefixes, is_partial in (((redis,), True), ((redis, REDIS_ROOT), False), ((b"0",), False)):
        assert get_redis_access(Rights(AccessKey("app", 2, (), prefixes, False))).commands_only is is_partial
    assert all(map(could_forge, (Put(redis, b""), txn(Add(redis, 1)), Txn((), (), (Put(redis, b""),)))))
    assert not any(map(could_forge, (Put(b"0", b""), Put(REDIS_ROOT + b"x", b""), txn(Delete(redis)))))
    assert [could_forge(model.RunCommands(root, ())) for root in (redis, REDIS_ROOT)] == [True, False]


def test_adds_combine_up_to_their_exact_bounds() -> None:
    assert combine(Add(b"n", 1, 3, 9), Add(b"n", 2, 0, 5)) == Add(b"n", 3, 5, 5)
    with pytest.raises(Refused) as caught:
        combine(Add(b"n", 1, 4), Add(b"n", 2, 0, 5))
    assert caught.value.code == "out_of_range"
    for edge, step in ((INT64_MAX, 1), (INT64_MIN, -1)):
        assert combine(Add(b"n", edge), Add(b"n", 0)) == Add(b"n", edge)
        with pytest.raises(Refused) as caught:
            combine(Add(b"n", edge), Add(b"n", step))
        assert caught.value.code == "overflow"
