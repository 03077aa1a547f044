"""How the cluster version is negotiated, enforced and stored."""

from __future__ import annotations

import pytest

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.raft.membership.roster import Roster, own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.transport import Identity
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA, Machine
from tests.kvstore.state.model import entry
from tests.support.fakes.storage import MemoryDisk

PUT = model.Put(b"k", b"")
NEXT = versions.VERSION + 1


def test_a_request_waits_for_the_version_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(versions.SINCE, model.Delete, NEXT)
    new = model.Txn(failure=(model.Delete(b"k"),))
    versions.check(PUT, versions.OLDEST)
    versions.check(new, NEXT)
    with pytest.raises(Unavailable) as caught:
        versions.check(new, versions.OLDEST)
    assert caught.value.code == "upgrade_pending"


def test_the_common_version_is_the_lowest_of_all_members() -> None:
    members = tuple(model.Member(name, "", "", "", True) for name in ("a", "b"))
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=members, version=3), "1"))
    roster.set_members(Configuration(members), (0, 0), Configuration(), (0, 0))
    assert roster.common_version == 0, "b has not reported yet"
    roster.record(Identity("c", "b", "2"))
    assert roster.common_version == 1, "a missing version must default to 1"
    roster.record(Identity("c", "b", "2", version=2))
    roster.record(Identity("c", "stranger", "3"))
    assert roster.common_version == 2
    roster.record(Identity("c", "b", "2", version=9))
    assert roster.common_version == 3


def test_the_version_of_a_replaced_node_does_not_count_for_its_successor() -> None:
    member = model.Member("b", "", "", "new", False)
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=(), version=3), "1"))
    roster.set_members(Configuration((member,)), (0, 0), Configuration(), (0, 0))
    roster.record(Identity("c", "b", "old", version=3))
    assert (roster.version_of("b", "old"), roster.version_of("b", "")) == (3, 3)
    assert (roster.version_of("b", "new"), roster.common_version) == (0, 0), "the new node has not reported yet"
    roster.record(Identity("c", "b", "new", version=2))
    assert (roster.version_of("b", "new"), roster.common_version) == (2, 2)


def apply(machine: Machine, *requests: model.Mutation) -> None:
    machine.apply(machine.applied_index + 1, 1, DATA, entry(1, requests))


def test_a_raised_version_is_kept_and_never_falls(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    assert machine.version == versions.OLDEST
    before = machine.digest()
    monkeypatch.setattr(versions, "VERSION", NEXT)
    apply(machine, model.RaiseVersion(NEXT))
    apply(machine, model.RaiseVersion(versions.OLDEST))
    assert machine.version == NEXT
    assert machine.digest() != before
    machine.close()
    assert open_machine(disk.open, "state").version == NEXT
    disk.crash()
    monkeypatch.undo()
    with pytest.raises(StartupError, match=f"has version {NEXT}") as caught:
        open_machine(disk.open, "state")
    assert caught.value.code == "data_format_newer"


def test_an_entry_of_an_unknown_version_does_not_change_the_version() -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    with pytest.raises(StartupError, match=f"entry 2 has version {versions.VERSION + 1}") as caught:
        apply(machine, model.RaiseVersion(versions.VERSION + 1))
    assert caught.value.code == "data_format_newer"
    assert (machine.version, machine.applied_index) == (versions.OLDEST, 1)
    machine.close()
    assert open_machine(disk.open, "state").version == versions.OLDEST


def test_an_entry_of_an_earlier_release_is_never_applied() -> None:
    machine = open_machine(MemoryDisk().open, "state")
    with pytest.raises(StartupError) as caught:
        machine.apply(1, 1, DATA, entry(1, [PUT], versions.OLDEST - 1))
    assert (caught.value.code, machine.revision) == ("data_format_older", 0)


def test_an_entry_contains_its_version() -> None:
    assert codec.decode_batch(codec.encode_batch(5, [], 2)) == codec.Batch(2, 5, ())
