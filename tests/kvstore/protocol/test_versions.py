"""How the cluster version is negotiated, enforced and stored."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.raft.membership.roster import Roster, own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.transport import Identity
from kvstore.server.assembly import open_machine
from kvstore.server.node import ServerNode
from kvstore.state.machine import DATA, Machine
from tests.kvstore.raft.cluster import Cluster as RaftCluster
from tests.kvstore.server.single_node import running_cluster
from tests.kvstore.server.virtual_cluster import Cluster as ServerCluster
from tests.kvstore.server.virtual_cluster import use_virtual_loop
from tests.kvstore.state.model import encode_entry
from tests.support.fakes.storage import MemoryDisk

PUT = model.Put(b"k", b"")
NEXT_VERSION = versions.VERSION + 1


def test_request_needing_newer_version_raises_upgrade_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(versions.SINCE, model.Delete, NEXT_VERSION)
    request = model.Txn(failure=(model.Delete(b"k"),))
    versions.check(PUT, versions.OLDEST)
    versions.check(request, NEXT_VERSION)
    with pytest.raises(Unavailable) as caught:
        versions.check(request, versions.OLDEST)
    assert caught.value.code == "upgrade_pending"


def test_large_transaction_waits_for_version_16() -> None:
    half = (PUT,) * (versions.SMALL_TXN_OPERATIONS_MAX // 2)
    assert versions.required_version(model.Txn(success=half, failure=half)) == versions.OLDEST
    assert versions.required_version(model.Txn(success=half, failure=(model.Txn(success=half),))) == 16


def test_common_version_is_lowest_among_members() -> None:
    members = tuple(model.Member(name, "", "", "", True) for name in ("a", "b"))
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=members, version=3), "1"))
    roster.set_members(Configuration(members), (0, 0), Configuration(), (0, 0))
    assert roster.common_version == 0, "the version should be unknown until b reports it"
    roster.record(Identity("c", "b", "2", version=2))
    roster.record(Identity("c", "stranger", "3", version=1))
    assert roster.common_version == 2
    roster.record(Identity("c", "b", "2", version=9))
    assert roster.common_version == 3


def test_replacement_node_does_not_inherit_version() -> None:
    member = model.Member("b", "", "", "new", False)
    roster = Roster(own_identity(RaftConfig(name="a", cluster_id="c", members=(), version=3), "1"))
    roster.set_members(Configuration((member,)), (0, 0), Configuration(), (0, 0))
    roster.record(Identity("c", "b", "old", version=3))
    assert (roster.version_of("b", "old"), roster.version_of("b", "")) == (3, 3)
    assert (roster.version_of("b", "new"), roster.common_version) == (0, 0), "the new node's version should be unknown"
    roster.record(Identity("c", "b", "new", version=2))
    assert (roster.version_of("b", "new"), roster.common_version) == (2, 2)


def apply(machine: Machine, *requests: model.Mutation) -> None:
    machine.apply(machine.applied_index + 1, 1, DATA, encode_entry(1, requests))


def test_raised_version_is_persisted_and_never_lowered(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    assert machine.version == versions.OLDEST
    before = machine.digest()
    monkeypatch.setattr(versions, "VERSION", NEXT_VERSION)
    apply(machine, model.RaiseVersion(NEXT_VERSION))
    apply(machine, model.RaiseVersion(versions.OLDEST))
    assert machine.version == NEXT_VERSION
    assert machine.digest() != before
    machine.close()
    assert open_machine(disk.open, "state").version == NEXT_VERSION
    disk.crash()
    monkeypatch.undo()
    with pytest.raises(StartupError, match=f"has version {NEXT_VERSION}") as caught:
        open_machine(disk.open, "state")
    assert caught.value.code == "data_format_newer"


def test_raising_to_unsupported_version_fails_without_effect() -> None:
    disk = MemoryDisk()
    machine = open_machine(disk.open, "state")
    apply(machine, PUT)
    with pytest.raises(StartupError, match=f"entry 2 has version {versions.VERSION + 1}") as caught:
        apply(machine, model.RaiseVersion(versions.VERSION + 1))
    assert caught.value.code == "data_format_newer"
    assert (machine.version, machine.applied_index) == (versions.OLDEST, 1)
    machine.close()
    assert open_machine(disk.open, "state").version == versions.OLDEST


def test_entry_older_than_oldest_supported_version_is_rejected() -> None:
    machine = open_machine(MemoryDisk().open, "state")
    with pytest.raises(StartupError) as caught:
        machine.apply(1, 1, DATA, encode_entry(1, [PUT], versions.OLDEST - 1))
    assert (caught.value.code, machine.revision) == ("data_format_older", 0)


def test_batch_records_its_version() -> None:
    assert codec.decode_batch(codec.encode_batch(5, [], 2)) == codec.Batch(2, 5, ())


@pytest.mark.parametrize(("version", "is_accepted"), [(versions.OLDEST_PEER - 1, False), (versions.OLDEST_PEER, True)])
def test_only_peers_since_the_previous_release_pass_the_handshake(version: int, is_accepted: bool) -> None:
    cluster = RaftCluster()
    cluster.start("a", "b")
    cluster.version = version
    cluster.start("c")
    cluster.time.advance(5.0)
    response = cluster.propose(cluster.nodes[cluster.nodes["a"].leader], "write")
    cluster.wait(response)
    cluster.time.advance(1.0)

    assert response.error is None
    assert cluster.machine("c").payloads == ([b"write"] if is_accepted else [])
    for name in "ac":  # both operators learn the reason
        messages = [fields.get("message", "") for _, fields in cluster.logs[name].lines]
        assert any("c runs a release that is too old" in message for message in messages) != is_accepted


def logged_batches(node: ServerNode) -> list[codec.Batch]:
    return [codec.decode_batch(entry[1:]) for entry, _, _ in node.raft.storage.wal.entries if entry[0] == DATA]


def test_new_cluster_writes_no_entry_of_an_older_version() -> None:
    with use_virtual_loop(ServerCluster()) as cluster:
        cluster.run(cluster.client("n1").put("k", "v"))
        batches = logged_batches(cluster.nodes["n1"])

    assert batches[0].items[0].request == model.RaiseVersion(versions.VERSION)
    assert {batch.version for batch in batches} == {versions.VERSION}


async def test_first_write_to_a_new_store_has_the_current_version(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.put("k", "v")

        assert {batch.version for batch in logged_batches(cluster.node)} == {versions.VERSION}
        assert (await kv.status()).cluster_version == versions.VERSION
