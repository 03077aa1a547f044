from __future__ import annotations

from itertools import combinations

import msgspec
import pytest

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Member
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import (
    CONFIGURATION_FORMAT,
    MEMBERS_MAX,
    Configuration,
    MalformedConfiguration,
    NewerConfiguration,
)
from tests.kvstore.raft.fixtures import configuration

NEW_MEMBER = Member("d", "d:1", "d:2", "id-d", False)


def error_code(caught: pytest.ExceptionInfo[Refused]) -> str:
    assert caught.value.message
    return caught.value.code


def test_configuration_round_trip() -> None:
    members = Configuration.of([NEW_MEMBER, Member("a", "a:1", "a:2", "id-a", True)])
    assert [member.name for member in members.members] == ["a", "d"]
    entry = members.entry()
    assert entry[0] == EntryKind.MEMBERS
    assert Configuration.decode(entry[1:]) == members


@pytest.mark.parametrize("payload", [b"", b"\xff", b"\x92\x01\x01", msgspec.msgpack.encode([1, [["a"]]])])
def test_malformed_configuration_is_rejected(payload: bytes) -> None:
    with pytest.raises(MalformedConfiguration):
        Configuration.decode(payload)


def test_newer_format_is_rejected() -> None:
    payload = msgspec.msgpack.encode([CONFIGURATION_FORMAT + 1, []])
    with pytest.raises(NewerConfiguration, match="format"):
        Configuration.decode(payload)


@pytest.mark.parametrize(("voters", "quorum"), [("a", 1), ("ab", 2), ("abc", 2), ("abcd", 3), ("abcde", 3)])
def test_quorum(voters: str, quorum: int) -> None:
    members = configuration(voters, ["x", "y", "z"])
    assert members.quorum == quorum
    assert not members.has_quorum(["x", "y", "z", *voters[: quorum - 1]])
    assert members.has_quorum(voters[:quorum])


def test_empty_set_is_not_a_quorum() -> None:
    assert not Configuration().has_quorum([])


def test_voters_and_learners() -> None:
    members = configuration("ab", ["c"])
    assert members.voters == {"a", "b"}
    assert members.learners == {"c"}
    assert members.is_voter("a")
    assert not members.is_voter("c")
    assert not members.is_voter("stranger")
    assert members.get("stranger") is None


def test_new_member_starts_as_learner() -> None:
    changed = configuration("abc").add_learner(msgspec.structs.replace(NEW_MEMBER, voter=True))
    assert changed.voters == {"a", "b", "c"}
    assert changed.learners == {"d"}


def test_duplicate_member_is_rejected() -> None:
    members = configuration("abc").add_learner(NEW_MEMBER)
    with pytest.raises(Refused) as caught:
        members.add_learner(NEW_MEMBER)
    assert error_code(caught) == "member_exists"


def test_existing_name_with_different_node_id_is_rejected() -> None:
    members = configuration("abc").add_learner(NEW_MEMBER)
    with pytest.raises(Refused) as caught:
        members.add_learner(msgspec.structs.replace(NEW_MEMBER, node_id="another"))
    assert error_code(caught) == "node_identity_changed"


@pytest.mark.parametrize("field", ["name", "peer_address", "node_id"])
def test_member_without_name_address_or_id_is_rejected(field: str) -> None:
    with pytest.raises(Refused) as caught:
        configuration("abc").add_learner(msgspec.structs.replace(NEW_MEMBER, **{field: ""}))
    assert error_code(caught) == "invalid_request"


@pytest.mark.parametrize(
    "field",
    [
        {"name": "../x y\n"},
        {"name": "."},
        {"name": "n" * 65},
        {"node_id": "1" * 100_000},
        {"peer_address": "nonsense"},
        {"peer_address": "[::1"},
        {"peer_address": "::1:7411"},
        {"peer_address": "127.0.0.1:0"},
        {"peer_address": "0.0.0.0:7411"},
        {"peer_address": "[::]:7411"},
        {"peer_address": "1.2.3:7411"},
        {"peer_address": "h:65536"},
        {"peer_address": f"{'h' * 300}:1"},
        {"client_address": "bogus"},
        {"client_address": "d:1"},  # same as its peer address
        {"peer_address": "a:1"},
        {"client_address": "a:1"},
    ],
)
def test_member_with_unusable_address_is_rejected(field: dict[str, str]) -> None:
    with pytest.raises(Refused) as caught:
        configuration("abc").add_learner(msgspec.structs.replace(NEW_MEMBER, **field))
    assert error_code(caught) == "invalid_request"
    assert len(caught.value.message) < 400, "the message should not quote oversized input in full"


