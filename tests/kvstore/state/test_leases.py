from __future__ import annotations

import pytest

from kvstore.protocol import model
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    Add,
    Delete,
    DescribeLease,
    DoneResult,
    ExpireLeases,
    GrantLease,
    KeepLease,
    LeaseList,
    LeaseResult,
    LeaseStatus,
    ListLeases,
    Put,
    Range,
    RevokeLease,
    Txn,
)
from kvstore.state import leases
from kvstore.state.machine import LOG_TIME_INTERVAL_MS
from kvstore.state.storage.layout import HEADER_BYTES
from kvstore.state.storage.storage import StorageFailed
from tests.kvstore.state.model import Call, error_code
from tests.kvstore.state.node import StateNode

TTL_MS = 10_000


@pytest.fixture
def node() -> StateNode:
    return StateNode()


def test_lease_id_is_derived_from_log_index_or_chosen_by_client(node: StateNode) -> None:
    _, generated, chosen = node.apply(Put(b"a", b""), GrantLease(TTL_MS), GrantLease(TTL_MS, 7))
    assert (generated.revision, generated.lease >> 16, generated.ttl_ms, chosen) == (
        1,
        1,
        TTL_MS,
        LeaseResult(1, 7, TTL_MS),
    )
    assert error_code(node.execute(GrantLease(5_000, 7))) == "lease_exists"
    assert node.read(ListLeases()) == LeaseList((7, generated.lease))
    assert node.read(ListLeases(0, 1)) == LeaseList((7,), True)
    assert node.read(ListLeases(7)) == LeaseList((generated.lease,))


def test_generated_lease_id_skips_one_that_a_client_chose(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.state.applier._low_id_bits", lambda _view, _position: 0)
    taken = 1 << 16  # the id that entry 1 would generate
    chosen, generated = node.apply(GrantLease(TTL_MS, taken), GrantLease(TTL_MS))
    assert (chosen.lease, generated.lease) == (taken, taken + 1)


def test_retried_grant_creates_one_lease(node: StateNode) -> None:
    session = node.execute(model.OpenSession()).session
    call = Call(GrantLease(TTL_MS), session, 1, 1)
    assert node.apply(call) == node.apply(call)
    assert len(node.read(ListLeases()).leases) == 1


def test_lease_count_is_limited(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LEASES_MAX", 2)
    responses = node.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2), GrantLease(TTL_MS, 3))
    assert [error_code(response) for response in responses] == ["", "", "too_many_leases"]
    node.execute(RevokeLease(1))
    assert error_code(node.execute(GrantLease(TTL_MS, 3))) == ""


def test_revoke_deletes_all_keys_in_one_revision(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 7), Put(b"a", b"1", 7), Put(b"b", b"2"), Put(b"c", b"3", 7))
    assert node.read(Range(b"a")).records[0].lease == 7
    assert node.read(DescribeLease(7, True)) == LeaseStatus(7, TTL_MS, TTL_MS, 2, (b"a", b"c"))
    assert node.execute(RevokeLease(7)) == DoneResult(4, 2)
    assert node.keys() == [b"b"]
    assert error_code(node.read(DescribeLease(7))) == "lease_not_found"
    node.restart()
    assert node.keys() == [b"b"]


def test_put_replaces_lease_and_add_keeps_it(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2), Put(b"a", b"1", 1), Put(b"b", b"1", 1), Put(b"c", b"1", 1))
    node.apply(Put(b"a", b"2", 2), Put(b"b", b"2"), Add(b"c", 1))
    assert node.read(DescribeLease(1, True)).keys == (b"c",)
    assert node.read(DescribeLease(2, True)).keys == (b"a",)
    node.restart()
    node.execute(RevokeLease(1))
    assert node.keys() == [b"a", b"b"]


def test_delete_detaches_key_from_lease(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1), Put(b"b", b"1", 1))
    node.execute(Delete(b"a", end=b""))
    node.execute(Put(b"a", b"again"))
    assert node.read(DescribeLease(1)).key_count == 0
    node.execute(RevokeLease(1))
    assert node.keys() == [b"a"]


