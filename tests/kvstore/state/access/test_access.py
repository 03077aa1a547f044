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
from tests.kvstore.state.model import Call, code_of, decoded
from tests.kvstore.state.node import StateNode

SECRET = "s" * 32
OTHER_SECRET = "t" * 32
NEW = {"is_new": True, "secret": hash_secret(SECRET)}


class Setup(StateNode):
    """A node with the admin key `ops`, the key `shop` for `order/`, and the key `mail` for `mail/`."""

    now_ms = 1_000

    def __init__(self, *, is_open: bool = False) -> None:
        super().__init__()
        if not is_open:
            self.sent(SetAccess("ops", admin=True, **NEW))
            self.ops = self.actor("ops")
            for name in ("shop", "mail"):
                prefix = (b"order/" if name == "shop" else b"mail/",)
                self.sent(SetAccess(name, read=prefix, write=prefix, **NEW), self.ops)
            self.shop, self.mail = self.actor("shop"), self.actor("mail")

    def actor(self, name: str, secret: str = SECRET) -> int:
        actor = self.machine.access.authenticate(name, secret)
        assert actor is not None
        return actor

    def sent(self, request: Any, actor: int = NOBODY, session: int = 0, seq: int = 0) -> Any:
        return self.apply(Call(request, session, seq, 1, actor))[0]

    def refusal(self, request: Any, actor: int) -> str:
        """Return the error code with which a read is denied, or an empty string if it is allowed."""
        refused = self.machine.authorize_read(request, actor)
        return "" if refused is None else code_of(decoded([refused])[0])


def test_a_right_that_ends_is_flushed_soon() -> None:
    """Otherwise a crash would restore the access until the node hears from a leader. Granting needs no flush."""
    setup = Setup(is_open=True)
    for request, is_due in (
        (SetAccess("ops", admin=True, **NEW), True),
        (SetAccess("shop", read=(b"",), **NEW), False),
        (SetAccess("shop", False, read=(b"order/",)), True),
        (RemoveAccess("shop"), True),
        (model.RevokeCertificates("thief", 1), True),
    ):
        setup.machine.flush()
        assert code_of(setup.sent(request, NODE)) == ""
        assert setup.machine.flush_due() == is_due, request


def test_without_access_keys_everybody_may_do_everything() -> None:
    setup = Setup(is_open=True)
    assert code_of(setup.sent(Put(b"a", b"1"))) == code_of(setup.sent(model.Compact(1))) == ""
    assert setup.refusal(ListAccess(), NOBODY) == ""


def test_the_first_key_is_an_admin_key_and_counts_from_its_own_entry_on() -> None:
    setup = Setup(is_open=True)
    assert code_of(setup.sent(SetAccess("shop", write=(b"",), **NEW))) == "admin_key_needed"
    assert setup.machine.access.is_open
    results = setup.apply(
        Put(b"a", b"1"), SetAccess("ops", admin=True, **NEW), Put(b"a", b"2"), Call(Put(b"b", b""), actor=NODE)
    )
    assert [code_of(result) for result in results] == ["", "", "unauthenticated", ""]
    assert setup.refusal(Range(b"a"), NOBODY) == "unauthenticated"
    assert setup.refusal(Range(b"a"), setup.actor("ops")) == ""


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        (Put(b"user/1", b""), "the access key 'shop' may not write b'user/1'"),
        (Put(b"u" * 65, b""), "may not write b'" + "u" * 64 + "'…"),
        (Range(b"order/", b""), "may not read all keys from b'order/' on"),
        (Range(b"order/", b"p"), "may not read all keys from b'order/' up to b'p'"),
        (Delete(b"", b""), "may not write all keys"),
        (model.Compact(1), "needs an admin key"),
        (SetAccess("shop", False, admin=True), "needs an admin key"),
        (Txn((Compare(b"user/1", Target.VERSION, Relation.EQUAL, 0),)), "may not read b'user/1'"),
    ],
)
def test_a_refusal_names_the_missing_right_and_changes_nothing(request_: Any, words: str) -> None:
    setup = Setup()
    before = setup.machine.digest()
    refused = setup.sent(request_, setup.shop)
    assert refused.code == "access_denied"
    assert words in refused.message
    assert setup.machine.digest() == before


