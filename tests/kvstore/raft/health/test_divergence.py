"""Which nodes an alarm names, and when one is outvoted. See `tests/cluster/faults/test_divergence.py` for repairs."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft.health import divergence
from kvstore.raft.snapshot.state_directory import DIVERGED_NOTE, StateDirectory
from kvstore.raft.wire import messages
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import configuration

DETECTION_S = 3.0  # in virtual time


def start_cluster(voters: str = "abc", learners: str = "", *, repairs: bool = True) -> Cluster:
    cluster = Cluster()
    cluster.members = configuration(voters, learners)
    cluster.repairs_divergence = repairs
    cluster.start(*voters, *learners)
    cluster.make_leader("a")
    cluster.commit("agreed")
    cluster.time.advance(DETECTION_S)
    return cluster


def diverge(cluster: Cluster, **errors: int) -> None:
    """Make the named nodes apply an entry wrongly. Nodes with the same number make the same error."""
    for name, error in errors.items():
        cluster.machine(name)._image.checksum ^= error
    cluster.propose(cluster.elect(), "disputed")
    cluster.time.advance(DETECTION_S)


def suspects(cluster: Cluster) -> str:
    alarms = {alarm for node in cluster.nodes.values() for alarm in node.status().alarms}
    return "".join(sorted(alarm[-1] for alarm in alarms if alarm.startswith("replicas_differ:")))


def stopped(cluster: Cluster) -> str:
    return "".join(sorted(name for name, node in cluster.nodes.items() if node.failure))


def crash_after_flush(cluster: Cluster, names: str) -> None:
    for name in names:
        cluster.machine(name).flush()
        cluster.crash(name)


def restart_from_snapshot(cluster: Cluster, name: str) -> None:
    cluster.crash_and_compact_others(name)
    cluster.start(name)
    cluster.until(lambda: cluster.has_logged(name, "installing a snapshot"))
    cluster.time.advance(DETECTION_S)


@pytest.mark.parametrize(
    ("voters", "learners", "errors", "named", "outvoted"),
    [
        ("abc", "", {}, "", ""),
        ("abc", "", {"a": 1}, "a", "a"),
        ("abc", "", {"c": 1}, "c", "c"),
        ("abc", "", {"b": 1, "c": 2}, "abc", ""),
        ("ab", "", {"b": 1}, "ab", ""),
        ("a", "b", {"b": 1}, "ab", ""),
        ("ab", "c", {"b": 1}, "abc", ""),
        ("abc", "d", {"d": 1}, "d", "d"),
        ("abcd", "", {"c": 1, "d": 1}, "abcd", ""),
        ("abcde", "", {"a": 1, "e": 1}, "ae", "ae"),
    ],
)
def test_only_a_majority_of_voters_outvotes(
    voters: str, learners: str, errors: dict[str, int], named: str, outvoted: str
) -> None:
    cluster = start_cluster(voters, learners)
    diverge(cluster, **errors)
    assert (suspects(cluster), stopped(cluster)) == (named, outvoted)


def test_last_report_is_compared_even_if_its_sender_reconnects_immediately() -> None:
    """An outvoted node reconnects to be repaired, and peers that missed its report would report `state_damaged`."""
    cluster = start_cluster()
    node, machine = cluster.nodes["b"], cluster.machine("b")
    report = messages.StateReport(0, 0, b"", {machine.applied_index: machine.checksum ^ 1}, is_confirmed=True)
    node.health.divergence.on_report("c", report)
    node.peer_up("c")
    assert "replicas_differ:c" in node.status().alarms


def test_majority_of_the_running_voters_is_not_enough() -> None:
    cluster = start_cluster("abcde")
    crash_after_flush(cluster, "de")
    diverge(cluster, c=1)
    assert (suspects(cluster), stopped(cluster)) == ("abc", "")
    cluster.start("d")
    cluster.time.advance(DETECTION_S)
    assert (suspects(cluster), stopped(cluster)) == ("c", "c")


def test_node_is_outvoted_while_the_applied_indexes_keep_moving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(divergence, "RECENT_CHECKSUMS_MAX", 250)
    cluster = start_cluster()
    for number in range(600):
        if number == 300:
            assert not suspects(cluster)
            cluster.machine("c")._image.checksum ^= 1
        cluster.propose(cluster.nodes["a"], number)
        cluster.time.advance(DETECTION_S / 300)
    assert (suspects(cluster), stopped(cluster)) == ("c", "c")


def test_busy_leader_with_a_slow_disk_still_compares_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.raft.node.VERY_SLOW_SYNC_S", -1)  # checks for a stall after every iteration
    cluster = start_cluster()
    cluster.machine("a")._image.checksum ^= 1
    for number in range(300):
        cluster.propose(cluster.nodes["a"], number)
        cluster.time.advance(DETECTION_S / 300)
    assert stopped(cluster) == "a"


def test_idle_cluster_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    monkeypatch.delattr(StateDirectory, "write_note")
    last_index = cluster.wal("a").last_index
    cluster.time.advance(DETECTION_S)
    assert (cluster.wal("a").last_index, stopped(cluster)) == (last_index, "")


def test_outvoted_node_restarts_with_its_state_only_in_alarm_mode() -> None:
    cluster = start_cluster()
    agreed_index = cluster.machine("c").applied_index
    diverge(cluster, c=1)
    cluster.crash("c")
    with pytest.raises(StartupError, match=rf"a and b at entry \d+ \(last agreed entry: {agreed_index}\)"):
        cluster.start("c")
    cluster.repairs_divergence = False
    cluster.start("c")
    cluster.time.advance(DETECTION_S)
    assert (suspects(cluster), stopped(cluster)) == ("c", "")
    assert not cluster.disk("c").exists(f"/data/state/state-0/{DIVERGED_NOTE}")


def test_replay_after_a_crash_does_not_hide_a_difference() -> None:
    cluster = start_cluster("ab")
    diverge(cluster, a=1)
    cluster.crash("a")
    cluster.start("a")
    cluster.commit("later")
    cluster.time.advance(DETECTION_S)
    assert suspects(cluster) == "ab"


def test_findings_are_saved_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """On the loop, a stalled disk would freeze the node."""
    cluster = start_cluster("ab")
    cluster.machine("a")._image.checksum ^= 1
    cluster.commit("disputed")
    pending_work = []
    monkeypatch.setattr(cluster.time, "run_in_thread", lambda work, _done: pending_work.append(work))
    cluster.time.advance(DETECTION_S)
    assert suspects(cluster) == "ab"
    assert not cluster.disk("a").exists("/data/state/state-0/COMPARED")
    for work in pending_work:
        work()
    assert cluster.disk("a").exists("/data/state/state-0/COMPARED")


def test_later_majority_clears_the_correct_side() -> None:
    cluster = start_cluster()
    cluster.crash("b")
    diverge(cluster, c=1)
    cluster.commit("later")
    crash_after_flush(cluster, "ac")
    cluster.start("a", "b")
    cluster.time.advance(2 * DETECTION_S)
    assert suspects(cluster) == "c"


def test_node_that_the_scrub_suspects_cannot_outvote_another() -> None:
    cluster = start_cluster()
    for name, node in cluster.nodes.items():
        node.health.divergence.on_scrubbed(2, b"wrong" if name == "a" else b"right")
    cluster.time.advance(DETECTION_S)
    restart_from_snapshot(cluster, "b")
    diverge(cluster, a=1, b=1)
    assert (suspects(cluster), stopped(cluster)) == ("abc", "")
    assert cluster.disk("b").exists("/data/state/diverged-1")


def test_difference_is_reported_even_if_it_cannot_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster("ab")
    monkeypatch.setattr(StateDirectory, "write_note", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    diverge(cluster, a=1)
    assert suspects(cluster) == "ab"


@pytest.mark.parametrize("found_by", ["checksum", "scrub"])
def test_alarm_survives_restart_of_all_nodes(found_by: str) -> None:
    cluster = start_cluster(repairs=False)
    if found_by == "scrub":
        for name, node in cluster.nodes.items():
            node.health.divergence.on_scrubbed(2, b"wrong" if name == "c" else b"right")
    diverge(cluster, c=found_by == "checksum")
    crash_after_flush(cluster, "abc")
    for name in "abc":
        cluster.start(name)
        cluster.time.advance(DETECTION_S)
        assert suspects(cluster) == "c"


def test_scrub_difference_stops_no_node_and_clears_at_the_next_agreement() -> None:
    cluster = start_cluster()
    for index, digest, expected in ((2, b"wrong", "c"), (3, b"right", "")):
        for name, node in cluster.nodes.items():
            node.health.divergence.on_scrubbed(index, digest if name == "c" else b"right")
        cluster.time.advance(DETECTION_S)
        assert (suspects(cluster), stopped(cluster)) == (expected, "")


def test_copies_of_a_diverged_state_cannot_outvote_the_correct_one() -> None:
    cluster = start_cluster()
    crash_after_flush(cluster, "b")
    diverge(cluster, a=1)
    crash_after_flush(cluster, "c")
    cluster.wal("a").drop_before(cluster.machine("a").flush(), 0)
    cluster.start("b")
    cluster.until(lambda: cluster.has_logged("b", "installing a snapshot"))
    cluster.time.advance(DETECTION_S)
    crash_after_flush(cluster, "b")
    cluster.start("b", "c")
    cluster.time.advance(2 * DETECTION_S)
    assert cluster.machine("a").checksum == cluster.machine("b").checksum != cluster.machine("c").checksum
    assert (suspects(cluster), stopped(cluster)) == ("abc", "")


def test_copy_votes_once_all_voters_have_confirmed_it() -> None:
    cluster = start_cluster()
    restart_from_snapshot(cluster, "b")
    assert not suspects(cluster)
    crash_after_flush(cluster, "b")
    diverge(cluster, c=1)
    cluster.start("b")
    cluster.time.advance(DETECTION_S)
    assert (suspects(cluster), stopped(cluster)) == ("c", "c")


def test_ordinary_snapshot_keeps_a_suspect_state_and_its_alarm() -> None:
    cluster = start_cluster(repairs=False)
    diverge(cluster, c=1)
    restart_from_snapshot(cluster, "c")
    assert suspects(cluster) == "c"
    assert cluster.disk("c").exists("/data/state/diverged-1/image")
    cluster.disk("c").remove_tree("/data/state/diverged-1")
    assert not suspects(cluster)


def test_outvoted_state_survives_a_crash_right_after_its_replacement() -> None:
    files = Cluster().disk("a")
    directory = StateDirectory(files, "/data/state")
    files.make_dirs(directory.current())
    directory.write_note(DIVERGED_NOTE, b"outvoted")
    replacement = directory.new_state()
    files.make_dirs(replacement)
    directory.switch(replacement)
    StateDirectory(files, "/data/state").sweep()
    assert files.list_dir("/data/state") == ["CURRENT", "diverged-1", "state-1"]


def test_damaged_findings_do_not_stop_the_node() -> None:
    cluster = start_cluster("ab")
    diverge(cluster, b=1)
    crash_after_flush(cluster, "b")
    cluster.disk("b").replace("/data/state/state-0/COMPARED", b'{"\xff')
    cluster.start("b")
    cluster.until(lambda: "replicas_differ:b" in cluster.nodes["b"].status().alarms)