def test_rejected_transaction_attaches_nothing(node: StateNode) -> None:
    node.execute(GrantLease(TTL_MS, 1))
    response = node.execute(Txn((), (Put(b"a", b"1", 1), Add(b"n", 1, max=0))))
    assert error_code(response) == "out_of_range"
    assert node.read(DescribeLease(1)).key_count == 0
    assert error_code(node.execute(Txn((), (Put(b"a", b"1", 2),)))) == "lease_not_found"


def test_keys_per_lease_are_limited(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 2)
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1))
    response = node.execute(Txn((), (Put(b"b", b"1", 1), Put(b"c", b"1", 1))))
    assert (error_code(response), response.operation) == ("lease_full", (1,))
    assert node.keys() == [b"a"]
    assert error_code(node.execute(Put(b"b", b"1", 1))) == ""
    assert error_code(node.execute(Put(b"c", b"1", 1))) == "lease_full"
    txn_response = node.execute(Txn((), (Put(b"d", b"1"), Put(b"c", b"1", 1))))
    assert (error_code(txn_response), txn_response.operation) == ("lease_full", (1,))


def test_key_limit_applies_to_lease_regranted_in_same_entry(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 1)
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1))
    responses = node.apply(RevokeLease(1), GrantLease(TTL_MS, 1), Put(b"b", b"1", 1), Put(b"c", b"1", 1))
    assert [error_code(response) for response in responses] == ["", "", "", "lease_full"]


def test_keys_of_full_lease_can_be_replaced(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 2)
    node.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2), Put(b"a", b"1", 1), Put(b"b", b"1", 1), Put(b"o", b"", 2))
    overwrite = Put(b"a", b"2", 1)
    overwrite_in_txn = Txn((), (Put(b"x", b""), Put(b"y", b""), overwrite))
    delete_then_put = Txn((), (Delete(b"a"), Put(b"o", b"", 1)))
    move_then_put = Txn((), (Put(b"b", b"", 2), Put(b"d", b"", 1)))
    delete_range_then_put = Txn((), (Delete(b"c", end=b"z"), Put(b"a", b"", 1), Put(b"b", b"", 1)))
    put_then_delete = Txn((), (Put(b"e", b"", 1), Delete(b"a")))
    for request, keys in (
        (overwrite, (b"a", b"b")),
        (overwrite_in_txn, (b"a", b"b")),
        (delete_then_put, (b"b", b"o")),
        (move_then_put, (b"d", b"o")),
        (delete_range_then_put, (b"a", b"b")),
    ):
        assert error_code(node.execute(request)) == ""
        assert node.read(DescribeLease(1, True)).keys == keys
        assert error_code(node.execute(Put(b"new", b"1", 1))) == "lease_full"
    assert error_code(node.execute(put_then_delete)) == "lease_full"


def test_unleased_keys_do_not_count_towards_lease_limit(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 30)
    node.apply(GrantLease(TTL_MS, 1), Txn((), tuple(Put(b"%d" % number, b"", 1) for number in range(6))))
    unleased = tuple(Put(b"x%d" % number, b"") for number in range(30))
    assert error_code(node.execute(Txn((), (*unleased, Put(b"0", b"", 1))))) == ""
    assert error_code(node.execute(Txn((), (*unleased, Put(b"new", b"", 1))))) == ""
    assert node.read(DescribeLease(1)).key_count == 7


def record_bytes(key: bytes, value: bytes) -> int:
    return len(key) + HEADER_BYTES + len(value)


