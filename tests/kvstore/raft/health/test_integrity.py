"""The alarm for a damaged state. See `tests/cluster/faults/test_damage.py` for repairs."""

from __future__ import annotations

import errno
from unittest.mock import Mock, patch

import pytest

from kvstore.raft.log.storage_failure import IO_ERROR_GRACE_S
from kvstore.raft.snapshot.state_directory import StateDirectory
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.server import virtual_cluster

CORRUPTION = "Corruption: block checksum mismatch"
IO_ERROR = "IO error: Input/output error"
DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(("damage", "keeps_alarm"), [(CORRUPTION, True), (IO_ERROR, False), ("", False)])
def test_ordinary_snapshot_keeps_the_alarm_for_confirmed_damage(
    damage: str, keeps_alarm: bool, is_interrupted: bool
) -> None:
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.crash_and_compact_others("c")
    cluster.start("c")
    cluster.machine("c").damage = damage
    cluster.nodes["c"].health.integrity._failing_since = -IO_ERROR_GRACE_S  # an earlier scrub confirms nothing
    if is_interrupted:
        cluster.machine("c").restore = Mock(side_effect=DISK_FULL)
    cluster.until(lambda: cluster.has_logged("c", "installing a snapshot"))

    cluster.crash("c")
    cluster.start("c")
    assert has_alarm(cluster) == keeps_alarm


def start_isolated_node() -> Cluster:
    """Return a cluster in which only `c` runs, so that it cannot be repaired."""
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.crash("a")
    cluster.crash("b")
    return cluster


def scrub(cluster: Cluster, damage: str) -> None:
    """Run a verification on `c` that finds `damage`, or an intact state if it is empty."""
    machine = cluster.machine("c")

    def verify(*_: object) -> None:
        machine.damage = damage
        if damage:
            raise OSError(damage)

    machine.verify = Mock(side_effect=verify)
    integrity = cluster.nodes["c"].health.integrity
    integrity.request()
    cluster.until(lambda: machine.verify.called and not integrity._is_running)


def has_alarm(cluster: Cluster) -> bool:
    return "state_damaged:c" in cluster.nodes["c"].status().alarms


def damage_records(cluster: Cluster) -> list[str]:
    return [name for name in cluster.disk("c").list_dir("/data/state") if name.lower().startswith("damaged")]


def test_confirmed_damage_keeps_the_alarm_after_a_restart_and_shows_whether_it_is_repaired() -> None:
    cluster = start_isolated_node()
    scrub(cluster, CORRUPTION)
    cluster.crash("c")
    cluster.start("c")
    assert has_alarm(cluster)
    assert damage_records(cluster) == ["DAMAGED"]

    cluster.machine("c").verify = Mock()  # a compaction has deleted the damaged file
    cluster.until(lambda: cluster.has_logged("c", "scrub has verified all files"))
    assert has_alarm(cluster)
    assert damage_records(cluster) == ["damaged-files"]
    cluster.disk("c").remove_tree("/data/state/damaged-files")
    assert not has_alarm(cluster)


def test_snapshot_does_not_replace_damage_that_cannot_be_recorded() -> None:
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.crash_and_compact_others("c")
    cluster.start("c")
    machine = cluster.machine("c")
    machine.damage = CORRUPTION
    with (
        patch.object(StateDirectory, "record_damage", side_effect=DISK_FULL),
        patch.object(machine, "restore") as restore,
    ):
        cluster.until(lambda: cluster.has_logged("c", "installing a snapshot"))
    restore.assert_not_called()


def test_unreadable_record_keeps_the_alarm_and_the_node_starts() -> None:
    cluster = start_isolated_node()
    scrub(cluster, CORRUPTION)
    cluster.crash("c")
    read = cluster.disk("c").read

    def fail_for_the_record(path: str) -> bytes:
        if path.endswith("/DAMAGED"):
            raise OSError(errno.EIO, IO_ERROR)
        return read(path)

    with patch.object(cluster.disk("c"), "read", fail_for_the_record):
        cluster.start("c")
    assert has_alarm(cluster)


def test_record_is_retried_at_a_bounded_rate_while_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_isolated_node()
    write = Mock(side_effect=DISK_FULL)
    monkeypatch.setattr(cluster.disk("c"), "replace", write)
    monkeypatch.setattr(cluster.disk("c"), "make_dirs", write)
    monkeypatch.setattr(cluster.machine("c"), "flush", lambda: 0)
    monkeypatch.setattr(cluster.nodes["c"].storage._saved_members, "save", Mock())
    scrub(cluster, CORRUPTION)
    scrub(cluster, "")
    write.reset_mock()
    cluster.time.advance(5.5)
    assert has_alarm(cluster)
    assert 1 <= write.call_count <= 5

    monkeypatch.undo()
    cluster.until(lambda: damage_records(cluster) == ["damaged-files"])
    assert has_alarm(cluster)


def test_unrecorded_damage_keeps_the_alarm_when_the_node_recovers_from_a_full_disk() -> None:
    with virtual_cluster.use_virtual_loop(virtual_cluster.Cluster()) as cluster:
        node = cluster.nodes["n2"]
        failed_raft = node.raft
        with patch.object(node._env.files, "replace", side_effect=DISK_FULL):
            failed_raft.health.integrity._on_verified("", CORRUPTION)
            failed_raft._fail_storage(DISK_FULL)
            cluster.time.advance(10.0)
        cluster.until(lambda: node.raft is not failed_raft)
        assert "state_damaged:n2" in node.raft.status().alarms


@pytest.mark.parametrize(("damage", "is_found_again"), [(CORRUPTION, False), (IO_ERROR, False), (IO_ERROR, True)])
def test_clean_scrub_clears_the_alarm_for_a_transient_error(damage: str, is_found_again: bool) -> None:
    cluster = start_isolated_node()
    cluster.machine("c").damage = damage
    if is_found_again:
        cluster.nodes["c"].health.integrity._failing_since = -IO_ERROR_GRACE_S
        scrub(cluster, damage)
        assert cluster.nodes["c"].health.integrity.needs_replacement
    scrub(cluster, "")
    assert not has_alarm(cluster)
    assert damage_records(cluster) == []
