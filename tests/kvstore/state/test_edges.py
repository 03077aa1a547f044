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
from kvstore.redis.node.rights import could_forge, get_redis_access
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.state.access.keys import Access
from kvstore.state.access.rights import Rights
from kvstore.state.budget import LARGE_BYTES
from kvstore.state.storage import layout
from kvstore.state.storage.layout import FORMAT, HEADER_BYTES, pack_header
from tests.kvstore.state.node import StateNode

KEYS = (b"a", b"b", b"c")
VALUE = bytes(LARGE_BYTES - HEADER_BYTES)  # the smallest value of a large record
STORED, RETURNED = 1 + LARGE_BYTES, 1 + len(VALUE) + 48  # per record
LEASE, TTL_MS = 5, 10_000


def filled(lease: int = 0) -> StateNode:
    node = StateNode()
    node.apply(GrantLease(TTL_MS, LEASE), txn(*(Put(key, VALUE, lease) for key in KEYS)))
    return node


def txn(*operations: Any) -> Txn:
    return Txn((), operations)


def code(result: object) -> str:
    return getattr(result, "code", "")


def test_a_request_may_use_all_of_a_limit_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    everything, counted = Range(b"", b""), Range(b"", b"", count_only=True)
    by_value, singly = Range(b"", b"", sort=SortBy.VALUE), txn(*map(Range, KEYS))
    compared = Txn(tuple(Compare(key, Target.VERSION, Relation.EQUAL, 1) for key in KEYS))
    reads = [txn(everything), txn(by_value), singly, txn(Range(b"a", b"c"), Range(b"c"))]
    scans = [*reads, compared, txn(counted), txn(Range(b"a", b"c", count_only=True), Range(b"c"))]
    writes = [txn(*(Put(key, b"", prev=True) for key in KEYS)), txn(*(Delete(key, prev=True) for key in KEYS))]
    leased = txn(*(Put(key, VALUE, LEASE) for key in KEYS))
    limits: list[tuple[str, int, str, list[Any]]] = [
        ("SCANNED_MAX", 3, "range_too_large", scans),
        ("SCANNED_BYTES_MAX", 3 * STORED, "range_too_large", scans),
        ("REPLACED_MAX", 3, "range_too_large", writes),
        ("REPLACED_BYTES_MAX", 3 * STORED, "range_too_large", writes),
        ("REPLACED_BYTES_MAX", STORED, "range_too_large", [Put(b"a", b"")]),
        ("RESULT_BYTES_MAX", 3 * RETURNED, "result_too_large", [*reads, *writes]),
        ("RESULT_BYTES_MAX", 2 * RETURNED, "result_too_large", [txn(Range(b"a"), Range(b"b"))]),
        ("LEASE_KEYS_MAX", 3, "lease_full", [leased]),
        ("LEASE_BYTES_MAX", 3 * STORED, "lease_full", [leased]),
    ]
    for name, needed, refusal, requests in limits:
        for request in requests:
            node = filled()
            with monkeypatch.context() as patch:
                for limit, expected in ((needed - 1, refusal), (needed, "")):
                    patch.setattr(model, name, limit)
                    assert code(node.do(request)) == expected, (name, limit, request)


def test_a_page_is_cut_at_the_limit_and_is_never_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    node = filled()
    records = tuple(Record(key, VALUE, 1, 1, 1) for key in KEYS)
    assert node.do(Range(b"a", count_only=True)) == RangeResult(1, (), 1)
    assert node.do(Range(b"a", keys_only=True)) == RangeResult(1, (Record(b"a", b"", 1, 1, 1),), 1)
    for limit, count in ((1, 1), (2 * RETURNED - 1, 1), (2 * RETURNED, 2), (3 * RETURNED, 3)):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert node.do(txn(Range(b"a"))).succeeded
        for sort in SortBy:
            assert node.do(Range(b"", b"", sort=sort)) == RangeResult(1, records[:count], 3, count < 3)
    for sort in SortBy:
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", 3 * (RETURNED - len(VALUE)))
        assert len(node.do(Range(b"", b"", sort=sort, keys_only=True)).records) == 3
    monkeypatch.undo()
    monkeypatch.setattr(model, "SCANNED_BYTES_MAX", 2 * STORED)
    assert node.do(Range(b"", b"")) == RangeResult(1, records[:2], 3, True)
    assert node.do(Range(b"", b"", count_only=True)) == RangeResult(1, (Record(b"b", b"", 0, 0, 0),), 2, True)