def test_bytes_per_lease_are_limited(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease's records are deleted by one entry, which holds them all in memory until it is written."""
    small = bytes(10)
    large = bytes(1000)
    monkeypatch.setattr(model, "LEASE_BYTES_MAX", record_bytes(b"a", large) + 2 * record_bytes(b"b", small))
    node.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2))
    node.apply(Put(b"a", large, 1), Put(b"b", small, 1), Put(b"c", small, 1), Put(b"z", large, 2))
    assert error_code(node.execute(Put(b"d", b"", 1))) == "lease_full"
    assert error_code(node.execute(Put(b"b", small + b"x", 1))) == "lease_full"
    response = node.execute(Txn((), (Put(b"x", large), Put(b"z", large, 1))))
    assert (error_code(response), response.operation) == ("lease_full", (1,))
    node.restart()
    assert error_code(node.execute(Put(b"b", small + b"x", 1))) == "lease_full"
    assert error_code(node.execute(Put(b"b", bytes(10), 1))) == ""
    assert error_code(node.execute(Txn((), (Put(b"a", small, 1), Put(b"z", small, 1))))) == ""
    free_bytes = record_bytes(b"a", large) - 2 * record_bytes(b"a", small)
    filler = Put(b"d", bytes(free_bytes - record_bytes(b"d", b"")), 1)
    assert error_code(node.execute(filler)) == ""
    assert error_code(node.execute(Put(b"e", b"", 1))) == "lease_full"
    assert error_code(node.execute(Txn((), (Delete(b"d"), Put(b"e", filler.value, 1))))) == ""
    assert error_code(node.execute(filler)) == "lease_full"
    assert error_code(node.execute(Put(b"e", b"", 2))) == ""
    assert error_code(node.execute(filler)) == ""
    assert node.read(DescribeLease(1, True)).keys == (b"a", b"b", b"c", b"d", b"z")


def test_growth_from_add_counts_towards_lease_size(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "LEASE_BYTES_MAX", record_bytes(b"n", b"99") + record_bytes(b"b", b"1"))
    node.apply(GrantLease(TTL_MS, 1), Put(b"n", b"99", 1))
    node.execute(Add(b"n", 1))
    assert error_code(node.execute(Put(b"b", b"1", 1))) == "lease_full"
    node.restart()
    node.execute(Add(b"n", -1))
    assert error_code(node.execute(Put(b"b", b"1", 1))) == ""


def test_failed_disk_write_leaves_lease_unchanged(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1))
    node.disk.fail("full")
    with pytest.raises(StorageFailed):
        node.apply(Put(b"b", b"1", 1), Delete(b"a"))
    assert node.read(DescribeLease(1, True)).keys == (b"a",)


def test_oversized_lease_key_listing_is_rejected(node: StateNode) -> None:
    keys = [b"%04d" % number + bytes(KEY_BYTES_MAX - 4) for number in range(256)]
    node.execute(GrantLease(TTL_MS, 1))
    for key in keys[:-1]:
        node.execute(Put(key, b"", 1))
    assert len(node.read(DescribeLease(1, True)).keys) == 255
    node.execute(Put(keys[-1], b"", 1))
    assert error_code(node.read(DescribeLease(1, True))) == "result_too_large"
    assert node.read(DescribeLease(1)).key_count == 256


def test_overdue_lease_lives_until_expiry_is_applied(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1), at_ms=1000)
    assert not node.machine.lease_expiry_due(999 + TTL_MS)
    assert node.machine.lease_expiry_due(1000 + TTL_MS)
    assert node.execute(ExpireLeases(), at_ms=999 + TTL_MS) == DoneResult(1, 0)
    node.execute(Put(b"b", b""), at_ms=5000 + TTL_MS)
    assert node.keys() == [b"a", b"b"], "only ExpireLeases may expire a lease"
    assert node.execute(ExpireLeases(), at_ms=0) == DoneResult(3, 1)
    assert node.keys() == [b"b"]
    assert error_code(node.execute(KeepLease(1))) == "lease_not_found"
    assert not node.machine.lease_expiry_due(10**12)


