"""Authorisation in the state machine, and ownership of sessions and leases."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.protocol import model
from kvstore.protocol.model import (
    ANYBODY,
    Add,
    AddSecret,
    CloseSession,
    Compare,
    Delete,
    DescribeLease,
    EndSecret,
    GrantLease,
    KeepLease,
    KeepSession,
    ListAccess,
    OpenSession,
    Put,
    Range,
    Relation,
    RemoveAccess,
    RevokeLease,
    SetAccess,
    Target,
    Txn,
)
from kvstore.protocol.secret import hash_secret
from kvstore.state.access.keys import NOBODY, NODE
from kvstore.state.access.rights import Prefixes
from tests.kvstore.state.model import Call, decode_results, error_code
from tests.kvstore.state.node import NEW_KEY_ARGS, SECRET, AccessNode

OTHER_SECRET = "t" * 32


@pytest.fixture
def node() -> AccessNode:
    return AccessNode()


def test_revoking_access_schedules_flush() -> None:
    """Otherwise a crash would undo the revocation until the node catches up. Adding another key needs no flush."""
    node = AccessNode(is_open=True)
    for request, is_due in (
        (SetAccess("ops", admin=True, **NEW_KEY_ARGS), True),
        (SetAccess("shop", read=(b"",), **NEW_KEY_ARGS), False),
        (SetAccess("shop", False, read=(b"order/",)), True),
        (RemoveAccess("shop"), True),
        (model.RevokeCertificates("thief", 1), True),
    ):
        node.machine.flush()
        assert error_code(node.send(request, NODE)) == ""
        assert node.machine.flush_due() == is_due, request


def test_removed_key_cannot_run_read_only_commands(node: AccessNode) -> None:
    node.send(RemoveAccess("shop"), node.ops)
    response = node.machine.reader.run_commands(model.RunCommands(b"order/", ()), node.shop, None)
    assert error_code(decode_results([response])[0]) == "unauthenticated"


def test_store_without_access_keys_allows_everything() -> None:
    node = AccessNode(is_open=True)
    assert error_code(node.send(Put(b"a", b"1"))) == error_code(node.send(model.Compact(1))) == ""
    assert node.read_error(ListAccess(), NOBODY) == ""


def test_first_key_must_be_admin_and_takes_effect_immediately() -> None:
    node = AccessNode(is_open=True)
    assert error_code(node.send(SetAccess("shop", write=(b"",), **NEW_KEY_ARGS))) == "admin_key_needed"
    assert node.machine.access.is_open
    results = node.apply(
        Put(b"a", b"1"),
        SetAccess("ops", admin=True, **NEW_KEY_ARGS),
        Put(b"a", b"2"),
        Call(Put(b"b", b""), credential_id=NODE),
    )
    assert [error_code(result) for result in results] == ["", "", "unauthenticated", ""]
    assert node.read_error(Range(b"a"), NOBODY) == "unauthenticated"
    assert node.read_error(Range(b"a"), node.credential_id("ops")) == ""


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (Put(b"user/1", b""), "the access key 'shop' may not write b'user/1'"),
        (Put(b"u" * 65, b""), "may not write b'" + "u" * 64 + "'…"),
        (Range(b"order/", b""), "may not read all keys from b'order/' on"),
        (Range(b"order/", b"p"), "may not read all keys from b'order/' up to b'p'"),
        (Delete(b"", end=b""), "may not write all keys"),
        (model.Compact(1), "needs an admin key"),
        (SetAccess("shop", False, admin=True), "needs an admin key"),
        (Txn((Compare(b"user/1", Target.VERSION, Relation.EQUAL, 0),)), "may not read b'user/1'"),
    ],
)
def test_denial_names_missing_permission_and_changes_nothing(node: AccessNode, request_: Any, message: str) -> None:
    before = node.machine.digest()
    denial = node.send(request_, node.shop)
    assert denial.code == "access_denied"
    assert message in denial.message
    assert node.machine.digest() == before


@pytest.mark.parametrize(
    ("prefixes", "covered", "uncovered"),
    [
        (
            (b"a", b"c"),
            [(b"a", b"b"), (b"c", b"cz"), (b"c", b"b")],
            [(b"a", b"c"), (b"a", b"d"), (b"", b"b"), (b"b", b"c")],
        ),
        ((b"b", b"c", b"a"), [(b"a", b"d")], [(b"a", b"d\0"), (b"a", b"")]),
        ((b"a", b"ab", b"d", b"da", b"e"), [(b"a", b"b"), (b"d", b"f")], [(b"a", b"d"), (b"d", b"g")]),
        ((b"a", b"\xff"), [(b"\xff", b""), (b"a", b"b")], [(b"a", b""), (b"\xfe", b"")]),
        ((b"b", b""), [(b"", b""), (b"z", b"")], []),
        ((), [(b"b", b"a")], [(b"", b"\0"), (b"", b"")]),
    ],
)
def test_range_may_span_adjacent_prefixes(
    prefixes: tuple[bytes, ...], covered: list[tuple[bytes, bytes]], uncovered: list[tuple[bytes, bytes]]
) -> None:
    allowed = Prefixes(prefixes)
    assert [allowed.contains(*range_) for range_ in covered] == [True] * len(covered)
    assert [allowed.contains(*range_) for range_ in uncovered] == [False] * len(uncovered)


def test_listing_access_keys_requires_full_read_access(node: AccessNode) -> None:
    denial = node.machine.reader.authorize_read(ListAccess(), node.shop)
    assert denial is not None
    assert decode_results([denial])[0].message == "the access key 'shop' may not read all keys"


def test_admin_key_can_read_and_write_everything(node: AccessNode) -> None:
    permissions = node.machine.access.rights(node.ops)
    assert permissions is not None
    permissions.check_read(b"", b"")  # called directly for digests and watches
    permissions.check_write(b"", b"")


def test_transaction_requires_permissions_for_both_branches(node: AccessNode) -> None:
    allowed = Put(b"order/1", b"")
    forbidden = Put(b"mail/1", b"")
    denial = node.send(Txn(success=(allowed,), failure=(allowed, allowed, Txn(failure=(forbidden,)))), node.shop)
    assert (denial.code, denial.operation) == ("access_denied", (2, 0))
    assert error_code(node.send(Txn(success=(allowed,)), node.shop)) == ""


def test_write_only_key_cannot_observe_existing_values(node: AccessNode) -> None:
    node.send(SetAccess("shop", False, read=()), node.ops)
    requests = (Put(b"order/1", b"", prev=True), Add(b"order/1", 1), Delete(b"order/1"), Range(b"order/1"))
    assert [error_code(node.send(request, node.shop)) for request in requests] == ["access_denied"] * 4
    assert error_code(node.send(Put(b"order/1", b""), node.shop)) == ""


def test_permission_change_applies_within_same_entry(node: AccessNode) -> None:
    put = Call(Put(b"order/1", b""), credential_id=node.shop)
    revoke = SetAccess("shop", False, write=())
    grant = SetAccess("shop", False, write=(b"o",))
    results = node.apply(put, Call(revoke, credential_id=node.ops), put, Call(grant, credential_id=node.ops), put)
    assert [error_code(result) for result in results] == ["", "", "access_denied", "", ""]


def test_removed_key_is_rejected_and_its_number_is_not_reused(node: AccessNode) -> None:
    assert error_code(node.send(RemoveAccess("shop"), node.ops)) == ""
    assert error_code(node.send(Put(b"order/1", b""), node.shop)) == "unauthenticated"
    node.restart()
    node.send(SetAccess("shop", read=(b"",), write=(b"",), **NEW_KEY_ARGS), node.ops)
    assert node.credential_id("shop") > max(node.shop, node.mail)
    assert error_code(node.send(Put(b"order/1", b""), node.shop)) == "unauthenticated"


def test_key_can_be_created_without_secret(node: AccessNode) -> None:
    assert error_code(node.send(SetAccess("users", True, read=(b"user/",)), node.ops)) == ""
    assert node.machine.access.authenticate("users", "") is None
    number = node.machine.access.by_name["users"].number
    assert node.read_error(Range(b"user/1"), number) == ""
    assert error_code(node.send(AddSecret("users", hash_secret(SECRET), 5_000), node.ops)) == "invalid_request"


def test_last_admin_key_cannot_be_removed_or_demoted(node: AccessNode) -> None:
    for request in (RemoveAccess("ops"), SetAccess("ops", False, admin=False)):
        assert error_code(node.send(request, node.ops)) == "admin_key_needed"
    node.send(SetAccess("boss", admin=True, **NEW_KEY_ARGS), node.ops)
    assert error_code(node.send(RemoveAccess("ops"), node.ops)) == ""
    assert error_code(node.send(RemoveAccess("boss"), node.credential_id("boss"))) == "admin_key_needed"


def test_anonymous_clients_can_be_granted_permissions() -> None:
    node = AccessNode(is_open=True)
    assert error_code(node.send(SetAccess(ANYBODY, True, admin=True))) == ""
    assert error_code(node.send(SetAccess("ops", admin=True, **NEW_KEY_ARGS))) == ""
    assert error_code(node.send(Put(b"a", b""))) == ""
    node.send(SetAccess(ANYBODY, False, read=(b"public/",), admin=False), node.credential_id("ops"))
    denial = node.send(Put(b"a", b""))
    assert denial.message == "a client without an access key may not write b'a'"
    assert node.read_error(Range(b"public/1"), NOBODY) == ""


def test_both_secrets_are_valid_during_rotation(node: AccessNode) -> None:
    rotate = AddSecret("shop", hash_secret(OTHER_SECRET), 5_000)
    assert error_code(node.send(rotate, node.ops)) == ""
    assert error_code(node.send(rotate, node.ops)) == "access_key_rotating"
    new_credential_id = node.credential_id("shop", OTHER_SECRET)
    put = Put(b"order/1", b"")
    assert [error_code(node.send(put, credential_id)) for credential_id in (node.shop, new_credential_id)] == ["", ""]
    assert node.machine.access.secret_expiry_request(5_999) is None
    expiry = node.machine.access.secret_expiry_request(6_000)
    assert expiry == EndSecret("shop", node.shop)
    node.restart()
    assert error_code(node.send(expiry, NODE)) == ""
    assert [error_code(node.send(put, credential_id)) for credential_id in (node.shop, new_credential_id)] == [
        "unauthenticated",
        "",
    ]
    assert node.machine.access.secret_expiry_request(10**15) is None, "the last secret must never expire"
    assert error_code(node.send(EndSecret("shop", new_credential_id), node.ops)) == "invalid_request"


def test_ending_new_secret_cancels_rotation(node: AccessNode) -> None:
    node.send(AddSecret("shop", hash_secret(OTHER_SECRET), 5_000), node.ops)
    assert error_code(node.send(EndSecret("shop", node.credential_id("shop", OTHER_SECRET)), node.ops)) == ""
    assert node.machine.access.authenticate("shop", OTHER_SECRET) is None
    assert node.machine.access.secret_expiry_request(10**15) is None
    assert error_code(node.send(Put(b"order/1", b""), node.shop)) == ""


def test_invalid_access_changes_have_specific_error_codes(node: AccessNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "ACCESS_KEYS_MAX", 3)
    changes = (
        SetAccess("shop", **NEW_KEY_ARGS),
        SetAccess("more", **NEW_KEY_ARGS),
        SetAccess("more", False),
        RemoveAccess("more"),
    )
    codes = [error_code(node.send(change, node.ops)) for change in changes]
    assert codes == ["access_key_exists", "too_many_access_keys", "access_key_unknown", "access_key_unknown"]


def test_session_belongs_to_key_that_opened_it(node: AccessNode) -> None:
    session = node.send(OpenSession(), node.shop).session
    put = Put(b"order/1", b"1")
    response = node.send(put, node.shop, session, 1)
    node.restart()
    for request in (put, KeepSession(), CloseSession(), Put(b"mail/1", b"")):
        assert error_code(node.send(request, node.mail, session, 1)) == "session_expired"
    assert node.send(put, node.shop, session, 1) == response
    assert error_code(node.send(CloseSession(), node.shop, session)) == ""


def test_retry_gets_cached_denial_after_permission_is_granted(node: AccessNode) -> None:
    session = node.send(OpenSession(), node.shop).session
    put = Put(b"mail/1", b"")
    assert error_code(node.send(put, node.shop, session, 1)) == "access_denied"
    node.send(SetAccess("shop", False, write=(b"",)), node.ops)
    assert error_code(node.send(put, node.shop, session, 1)) == "access_denied"
    assert error_code(node.send(put, node.shop, session, 2)) == ""


def test_lease_is_hidden_from_other_non_admin_keys(node: AccessNode) -> None:
    assert error_code(node.send(GrantLease(5_000, 7), node.shop)) == ""
    assert error_code(node.send(Put(b"order/1", b"", 7), node.shop)) == ""
    node.restart()
    for request in (KeepLease(7), RevokeLease(7), Put(b"mail/1", b"", 7)):
        assert error_code(node.send(request, node.mail)) == "lease_not_found"
    assert node.read_error(DescribeLease(7), node.mail) == "lease_not_found"
    assert [node.read_error(DescribeLease(7), credential_id) for credential_id in (node.shop, node.ops)] == ["", ""]
    # Another access key may keep a record's existing lease, provided that it can read the record.
    node.send(SetAccess("mail", False, read=(b"",), write=(b"",)), node.ops)
    assert error_code(node.send(Put(b"order/1", b"2", 7), node.mail)) == ""
    assert error_code(node.send(Put(b"order/2", b"2", 7), node.mail)) == "lease_not_found"
    node.send(SetAccess("mail", False, read=()), node.ops)
    assert error_code(node.send(Put(b"order/1", b"2", 7), node.mail)) == "lease_not_found"


def test_listing_lease_keys_requires_read_access_to_them(node: AccessNode) -> None:
    node.send(GrantLease(5_000, 7), node.shop)
    node.send(Put(b"order/1", b"", 7), node.shop)
    assert node.read_error(DescribeLease(7, keys=True), node.shop) == ""
    node.send(SetAccess("shop", False, read=(b"order/2",)), node.ops)
    denial = node.machine.reader.authorize_read(DescribeLease(7, keys=True), node.shop)
    assert denial is not None
    assert error_code(decode_results([denial])[0]) == "access_denied"
    assert b"order" not in denial
    assert [node.read_error(DescribeLease(7), node.shop), node.read_error(DescribeLease(7, keys=True), node.ops)] == [
        "",
        "",
    ]


def test_renewing_lease_requires_write_access_to_its_keys(node: AccessNode) -> None:
    node.send(GrantLease(5_000, 7), node.shop)
    node.send(Put(b"order/lock", b"", 7), node.shop)
    assert error_code(node.send(KeepLease(7), node.shop)) == ""
    node.send(SetAccess("shop", False, write=(b"order/1",)), node.ops)
    assert error_code(node.send(KeepLease(7), node.shop)) == "access_denied"
    assert error_code(node.send(KeepLease(7), node.ops)) == ""


def test_revoking_lease_requires_write_access_to_its_keys(node: AccessNode) -> None:
    node.send(GrantLease(5_000, 7), node.shop)
    for key in (b"order/2", b"order/1"):
        node.send(Put(key, b"", 7), node.shop)
    node.send(SetAccess("shop", False, write=(b"x",)), node.ops)
    denial = node.send(RevokeLease(7), node.shop)
    assert denial.message.endswith("may not write b'order/1'")
    node.now_ms += 6_000
    assert node.send(model.ExpireLeases(), NODE).count == 1, "expiry must not depend on the owner's permissions"


def test_access_key_list_is_paginated(node: AccessNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "RESULT_BYTES_MAX", 100)
    names = [""]
    more = True
    while more:
        page = decode_results([node.machine.reader.read(ListAccess(names[-1]))])[0]
        assert len(page.keys) == 1
        names.append(page.keys[0].name)
        more = page.more
    assert names[1:] == ["mail", "ops", "shop"]