@pytest.mark.parametrize(
    "address", ["127.0.0.1:7411", "[::1]:1", "[fe80::1%eth0]:1", "kv-1.kv.svc.cluster.local.:65535", "node_1:1"]
)
def test_usable_addresses_are_accepted(address: str) -> None:
    assert configuration("abc").add_learner(msgspec.structs.replace(NEW_MEMBER, peer_address=address)).get("d")
    peer_only = msgspec.structs.replace(NEW_MEMBER, peer_address=address, client_address="")
    assert configuration("abc").add_learner(peer_only).get("d")


def test_members_from_earlier_versions_can_still_be_read() -> None:
    legacy = Configuration.of([NEW_MEMBER, Member("../x", "[::1", "bogus", "1" * 1000, False)])
    assert Configuration.decode(legacy.encode()) == legacy


def test_number_of_members_is_bounded() -> None:
    members = configuration([f"n{number}" for number in range(MEMBERS_MAX)])
    with pytest.raises(Refused) as caught:
        members.add_learner(NEW_MEMBER)
    assert error_code(caught) == "invalid_request"


def test_promotion_requires_live_quorum_of_new_configuration() -> None:
    members = configuration("abc", "d")
    assert members.promote("d", "abd").voters == set("abcd")
    with pytest.raises(Refused) as caught:
        members.promote("d", "ab")
    assert error_code(caught) == "would_lose_quorum"


def test_only_learners_can_be_promoted() -> None:
    with pytest.raises(Refused) as caught:
        configuration("abc").promote("a", "abc")
    assert error_code(caught) == "not_learner"
    with pytest.raises(Refused) as caught:
        configuration("abc").promote("d", "abc")
    assert error_code(caught) == "member_unknown"


def test_removal_that_would_lose_quorum_is_rejected() -> None:
    members = configuration("abc")
    assert members.remove("c", "ab").voters == {"a", "b"}
    with pytest.raises(Refused) as caught:
        members.remove("c", "ac")
    assert error_code(caught) == "would_lose_quorum"


def test_dead_node_can_be_removed_if_quorum_remains() -> None:
    assert configuration("abcde").remove("e", "abc").voters == set("abcd")


def test_learner_may_be_removed() -> None:
    assert configuration("abc", "d").remove("d", "ab").learners == frozenset()


def test_last_voter_cannot_be_removed() -> None:
    with pytest.raises(Refused) as caught:
        configuration("a").remove("a", "a")
    assert error_code(caught) == "would_lose_quorum"


def test_removing_unknown_member_fails() -> None:
    with pytest.raises(Refused) as caught:
        configuration("abc").remove("d", "abc")
    assert error_code(caught) == "member_unknown"


@pytest.mark.parametrize("voters", ["a", "ab", "abc", "abcd", "abcde"])
def test_quorums_before_and_after_change_overlap(voters: str) -> None:
    before = configuration(voters, "x")
    changes = [before.promote("x", "abcdex"), before.remove("x", voters)]
    if len(voters) > 1:
        changes += [before.remove(name, set(voters) - {name}) for name in voters]
    for after in changes:
        for old_quorum in combinations(sorted(before.voters), before.quorum):
            for new_quorum in combinations(sorted(after.voters), after.quorum):
                assert set(old_quorum) & set(new_quorum)


def test_reported_node_ids_and_addresses_are_recorded() -> None:
    members = configuration("ab", "c")
    changed = members.record_identities({"a": Member("a", "new:1", "new:2", "id-a", False)})
    assert changed.get("a") == Member("a", "new:1", "new:2", "id-a", True)
    assert changed.get("b") == members.get("b")
    assert changed.record_identities({"a": Member("a", "", "", "id-a", False)}) == changed


def test_known_node_id_never_changes() -> None:
    members = configuration("ab").record_identities({"a": Member("a", "a:1", "", "id-a", False)})
    assert members.record_identities({"a": Member("a", "evil:1", "", "another", False)}) == members


def test_recording_node_ids_adds_no_member() -> None:
    members = configuration("ab")
    assert members.record_identities({"stranger": NEW_MEMBER}) == members
