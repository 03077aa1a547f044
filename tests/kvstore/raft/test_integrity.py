"""The alarm for a damaged state. See `tests/cluster/faults/test_damage.py` for repairs."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest

from kvstore.raft.log.storage_failure import IO_ERROR_GRACE_S
from tests.kvstore.raft.cluster import Cluster


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(
    ("damage", "keeps_alarm"),
    [("Corruption: block checksum mismatch", True), ("IO error: Input/output error", False), ("", False)],
)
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
        cluster.machine("c").restore = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    cluster.until(lambda: cluster.has_logged("c", "installing a snapshot"))

    cluster.crash("c")
    cluster.start("c")
    assert ("state_damaged:c" in cluster.nodes["c"].status().alarms) == keeps_alarm
    cluster.disk("c").remove_tree("/data/state/damaged-files")
    assert "state_damaged:c" not in cluster.nodes["c"].status().alarms


@pytest.mark.parametrize(
    ("damage", "is_confirmed", "keeps_alarm"),
    [
        ("Corruption: block checksum mismatch", True, True),
        ("Corruption: block checksum mismatch", False, False),
        ("IO error: Input/output error", True, False),
    ],
)
def test_clean_scrub_keeps_the_alarm_for_confirmed_corruption(
    damage: str, is_confirmed: bool, keeps_alarm: bool
) -> None:
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.crash("a")  # leave no node to repair from
    cluster.crash("b")
    machine = cluster.machine("c")
    machine.damage = damage
    machine.verify = lambda *_: setattr(machine, "damage", "")  # a compaction has deleted the file
    integrity = cluster.nodes["c"].health.integrity
    integrity.needs_replacement = is_confirmed
    integrity._verify_at = 0.0
    cluster.until(lambda: cluster.has_logged("c", "scrub has verified all files"))

    assert ("state_damaged:c" in cluster.nodes["c"].status().alarms) == keeps_alarm
