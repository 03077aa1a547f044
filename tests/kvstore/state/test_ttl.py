"""Per-record TTLs and the shared leases that implement them."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from kvstore import lease_for
from kvstore.protocol import model
from kvstore.protocol.model import (
    Add,
    Append,
    ExpireLeases,
    GrantLease,
    KeepLease,
    ListLeases,
    Put,
    Range,
    RevokeLease,
    SetAccess,
    Txn,
)
from kvstore.state import leases
from kvstore.state.access.keys import NODE
from kvstore.state.storage.layout import HEADER_BYTES
from tests.kvstore.state.model import Call, error_code
from tests.kvstore.state.node import AccessNode, StateNode

MINUTE_LEASE = lease_for(60)


def lease_ids(node: StateNode) -> tuple[int, ...]:
    return tuple(node.read(ListLeases()).leases)


@pytest.mark.parametrize("ttl_ms", [1000, 1001, 2_047_999, 2_048_000, 86_400_000, model.LEASE_TTL_MS_MAX])
def test_record_never_expires_early_and_only_slightly_late(ttl_ms: int) -> None:
    node = StateNode()
    now_ms = 1_800_000_000_123
    node.apply(Put(b"a", b"", -ttl_ms), Append(b"log/", b"", -ttl_ms), at_ms=now_ms)
    node.restart()
    node.execute(ExpireLeases(), at_ms=now_ms + ttl_ms - 1)
    assert len(node.keys()) == 2
    node.execute(ExpireLeases(), at_ms=now_ms + ttl_ms + max(1000, ttl_ms // 1000))
    assert (node.keys(), lease_ids(node)) == ([], ())


def test_put_replaces_expiry_and_add_keeps_it() -> None:
    node = StateNode()
    node.apply(*(Put(key, b"1", MINUTE_LEASE) for key in (b"added", b"again", b"kept", b"lasting")))
    (lease,) = lease_ids(node)
    node.apply(
        Add(b"added", 1), Put(b"again", b"", MINUTE_LEASE), Put(b"kept", b"", lease), Put(b"lasting", b""), at_ms=9000
    )
    node.execute(ExpireLeases(), at_ms=60_000)
    assert node.keys() == [b"again", b"lasting"]
    node.execute(ExpireLeases(), at_ms=69_000)
    assert node.keys() == [b"lasting"]


def test_existing_record_can_join_shared_lease() -> None:
    node = StateNode()
    node.apply(Put(b"expiring", b"", MINUTE_LEASE), Put(b"joining", b""))
    (lease,) = lease_ids(node)
    assert error_code(node.execute(Txn((), (Put(b"joining", b"", lease + 1),)))) == "lease_not_found"
    assert error_code(node.execute(Txn((), (Put(b"joining", b"", lease),)))) == ""
    node.execute(ExpireLeases(), at_ms=61_000)
    assert node.keys() == []


@pytest.mark.parametrize(("version", "code"), [(13, "lease_full"), (14, "too_many_leases")])
def test_write_is_rejected_if_all_leases_of_its_deadline_are_full(
    monkeypatch: pytest.MonkeyPatch, version: int, code: str
) -> None:
    monkeypatch.setattr(model, "LEASE_KEYS_MAX", 1)
    monkeypatch.setattr(leases, "_SLOT_BITS", 1)
    node = StateNode()
    node.execute(model.RaiseVersion(version), version=version)
    results = node.apply(Put(b"a", b"", MINUTE_LEASE), Put(b"b", b"", MINUTE_LEASE), version=version)
    assert [error_code(result) for result in results] == ["", code]
    assert node.keys() == [b"a"]


def test_frequently_rewritten_record_creates_few_leases() -> None:
    node = StateNode()
    for second in range(640):
        node.execute(Put(b"session", b"", lease_for(86_400)), at_ms=1000 * second)
    assert len(lease_ids(node)) <= 11


def test_rejected_transaction_creates_no_lease() -> None:
    node = StateNode()
    assert error_code(node.execute(Txn((), (Put(b"a", b"", MINUTE_LEASE), Add(b"n", -1, min=0))))) == "out_of_range"
    assert (node.keys(), lease_ids(node)) == ([], ())


@pytest.mark.parametrize(("limit", "value"), [("LEASE_KEYS_MAX", 8), ("LEASE_BYTES_MAX", 8 * (4 + HEADER_BYTES))])
def test_full_shared_lease_overflows_into_new_ones(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(model, limit, value)
    node = StateNode()
    for number in range(100):
        puts = tuple(Put(b"%02d/%d" % (number, part), b"", MINUTE_LEASE) for part in range(3))
        assert node.execute(Txn((), puts)).succeeded
        if number == 50:
            node.restart()
    assert max(node.read(model.DescribeLease(lease)).key_count for lease in lease_ids(node)) == 8
    assert len(lease_ids(node)) < 100
    node.execute(ExpireLeases(), at_ms=60_000)
    assert (node.keys(), lease_ids(node)) == ([], ())


@pytest.mark.parametrize("in_txn", [False, True])
def test_record_that_outgrows_shared_lease_keeps_its_expiry(monkeypatch: pytest.MonkeyPatch, in_txn: bool) -> None:
    monkeypatch.setattr(model, "LEASE_BYTES_MAX", 1000)
    node = AccessNode()
    node.send(Put(b"order/1", b"", MINUTE_LEASE), node.shop)
    node.send(Put(b"mail/1", bytes(800), MINUTE_LEASE), node.mail)
    (lease,) = lease_ids(node)
    expiry_ms = node.machine.log_time_ms + node.read(model.DescribeLease(lease)).remaining_ms
    larger_put = Put(b"order/1", bytes(500), lease)
    assert error_code(node.send(Txn((), (larger_put,)) if in_txn else larger_put, node.shop)) == ""
    node.execute(Call(ExpireLeases(), credential_id=NODE), at_ms=expiry_ms - 1)
    assert node.read(Range(b"order/1")).records[0].value == larger_put.value
    node.execute(Call(ExpireLeases(), credential_id=NODE), at_ms=expiry_ms)
    assert (node.keys(), lease_ids(node)) == ([], ())


def test_shared_leases_count_towards_lease_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LEASES_MAX", 1)
    node = StateNode()
    assert (
        error_code(node.execute(Txn((), (Put(b"a", b"", MINUTE_LEASE), Put(b"b", b"", lease_for(1))))))
        == "too_many_leases"
    )
    assert list(map(error_code, node.apply(Put(b"a", b"", MINUTE_LEASE), Put(b"b", b"", MINUTE_LEASE)))) == ["", ""]


def test_shared_lease_cannot_be_renewed_revoked_or_granted() -> None:
    node = AccessNode()
    node.send(Put(b"order/1", b"", MINUTE_LEASE), node.shop)
    node.send(Put(b"mail/1", b"", MINUTE_LEASE), node.mail)
    (lease,) = lease_ids(node)
    for credential_id in (node.mail, node.ops):
        for request in (KeepLease(lease), RevokeLease(lease), GrantLease(1000, lease + 1)):
            assert error_code(node.send(request, credential_id)) == "invalid_request"


def test_ordinary_lease_with_colliding_id_is_not_shared() -> None:
    scratch = AccessNode()
    node = AccessNode()
    scratch.send(Put(b"order/1", b"", MINUTE_LEASE), scratch.shop)
    (lease,) = lease_ids(scratch)
    with patch("kvstore.state.leases.LeaseChanges.check_not_shared"):  # a backup may contain such a lease
        node.send(GrantLease(60_000, lease), node.mail)
    node.send(Put(b"order/1", b"", MINUTE_LEASE), node.shop)
    assert node.send(RevokeLease(lease), node.mail).count == 0
    assert node.read(Range(b"order/1")).records


def test_append_only_write_needs_ttl_covering_retention() -> None:
    node = AccessNode()
    node.send(SetAccess("shop", False, append=(b"log/",), retention_ms=60_000), node.ops)
    for request, code in (
        (Put(b"log/1", b"", lease_for(59)), "access_denied"),
        (Append(b"log/", b"", lease_for(59)), "access_denied"),
        (Append(b"log/", b"", MINUTE_LEASE), ""),
        (Put(b"log/1", b"", MINUTE_LEASE), ""),
        (Put(b"log/1", b"", MINUTE_LEASE), "record_exists"),
    ):
        assert error_code(node.send(request, node.shop)) == code, request