def test_a_digest_covers_one_page_at_its_revision() -> None:
    """Otherwise `kvstore verify` would miss a damaged replica or report a healthy one."""
    node = filled()

    def page(revision: int, keys: tuple[bytes, ...], last: bytes) -> DigestResult:
        hashed = RecordsHash()
        for key in keys:
            hashed.add(key, pack_header(FORMAT, 1, 1, 1, 0) + VALUE)
        return DigestResult(revision, hashed.digest(), len(keys), last)

    for newest in (1, 2):
        assert node.read(Digest(b"", b"", 1, 9)) == page(newest, KEYS, b"")
        assert node.read(Digest(b"b", b"c", 1, 9)) == page(newest, (b"b",), b"")
        assert node.read(Digest(b"", b"", 1, 2)) == page(newest, KEYS[:2], b"b")
        assert node.read(Digest(b"", b"", 1, 9, 2 * STORED)) == page(newest, KEYS[:2], b"b")
        assert code(node.read(Digest(b"", b"", newest + 1, 9))) == "revision_in_future"
        node.do(Put(b"b", b"changed"))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_lease_knows_its_room_after_each_kind_of_change(restarts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_BYTES_MAX", 3 * STORED)
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 3)
    shrink, leave = Put(b"a", VALUE[7:], LEASE), Put(b"a", b"")
    changes = [(shrink, 7), (leave, STORED), (Delete(b"a"), STORED), (Put(b"d", b""), 0), (KeepLease(LEASE), 0)]
    for change, room in changes:
        for way in ("two entries", "one entry", "one transaction")[: 2 if isinstance(change, KeepLease) else 3]:
            for more, expected in ((room, ""), (room + 1, "lease_full")):
                node, grow = filled(LEASE), Put(b"b", VALUE + bytes(more), LEASE)
                if restarts:
                    node.restart()
                if way == "two entries":
                    node.do(change)
                requests = {"two entries": [grow], "one entry": [change, grow]}.get(way, [txn(change, grow)])
                assert code(node.apply(*requests)[-1]) == expected, (change, way)
    new = [Put(key, b"", LEASE) for key in (b"d", b"e")]
    assert [code(one) for one in filled(LEASE).apply(leave, *new)] == ["", "", "lease_full"]
    assert filled(LEASE).do(txn(leave, *new)).operation == (2,)


def test_the_end_of_a_lease_uses_the_budget_of_its_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit, expected in ((3 * STORED, "overloaded"), (3 * STORED + 1, "")):
        monkeypatch.setattr(model, "REPLACED_BYTES_MAX", limit)
        assert code(filled(LEASE).apply(RevokeLease(LEASE), Delete(b"x", b"y"))[1]) == expected


def test_lists_of_leases_and_their_keys_end_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    node = filled(LEASE)
    node.apply(GrantLease(TTL_MS, 6), GrantLease(TTL_MS, 7))
    monkeypatch.setattr(model, "LEASES_LISTED_MAX", 2)
    for limit, ids in ((0, (5, 6)), (1, (5,)), (3, (5, 6))):
        assert node.read(ListLeases(limit=limit)) == LeaseList(ids, True)
    assert node.read(ListLeases(after=5)) == LeaseList((6, 7))
    assert node.read(DescribeLease(LEASE), TTL_MS + 1).remaining_ms == 0
    for limit, expected in ((17, "result_too_large"), (18, "")):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert code(node.read(DescribeLease(LEASE, True))) == expected
    for refused in (node.read(DescribeLease(99)), node.do(KeepLease(99))):
        assert "lease 99" in refused.message


