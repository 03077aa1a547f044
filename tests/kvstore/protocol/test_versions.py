"""Versions: which one a request needs, who raises that of the cluster, and how it is stored in the state."""

from __future__ import annotations

import pytest

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.raft.config import RaftConfig
from kvstore.raft.members import Configuration
from kvstore.raft.membership.roster import Roster, own_identity
from kvstore.raft.wire.transport import Identity
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA, Machine
from tests.kvstore.state.access.test_access import Setup
from tests.kvstore.state.model import Call, code_of, entry
from tests.support.fakes.storage import MemoryDisk

PUT = model.Put(b"k", b"")


def test_a_request_waits_for_the_version_that_it_needs() -> None:
    versions.check(PUT, versions.OLDEST)
    versions.check(model.RevokeCertificates("n1", 1), 7)
    with pytest.raises(Unavailable) as caught:
        versions.check(model.RevokeCertificates("n1", 1), 6)
    assert caught.value.code == "upgrade_pending"


def test_the_common_version_is_the_lowest_of_all_members() -> None:
    members = tuple(model.Member(name, "", "", "", True) for name in ("a", "b"))
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=members, version=3), "1"))
    roster.set_members(Configuration(members), (0, 0), Configuration(), (0, 0))
    assert roster.common_version == 0, "b was not heard"
    roster.note(Identity("c", "b", "2"))
    assert roster.common_version == 1, "a node that does not report its version has the first one"
    roster.note(Identity("c", "b", "2", version=2))
    roster.note(Identity("c", "stranger", "3"))
    assert roster.common_version == 2
    roster.note(Identity("c", "b", "2", version=9))
    assert roster.common_version == 3


def test_the_version_of_a_replaced_node_does_not_count_for_its_successor() -> None:
    member = model.Member("b", "", "", "new", False)
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=(), version=3), "1"))
    roster.set_members(Configuration((member,)), (0, 0), Configuration(), (0, 0))
    roster.note(Identity("c", "b", "old", version=3))
    assert (roster.version_of("b", "old"), roster.version_of("b", "")) == (3, 3)
    assert (roster.version_of("b", "new"), roster.common_version) == (0, 0), "the new node was not heard yet"
    roster.note(Identity("c", "b", "new", version=2))
    assert (roster.version_of("b", "new"), roster.common_version) == (2, 2)


def apply(machine: Machine, *requests: model.Mutation) -> None:
    machine.apply(machine.applied_index + 1, 1, DATA, entry(1, requests))


def test_a_raised_version_is_kept_and_never_falls(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    assert machine.version == versions.UNAGREED
    before = machine.digest()
    apply(machine, model.RaiseVersion(7))
    apply(machine, model.RaiseVersion(6))
    assert machine.version == 7
    assert machine.digest() != before
    machine.close()
    assert open_machine(disk.open, "state").version == 7
    disk.crash()
    monkeypatch.setattr(versions, "VERSION", 6)
    with pytest.raises(StartupError, match="is of version 7") as caught:
        open_machine(disk.open, "state")
    assert caught.value.code == "data_format_newer"


def test_an_entry_of_an_unknown_version_does_not_change_the_version() -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    with pytest.raises(StartupError, match=f"entry 2 is of version {versions.VERSION + 1}") as caught:
        apply(machine, model.RaiseVersion(versions.VERSION + 1))
    assert caught.value.code == "data_format_newer"
    assert (machine.version, machine.applied_index) == (versions.UNAGREED, 1)
    machine.close()
    assert open_machine(disk.open, "state").version == versions.UNAGREED


@pytest.mark.parametrize("differs", [model.Delete(b"", b""), model.RunCommands(b"redis/", ())])
def test_an_early_entry_is_applied_only_if_its_result_is_surely_the_same(
    monkeypatch: pytest.MonkeyPatch, differs: model.Mutation
) -> None:
    """The first rules deleted any number of records. To refuse that now would bring them back, on this node only."""
    monkeypatch.setattr(model, "REPLACED_MAX", 1)
    machine = open_machine(MemoryDisk().open, "state")
    machine.apply(1, 1, DATA, entry(1, [PUT, model.Put(b"l", b"")], versions.UNAGREED))
    with pytest.raises(StartupError, match="entry 2 of the log is from before version 6") as caught:
        machine.apply(2, 1, DATA, entry(1, [differs], versions.UNAGREED))
    assert (caught.value.code, machine.revision) == ("data_format_older", 2)


@pytest.mark.parametrize(
    ("limit", "differs"), [("LEASE_KEYS_MAX", model.Put(b"k", b"", 1)), ("REPLACED_MAX", model.ExpireLeases())]
)
def test_an_early_entry_near_a_limit_is_not_applied_in_another_way(
    monkeypatch: pytest.MonkeyPatch, limit: str, differs: model.Mutation
) -> None:
    """The first rules refused each put under a full lease, and ended both leases in one entry."""
    machine = open_machine(MemoryDisk().open, "state")
    apply(machine, model.GrantLease(1000, 1), model.GrantLease(1000, 2), model.Put(b"k", b"", 1))
    monkeypatch.setattr(model, limit, 1)
    with pytest.raises(StartupError, match="from before version 6"):
        machine.apply(2, 1, DATA, entry(5000, [differs], 2))


def test_a_refusal_in_the_first_moments_after_a_restore_does_not_stop_the_replay() -> None:
    node = Setup()
    assert code_of(node.do(Call(PUT, actor=node.shop), version=4)) == "access_denied"


def test_an_entry_contains_its_version() -> None:
    assert codec.decode_batch(codec.encode_batch(5, [], 2)) == codec.Batch(2, 5, ())
