"""The alarm for a damaged state. See `tests/cluster/faults/test_damage.py` for repairs."""

from __future__ import annotations

import pytest

from tests.kvstore.raft.cluster import Cluster


@pytest.mark.parametrize(
    ("damage", "keeps_alarm"),
    [("Corruption: block checksum mismatch", True), ("IO error: Input/output error", False), ("", False)],
)
def test_ordinary_snapshot_keeps_the_alarm_for_confirmed_damage(damage: str, keeps_alarm: bool) -> None:
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.crash_and_compact_others("c")
    cluster.start("c")
    cluster.machine("c").damage = damage
    cluster.until(lambda: cluster.has_logged("c", "installing a snapshot"))

    cluster.crash("c")
    cluster.start("c")
    assert ("state_damaged:c" in cluster.nodes["c"].status().alarms) == keeps_alarm
    cluster.disk("c").remove_tree("/data/state/damaged-files")
    assert "state_damaged:c" not in cluster.nodes["c"].status().alarms