def test_access_keys_are_listed_in_pages_and_know_their_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = tuple(
        AccessKey(name, number, (), (), True, (AccessSecret(number + 1, name.encode(), until_ms=1),))
        for name, number in (("a", 2), ("b", 4), ("c", 6))
    )
    access, size = Access({key.name: key for key in keys}, 7), len(layout.encode(keys[0]))
    assert [access.secret_hash(actor) for actor in (2, 3, 5)] == [b"", b"a", b"b"]
    assert [access.secret_expiry_request(now_ms) for now_ms in (0, 1)] == [None, EndSecret("a", 3)]

    def listed(after: str) -> object:
        return codec.decode_result(codec.encode_result(access.list_keys(after)))  # as a client sees it

    for limit, count in ((1, 1), (2 * size - 1, 1), (2 * size, 2)):
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", limit)
        assert listed("") == AccessList(keys[:count], True)
    assert listed("a") == AccessList(keys[1:])


def test_a_denial_names_the_right_the_keys_and_the_operation() -> None:
    rights = Rights(AccessKey("app", 2, (b"r",), (b"w",), False))
    long = b"x" * 64
    for request, words in (
        (Put(b"r", b""), "write b'r'"),
        (Put(b"w", b"", prev=True), "read b'w'"),
        (Add(b"r", 1), "write b'r'"),
        (Add(b"w", 1), "read b'w'"),
        (Delete(b"r", b"s"), "write all keys from b'r' up to b's'"),
        (Delete(b"w", b"x"), "read all keys from b'w' up to b'x'"),
        (Range(b"r", b""), "read all keys from b'r' on"),
        (Range(b"", b"s"), "read all keys from b'' up to b's'"),
        (Range(b"", b""), "read all keys"),
        (Range(long), f"read {long!r}"),
        (Range(long + b"x"), f"read {long!r}…"),
    ):
        with pytest.raises(Refused) as refused:
            rights.check(txn(Range(b"r", b"s"), Range(b"x", b"x"), request))
        assert refused.value.message == f"the access key 'app' may not {words}"
        assert (refused.value.code, refused.value.operation) == ("access_denied", (2,))


def test_a_key_with_some_redis_keys_is_known_and_so_are_its_raw_writes() -> None:
    redis = REDIS_ROOT + b"0/cart"
    for prefixes, has_some in (((redis,), True), ((redis, REDIS_ROOT), False), ((b"0",), False)):
        assert get_redis_access(Rights(AccessKey("app", 2, (), prefixes, False))).commands_only is has_some
    assert all(map(could_forge, (Put(redis, b""), txn(Add(redis, 1)), Txn((), (), (Put(redis, b""),)))))
    assert not any(map(could_forge, (Put(b"0", b""), Put(REDIS_ROOT + b"x", b""), txn(Delete(redis)))))
    assert [could_forge(model.RunCommands(root, ())) for root in (redis, REDIS_ROOT)] == [True, False]


def test_two_additions_are_combined_up_to_the_edges_of_their_bounds() -> None:
    assert combine(Add(b"n", 1, 3, 9), Add(b"n", 2, 0, 5)) == Add(b"n", 3, 5, 5)
    with pytest.raises(Refused) as refused:
        combine(Add(b"n", 1, 4), Add(b"n", 2, 0, 5))
    assert refused.value.code == "out_of_range"
    for edge, beyond in ((INT64_MAX, 1), (INT64_MIN, -1)):
        assert combine(Add(b"n", edge), Add(b"n", 0)) == Add(b"n", edge)
        with pytest.raises(Refused) as refused:
            combine(Add(b"n", edge), Add(b"n", beyond))
        assert refused.value.code == "overflow"
