"""Nodes that are alive, but whose disk hangs, is slow, or has lost entries."""

from __future__ import annotations

import pytest

from kvstore.raft.stalls import UNSYNCED_ENTRIES_MAX
from kvstore.raft.wire import messages
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import Outcome
from tests.kvstore.raft.slow_disks import SlowDiskCluster
from tests.support.fakes.files import FaultyFiles

pytestmark = pytest.mark.integration

HANG_DURATION_S = 50.0


@pytest.mark.parametrize("voters", ["abc", "abcde"])
@pytest.mark.parametrize("sync_s", [4.0, HANG_DURATION_S])
def test_leader_with_stalled_disk_steps_down(voters: str, sync_s: float) -> None:
    cluster = SlowDiskCluster(voters)
    cluster.schedulers["a"].delay_s = sync_s
    cluster.write(within_s=2.0)
    assert not cluster.nodes["a"].is_leader
    assert "disk_stalled:a" in cluster.alarms()
    term = cluster.leader.term
    for _ in range(100):
        cluster.write(within_s=0.1)
        cluster.time.advance(0.2)
    assert cluster.leader.term == term


@pytest.mark.parametrize(("voters", "slow"), [("abc", "a"), ("abc", "ab"), ("abcde", "ab")])
@pytest.mark.parametrize(
    "sync_s", [0.1, pytest.param(0.25, marks=pytest.mark.slow), pytest.param(0.4, marks=pytest.mark.slow), 0.8]
)
@pytest.mark.parametrize(("interval_s", "is_sequential"), [(0.03, False), (0.01, True), (3.0, True)])
def test_persistently_slow_leader_hands_over_once(
    voters: str, slow: str, sync_s: float, interval_s: float, is_sequential: bool
) -> None:
    cluster = SlowDiskCluster(voters)
    term = cluster.leader.term
    for name, scheduler in cluster.schedulers.items():
        scheduler.delay_s = sync_s if name in slow else 0.003
    cluster.keep_writing(max(4.0, 12 * (sync_s + interval_s)), interval_s, is_sequential=is_sequential)
    assert cluster.leader.config.name not in slow
    cluster.keep_writing(10.0, 0.3)
    assert (cluster.leader.term, cluster.alarms()) == (term + 1, {"disk_stalled:a"})


@pytest.mark.parametrize("recovers", [True, False])
def test_alarm_clears_after_recovery_or_long_idle_period(recovers: bool) -> None:
    cluster = SlowDiskCluster()
    for name, scheduler in cluster.schedulers.items():
        scheduler.delay_s = 0.4 if name == "a" else 0.06
    cluster.keep_writing(6.0)
    for _ in range(4):
        cluster.keep_writing(1.0, interval_s=90.0)
        assert cluster.alarms() == {"disk_stalled:a"}
    if recovers:
        cluster.schedulers["a"].delay_s = 0.06
        cluster.keep_writing(1.0)
    else:
        cluster.time.advance(220.0)
    assert not cluster.alarms()


@pytest.mark.parametrize("voters", ["a", "abc", pytest.param("abcde", marks=pytest.mark.slow)])
@pytest.mark.parametrize("cause", ["equal disks", "varying disks", "hiccups", "CPU starvation"])
def test_other_causes_of_slow_syncs_trigger_no_transfer_or_alarm(voters: str, cause: str) -> None:
    cluster = SlowDiskCluster(voters)
    term = cluster.leader.term
    leader_scheduler = cluster.schedulers["a"]
    for scheduler in cluster.schedulers.values():
        if cause == "equal disks":
            scheduler.delay_s = 0.4
        elif cause == "varying disks":
            scheduler.jitter_s = lambda: min(0.45, cluster.rng.expovariate(5))
    if cause == "CPU starvation":
        leader_scheduler.delay_s = leader_scheduler.cpu_wait_s = 0.4
    for second in range(100):
        if cause == "hiccups":
            leader_scheduler.delay_s = 0.4 if second % 5 < 2 else 0.0
        cluster.keep_writing(1.0, 0.1, is_sequential=second < 50)
        assert (cluster.leader.term, cluster.alarms()) == (term, set())


def test_transfers_back_off_if_every_leader_becomes_slow() -> None:
    cluster = SlowDiskCluster()
    term = cluster.leader.term
    for _ in range(600):
        for name, scheduler in cluster.schedulers.items():
            scheduler.delay_s = 0.4 if cluster.nodes[name].is_leader else 0.0
        cluster.write(within_s=2.0)
    assert term < cluster.leader.term <= term + 3 * 5  # after 3, 6, 12, 24 and 48 s


def test_follower_with_hung_sync_fails_and_leader_raises_alarm() -> None:
    cluster = SlowDiskCluster()
    cluster.schedulers["c"].delay_s = HANG_DURATION_S
    for _ in range(UNSYNCED_ENTRIES_MAX + 1):
        cluster.write(within_s=0.1)
    cluster.until(lambda: cluster.nodes["c"].failure, within_s=11.0)
    assert "disk is not responding" in cluster.nodes["c"].status().storage_error
    assert cluster.nodes["a"].status().alarms == ("follower_stalled:c",)