@pytest.mark.parametrize(
    ("prefixes", "whole", "not_whole"),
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
def test_a_range_may_be_held_by_several_prefixes_without_a_gap(
    prefixes: tuple[bytes, ...], whole: list[tuple[bytes, bytes]], not_whole: list[tuple[bytes, bytes]]
) -> None:
    held = Prefixes(prefixes)
    assert [held.contains(*range_) for range_ in whole] == [True] * len(whole)
    assert [held.contains(*range_) for range_ in not_whole] == [False] * len(not_whole)


def test_a_list_needs_the_right_to_read_everything() -> None:
    setup = Setup()
    refused = setup.machine.authorize_read(ListAccess(), setup.shop)
    assert refused is not None
    assert decoded([refused])[0].message == "the access key 'shop' may not read all keys"


def test_an_admin_key_may_read_and_write_everything() -> None:
    setup = Setup()
    rights = setup.machine.access.rights(setup.ops)
    assert rights is not None
    rights.check_read(b"", b"")  # called directly for digests and watches
    rights.check_write(b"", b"")


def test_a_transaction_needs_the_rights_of_both_branches() -> None:
    setup = Setup()
    mine, theirs = Put(b"order/1", b""), Put(b"mail/1", b"")
    refused = setup.sent(Txn(success=(mine,), failure=(mine, mine, Txn(failure=(theirs,)))), setup.shop)
    assert (refused.code, refused.operation) == ("access_denied", (2, 0))
    assert code_of(setup.sent(Txn(success=(mine,)), setup.shop)) == ""


def test_a_right_to_write_is_no_right_to_learn_what_was_there() -> None:
    setup = Setup()
    setup.sent(SetAccess("shop", False, read=()), setup.ops)
    requests = (Put(b"order/1", b"", prev=True), Add(b"order/1", 1), Delete(b"order/1"), Range(b"order/1"))
    assert [code_of(setup.sent(request, setup.shop)) for request in requests] == ["access_denied"] * 4
    assert code_of(setup.sent(Put(b"order/1", b""), setup.shop)) == ""


def test_a_changed_right_counts_for_the_next_request_of_the_same_entry() -> None:
    setup = Setup()
    put = Call(Put(b"order/1", b""), actor=setup.shop)
    taken, given = SetAccess("shop", False, write=()), SetAccess("shop", False, write=(b"o",))
    results = setup.apply(put, Call(taken, actor=setup.ops), put, Call(given, actor=setup.ops), put)
    assert [code_of(result) for result in results] == ["", "", "access_denied", "", ""]


def test_a_removed_key_is_unknown_and_its_number_never_comes_back() -> None:
    setup = Setup()
    assert code_of(setup.sent(RemoveAccess("shop"), setup.ops)) == ""
    assert code_of(setup.sent(Put(b"order/1", b""), setup.shop)) == "unauthenticated"
    setup.restart()
    setup.sent(SetAccess("shop", read=(b"",), write=(b"",), **NEW), setup.ops)
    assert setup.actor("shop") > max(setup.shop, setup.mail)
    assert code_of(setup.sent(Put(b"order/1", b""), setup.shop)) == "unauthenticated"


def test_a_key_may_be_without_a_secret() -> None:
    setup = Setup()
    assert code_of(setup.sent(SetAccess("users", True, read=(b"user/",)), setup.ops)) == ""
    assert setup.machine.access.authenticate("users", "") is None
    number = setup.machine.access.by_name["users"].number
    assert setup.refusal(Range(b"user/1"), number) == ""
    assert code_of(setup.sent(AddSecret("users", hash_secret(SECRET), 5_000), setup.ops)) == "invalid_request"


def test_the_last_admin_key_stays() -> None:
    setup = Setup()
    for request in (RemoveAccess("ops"), SetAccess("ops", False, admin=False)):
        assert code_of(setup.sent(request, setup.ops)) == "admin_key_needed"
    setup.sent(SetAccess("boss", admin=True, **NEW), setup.ops)
    assert code_of(setup.sent(RemoveAccess("ops"), setup.ops)) == ""
    assert code_of(setup.sent(RemoveAccess("boss"), setup.actor("boss"))) == "admin_key_needed"


def test_clients_without_a_key_may_have_rights_of_their_own() -> None:
    setup = Setup(is_open=True)
    assert code_of(setup.sent(SetAccess(ANYBODY, True, admin=True))) == ""
    assert code_of(setup.sent(SetAccess("ops", admin=True, **NEW))) == ""
    assert code_of(setup.sent(Put(b"a", b""))) == ""
    setup.sent(SetAccess(ANYBODY, False, read=(b"public/",), admin=False), setup.actor("ops"))
    refused = setup.sent(Put(b"a", b""))
    assert refused.message == "a client without an access key may not write b'a'"
    assert setup.refusal(Range(b"public/1"), NOBODY) == ""


def test_two_secrets_are_valid_while_one_replaces_the_other() -> None:
    setup = Setup()
    new = AddSecret("shop", hash_secret(OTHER_SECRET), 5_000)
    assert code_of(setup.sent(new, setup.ops)) == ""
    assert code_of(setup.sent(new, setup.ops)) == "access_key_rotating"
    later = setup.actor("shop", OTHER_SECRET)
    put = Put(b"order/1", b"")
    assert [code_of(setup.sent(put, actor)) for actor in (setup.shop, later)] == ["", ""]
    assert setup.machine.access.secret_expiry_request(5_999) is None
    due = setup.machine.access.secret_expiry_request(6_000)
    assert due == EndSecret("shop", setup.shop)
    setup.restart()
    assert code_of(setup.sent(due, NODE)) == ""
    assert [code_of(setup.sent(put, actor)) for actor in (setup.shop, later)] == ["unauthenticated", ""]
    assert setup.machine.access.secret_expiry_request(10**15) is None, "the last secret must never expire"
    assert code_of(setup.sent(EndSecret("shop", later), setup.ops)) == "invalid_request"


def test_the_old_secret_stays_for_good_if_the_new_one_is_ended() -> None:
    setup = Setup()
    setup.sent(AddSecret("shop", hash_secret(OTHER_SECRET), 5_000), setup.ops)
    assert code_of(setup.sent(EndSecret("shop", setup.actor("shop", OTHER_SECRET)), setup.ops)) == ""
    assert setup.machine.access.authenticate("shop", OTHER_SECRET) is None
    assert setup.machine.access.secret_expiry_request(10**15) is None
    assert code_of(setup.sent(Put(b"order/1", b""), setup.shop)) == ""


def test_changes_that_are_not_possible_have_their_own_codes(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = Setup()
    monkeypatch.setattr(model, "ACCESS_KEYS_MAX", 3)
    changes = (SetAccess("shop", **NEW), SetAccess("more", **NEW), SetAccess("more", False), RemoveAccess("more"))
    codes = [code_of(setup.sent(change, setup.ops)) for change in changes]
    assert codes == ["access_key_exists", "too_many_access_keys", "access_key_unknown", "access_key_unknown"]


def test_a_session_belongs_to_the_key_that_opened_it() -> None:
    setup = Setup()
    session = setup.sent(OpenSession(), setup.shop).session
    put = Put(b"order/1", b"1")
    response = setup.sent(put, setup.shop, session, 1)
    setup.restart()
    for request in (put, KeepSession(), CloseSession(), Put(b"mail/1", b"")):
        assert code_of(setup.sent(request, setup.mail, session, 1)) == "session_expired"
    assert setup.sent(put, setup.shop, session, 1) == response
    assert code_of(setup.sent(CloseSession(), setup.shop, session)) == ""


def test_a_refusal_stays_when_a_late_copy_comes_after_the_right() -> None:
    setup = Setup()
    session = setup.sent(OpenSession(), setup.shop).session
    put = Put(b"mail/1", b"")
    assert code_of(setup.sent(put, setup.shop, session, 1)) == "access_denied"
    setup.sent(SetAccess("shop", False, write=(b"",)), setup.ops)
    assert code_of(setup.sent(put, setup.shop, session, 1)) == "access_denied"
    assert code_of(setup.sent(put, setup.shop, session, 2)) == ""


def test_a_lease_looks_missing_to_all_other_keys() -> None:
    setup = Setup()
    assert code_of(setup.sent(GrantLease(5_000, 7), setup.shop)) == ""
    assert code_of(setup.sent(Put(b"order/1", b"", 7), setup.shop)) == ""
    setup.restart()
    for request in (KeepLease(7), RevokeLease(7), Put(b"mail/1", b"", 7)):
        assert code_of(setup.sent(request, setup.mail)) == "lease_not_found"
    assert setup.refusal(DescribeLease(7), setup.mail) == "lease_not_found"
    assert [setup.refusal(DescribeLease(7), actor) for actor in (setup.shop, setup.ops)] == ["", ""]
    # Another access key may keep a record's existing lease, provided that it can read the record.
    setup.sent(SetAccess("mail", False, read=(b"",), write=(b"",)), setup.ops)
    assert code_of(setup.sent(Put(b"order/1", b"2", 7), setup.mail)) == ""
    assert code_of(setup.sent(Put(b"order/2", b"2", 7), setup.mail)) == "lease_not_found"
    setup.sent(SetAccess("mail", False, read=()), setup.ops)
    assert code_of(setup.sent(Put(b"order/1", b"2", 7), setup.mail)) == "lease_not_found"


def test_the_keys_under_a_lease_are_hidden_from_its_owner_without_the_right_to_read_them() -> None:
    setup = Setup()
    setup.sent(GrantLease(5_000, 7), setup.shop)
    setup.sent(Put(b"order/1", b"", 7), setup.shop)
    assert setup.refusal(DescribeLease(7, keys=True), setup.shop) == ""
    setup.sent(SetAccess("shop", False, read=(b"order/2",)), setup.ops)
    refused = setup.machine.authorize_read(DescribeLease(7, keys=True), setup.shop)
    assert refused is not None
    assert code_of(decoded([refused])[0]) == "access_denied"
    assert b"order" not in refused
    assert [setup.refusal(DescribeLease(7), setup.shop), setup.refusal(DescribeLease(7, keys=True), setup.ops)] == [
        "",
        "",
    ]


def test_a_lease_cannot_be_renewed_without_the_right_to_write_its_records() -> None:
    setup = Setup()
    setup.sent(GrantLease(5_000, 7), setup.shop)
    setup.sent(Put(b"order/lock", b"", 7), setup.shop)
    assert code_of(setup.sent(KeepLease(7), setup.shop)) == ""
    setup.sent(SetAccess("shop", False, write=(b"order/1",)), setup.ops)
    assert code_of(setup.sent(KeepLease(7), setup.shop)) == "access_denied"
    assert code_of(setup.sent(KeepLease(7), setup.ops)) == ""


def test_a_lease_cannot_be_revoked_without_the_right_to_write_its_records() -> None:
    setup = Setup()
    setup.sent(GrantLease(5_000, 7), setup.shop)
    for key in (b"order/2", b"order/1"):
        setup.sent(Put(key, b"", 7), setup.shop)
    setup.sent(SetAccess("shop", False, write=(b"x",)), setup.ops)
    refused = setup.sent(RevokeLease(7), setup.shop)
    assert refused.message.endswith("may not write b'order/1'")
    setup.now_ms += 6_000
    assert setup.sent(model.ExpireLeases(), NODE).count == 1, "expiry must not depend on the owner's permissions"


def test_the_keys_are_listed_page_by_page(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = Setup()
    monkeypatch.setattr(model, "RESULT_BYTES_MAX", 100)
    names, more = [""], True
    while more:
        page = decoded([setup.machine.read(ListAccess(names[-1]))])[0]
        assert len(page.keys) == 1
        names.append(page.keys[0].name)
        more = page.more
    assert names[1:] == ["mail", "ops", "shop"]