def test_keep_alive_resets_ttl(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1))
    assert node.execute(KeepLease(1), at_ms=TTL_MS - 1) == LeaseResult(1, 1, TTL_MS)
    node.restart()
    assert node.read(DescribeLease(1)).remaining_ms == TTL_MS
    assert node.read(DescribeLease(1), at_ms=TTL_MS + 1999).remaining_ms == TTL_MS - 2000
    assert node.execute(ExpireLeases(), at_ms=2 * TTL_MS - 2) == DoneResult(1, 0)
    assert node.execute(ExpireLeases(), at_ms=2 * TTL_MS - 1) == DoneResult(2, 1)


def test_renewal_earlier_in_same_batch_prevents_expiry(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), GrantLease(TTL_MS, 2))
    assert node.apply(KeepLease(1), ExpireLeases(), at_ms=TTL_MS)[1] == DoneResult(0, 1)
    assert node.read(ListLeases()).leases == (1,)
    assert node.execute(ExpireLeases(), at_ms=2 * TTL_MS) == DoneResult(0, 1)


def test_regranted_lease_id_gets_new_deadline(node: StateNode) -> None:
    node.execute(GrantLease(100 * TTL_MS, 1))
    node.apply(RevokeLease(1), GrantLease(TTL_MS, 1))
    assert node.machine.lease_expiry_due(TTL_MS)
    assert node.execute(ExpireLeases(), at_ms=TTL_MS) == DoneResult(0, 1)
    assert not node.machine.lease_expiry_due(1000 * TTL_MS)


def test_idle_log_records_time_while_leases_exist(node: StateNode) -> None:
    """Otherwise a restart would reset every lease's TTL."""
    node.apply(Put(b"a", b""), at_ms=1000)
    assert not node.machine.log_time_due(10**12)
    node.apply(GrantLease(TTL_MS, 1), at_ms=1000)
    assert not node.machine.log_time_due(1000 + LOG_TIME_INTERVAL_MS - 1)
    assert node.machine.log_time_due(1000 + LOG_TIME_INTERVAL_MS)
    revision = node.machine.revision
    node.apply(ExpireLeases(), at_ms=1000 + LOG_TIME_INTERVAL_MS)
    assert not node.machine.log_time_due(1000 + 2 * LOG_TIME_INTERVAL_MS - 1)
    assert node.machine.revision == revision


def test_lease_expired_and_regranted_in_one_batch_expires_again(node: StateNode) -> None:
    node.execute(GrantLease(TTL_MS, 1))
    assert node.apply(ExpireLeases(), GrantLease(TTL_MS, 1), at_ms=TTL_MS)[0] == DoneResult(0, 1)
    assert not node.machine.lease_expiry_due(2 * TTL_MS - 1)
    assert node.machine.lease_expiry_due(2 * TTL_MS)


def test_one_expiry_request_deletes_bounded_number_of_keys(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.state.applier.EXPIRED_RECORDS_PER_ENTRY_MAX", 2)
    node.apply(*(GrantLease(TTL_MS + lease, lease) for lease in (1, 2, 3)))
    node.apply(*(Put(b"%d/%d" % (lease, number), b"", lease) for lease in (1, 2, 3) for number in range(2)))
    assert node.execute(ExpireLeases(), at_ms=2 * TTL_MS) == DoneResult(7, 1)
    assert node.machine.lease_expiry_due(2 * TTL_MS)
    assert node.apply(ExpireLeases(), ExpireLeases(), at_ms=2 * TTL_MS) == [DoneResult(8, 1), DoneResult(9, 1)]
    assert node.keys() == []
    assert not node.machine.lease_expiry_due(2 * TTL_MS)


def test_checkpoint_includes_leases(node: StateNode) -> None:
    node.apply(GrantLease(TTL_MS, 1), Put(b"a", b"1", 1))
    digest = node.machine.digest()
    node.machine.checkpoint("copy")
    node.execute(RevokeLease(1))
    node.machine.restore("copy")
    assert node.machine.digest() == digest
    assert node.read(DescribeLease(1, True)).keys == (b"a",)
    assert node.machine.lease_expiry_due(TTL_MS)