def test_operator_can_transfer_leadership_away_from_hung_disk() -> None:
    cluster = SlowDiskCluster()
    leader = cluster.nodes["a"]
    transfer = Outcome()
    cluster.schedulers["a"].delay_s = HANG_DURATION_S
    cluster.propose(leader, "unsynced")
    cluster.time.advance(0.1)
    leader.transfer("c", transfer)
    cluster.until(lambda: cluster.nodes["c"].is_leader, within_s=0.5)
    assert transfer.is_ok


def test_leader_with_hung_flush_steps_down() -> None:
    cluster = SlowDiskCluster()
    cluster.schedulers["a"].flush_s = HANG_DURATION_S
    cluster.machine("a").flush_every = 1
    cluster.write(within_s=0.1)
    cluster.until(lambda: not cluster.nodes["a"].is_leader, within_s=11.0)
    cluster.write(within_s=0.1)
    assert "disk_stalled:a" in cluster.alarms()
    cluster.make_leader("a")
    cluster.until(lambda: not cluster.nodes["a"].is_leader, within_s=11.0)


def test_transfers_back_off_while_all_flushes_hang() -> None:
    cluster = SlowDiskCluster()
    term = cluster.nodes["a"].term
    for name, scheduler in cluster.schedulers.items():
        scheduler.flush_s = 1000.0
        cluster.machine(name).flush_every = 1
    for _ in range(150):
        cluster.write(within_s=1.0)
        cluster.time.advance(1.0)
    assert cluster.leader.term <= term + 3 * 4  # after 10, 20, 40 and 80 s


@pytest.mark.slow
@pytest.mark.parametrize("mean_s", [0.5, 1.0, 2.0])
def test_leadership_settles_if_all_disks_are_slow_and_vary(mean_s: float) -> None:
    cluster = SlowDiskCluster()
    term = cluster.nodes["a"].term
    for scheduler in cluster.schedulers.values():
        scheduler.jitter_s = lambda: cluster.rng.expovariate(1 / mean_s)
    end = cluster.time.monotonic() + 300
    while cluster.time.monotonic() < end:
        cluster.write(within_s=60.0)
    assert cluster.leader.term <= term + 3 * 4


def test_follower_can_install_snapshot_while_peer_requests_one() -> None:
    cluster = Cluster("abcde")
    cluster.start(*"abcde")
    cluster.make_leader("a")
    cluster.commit("first")
    cluster.crash("e")
    cluster.crash_and_compact_others("b")
    (follower,) = cluster.start("b")
    request = messages.encode(messages.SnapshotRequest(0, 0))
    follower.received("e", request)
    cluster.until(lambda: cluster.has_logged("b", "installing a snapshot"))
    follower.received("e", request)
    cluster.time.advance(0.1)
    assert follower.failure is None


@pytest.mark.parametrize(
    ("voters", "sync_s"),
    [("a", 4.0), ("a", HANG_DURATION_S), ("abc", 0.6), ("abc", 4.0), ("abc", 15.0), ("abcde", 4.0)],
)
def test_no_election_is_held_if_no_other_disk_is_faster(voters: str, sync_s: float) -> None:
    cluster = SlowDiskCluster(voters)
    term = cluster.nodes["a"].term
    for _ in range(20):
        for scheduler in cluster.schedulers.values():
            scheduler.delay_s = sync_s * cluster.rng.uniform(0.7, 1.3)
        cluster.propose(cluster.nodes["a"], "so that the next write arrives during a sync")
        cluster.time.advance(sync_s * cluster.rng.random())
        cluster.write(within_s=4 * sync_s)
    assert (cluster.nodes["a"].is_leader, cluster.nodes["a"].term) == (True, term)


@pytest.mark.parametrize("voters", ["abc", "abcde"])
@pytest.mark.parametrize("seed", range(5))
def test_election_succeeds_with_slow_disks(voters: str, seed: int) -> None:
    cluster = SlowDiskCluster(voters, seed)
    for scheduler in cluster.schedulers.values():
        scheduler.delay_s = 4.0
    for _ in range(3):
        cluster.write(within_s=10.0)
    cluster.time.advance(5.0)
    cluster.crash("a")
    cluster.write(within_s=30.0)


@pytest.mark.parametrize("loss", ["corrupt last batch", "rolled back"])
def test_entries_lost_by_follower_are_resent(loss: str) -> None:
    cluster = SlowDiskCluster()
    leader = cluster.nodes["a"]
    old_image = cluster.disk("c").image()
    cluster.commit("lost and found")
    cluster.time.advance(0.5)
    term = leader.term
    committed = leader.committed
    cluster.crash("c")
    image = cluster.disk("c").image()
    corrupt_image = {path: content.replace(b"lost and found", b"lost and f0und") for path, content in image.items()}
    cluster.files["c"] = FaultyFiles.from_image(old_image if loss == "rolled back" else corrupt_image)
    cluster.start("c")
    assert cluster.wal("c").last_index < committed

    cluster.until(lambda: leader.match_index("c") < committed)
    assert (leader.committed, leader.status().alarms) == (committed, ("entries_lost:c",))
    cluster.until(lambda: b"lost and found" in cluster.machine("c").payloads)
    assert (leader.is_leader, leader.term) == (True, term)
