"""How soon a silent leader is replaced, in virtual time. The leader is `a`, so its successor is `b`."""

from __future__ import annotations

import errno
import itertools
import math
from collections.abc import Callable
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from kvstore.raft.elections import EARLY_SUSPENSION_TIMEOUTS
from kvstore.raft.log.storage_failure import HEADROOM_BYTES
from kvstore.raft.wire.messages import PreVote
from tests.kvstore.raft.fixtures import ELECTION_MIN_S, FixedRandom, Outcome
from tests.kvstore.raft.slow_disks import SlowDiskCluster

pytestmark = pytest.mark.integration

EARLY_PAUSE_MAX_S = ELECTION_MIN_S + 0.03

Condition = Callable[[SlowDiskCluster], None]


class Failover(NamedTuple):
    pause_s: float
    elections: int
    leader: str


def end_suspension(cluster: SlowDiskCluster) -> None:
    """Act as if the leader had been elected long ago."""
    for node in cluster.nodes.values():
        node._elections._early_suspended_until = -math.inf


def lose_leader(cluster: SlowDiskCluster) -> Failover:
    """Silence the leader without closing its connections, and write to the next one."""
    leader = cluster.leader
    cluster.isolate(leader.config.name)
    cluster.nodes.pop(leader.config.name)
    pause_s = cluster.write(within_s=10.0)
    return Failover(pause_s, cluster.leader.term - leader.term, cluster.leader.config.name)


def failovers(voters: str, condition: Condition, *, random_only: str = "") -> list[Failover]:
    """Lose the leader several times, so that each follower has the shortest random timeout once.

    The nodes in `random_only` make no early attempt, as in 3.5.0.
    """
    followers = voters[1:]
    results = []
    for shift in range(len(followers)):
        cluster = SlowDiskCluster(voters)
        end_suspension(cluster)
        for position, name in enumerate(followers):
            cluster.nodes[name]._elections._rng = FixedRandom(0.4 + 0.15 * ((position + shift) % len(followers)))
        for name in random_only:
            cluster.nodes[name]._driver.guard._predecessor = ""
        cluster.commit("to all")
        condition(cluster)
        results.append(lose_leader(cluster))
    return results


def write(cluster: SlowDiskCluster) -> None:
    for _ in range(3):  # enough for a node to notice a slow disk
        cluster.write(within_s=5.0)
        cluster.time.advance(0.2)
    cluster.write(within_s=5.0)


def dead(cluster: SlowDiskCluster) -> None:
    cluster.crash("b")


def cut_off(cluster: SlowDiskCluster) -> None:
    cluster.isolate("b")


def behind(cluster: SlowDiskCluster) -> None:
    cluster.network.cut("a", "b")
    cluster.write(within_s=1.0)


def slow_disk(cluster: SlowDiskCluster) -> None:
    cluster.schedulers["b"].delay_s = 0.06
    write(cluster)


def hung_disk(cluster: SlowDiskCluster) -> None:
    """One sync outlasts the early attempt, but ends before it would raise an alarm."""
    scheduler = cluster.schedulers["b"]
    scheduler.delay_s = 0.6
    cluster.write(within_s=1.0)
    cluster.until(lambda: cluster.nodes["b"].storage.sync.running)
    scheduler.delay_s = 0.0


def recently_stalled_disk(cluster: SlowDiskCluster) -> None:
    cluster.schedulers["b"].delay_s = 1.5
    cluster.commit("stalled")
    cluster.until(lambda: not cluster.nodes["b"].storage.sync.running)
    cluster.schedulers["b"].delay_s = 0.0


def unapplied_entries(cluster: SlowDiskCluster) -> None:
    node = cluster.nodes["b"]
    node.applier.apply = lambda *_: False
    write(cluster)
    cluster.time.call_later(0.6, delattr, node.applier, "apply")


def damaged(cluster: SlowDiskCluster) -> None:
    cluster.machine("b").damage = "Corruption: block checksum mismatch"
    health = cluster.nodes["b"].health
    health.integrity.needs_replacement = True
    health._requests.send = lambda *_arguments, **_options: None  # the repair has not arrived yet


def failing_disk(cluster: SlowDiskCluster) -> None:
    """The next sync fails, so `b` finds out only when it campaigns."""
    cluster.disk("b").fail_sync(times=100)


def nearly_full_disk(cluster: SlowDiskCluster) -> None:
    disk = cluster.disk("b")
    disk.capacity_bytes = disk.used_bytes + HEADROOM_BYTES - 1


def slow_disks(cluster: SlowDiskCluster) -> None:
    for scheduler in cluster.schedulers.values():
        scheduler.delay_s = 0.3
    write(cluster)


def long_round_trips(cluster: SlowDiskCluster) -> None:
    for source, target in itertools.permutations(cluster.nodes, 2):
        cluster.network.set_link(source, target, latency_s=0.04)
    write(cluster)


@pytest.mark.parametrize(("voters", "leader", "successor"), [("abc", "a", "b"), ("abc", "c", "a"), ("abcde", "c", "d")])
def test_successor_replaces_silent_leader_after_minimum_timeout(voters: str, leader: str, successor: str) -> None:
    cluster = SlowDiskCluster(voters)
    cluster.make_leader(leader)
    cluster.time.advance(EARLY_SUSPENSION_TIMEOUTS * ELECTION_MIN_S)
    cluster.commit("last")
    failover = lose_leader(cluster)
    assert (failover.leader, failover.elections) == (successor, 1)
    assert failover.pause_s < EARLY_PAUSE_MAX_S


@pytest.mark.parametrize("voters", ["abc", "abcde"])
def test_next_voter_stands_in_for_successor_that_is_behind(voters: str) -> None:
    results = failovers(voters, behind)
    assert max(failover.pause_s for failover in results) < EARLY_PAUSE_MAX_S
    assert {failover.elections for failover in results} == {1}


def test_next_voter_stands_in_if_it_heard_from_the_leader_later() -> None:
    def lose_successor_first(cluster: SlowDiskCluster) -> None:
        cluster.network.cut("a", "b")
        cluster.time.advance(0.2)

    assert max(failover.pause_s for failover in failovers("abc", lose_successor_first)) < EARLY_PAUSE_MAX_S


def test_successor_that_alone_loses_the_leader_causes_no_election(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SlowDiskCluster()
    end_suspension(cluster)
    term = cluster.leader.term
    requests = []
    handlers = cluster.nodes["c"]._driver.guard._handlers
    handle = handlers[PreVote]
    monkeypatch.setitem(handlers, PreVote, lambda *arguments: requests.append(arguments) or handle(*arguments))
    cluster.network.cut("a", "b")
    cluster.time.advance(10.0)
    assert {node.term for node in cluster.nodes.values()} == {term}
    assert 10 <= len(requests) <= 1 + 10.0 / ELECTION_MIN_S


def test_successor_also_goes_first_if_its_last_message_was_a_read_probe() -> None:
    def read(cluster: SlowDiskCluster) -> None:
        cluster.time.advance(0.03)  # between the commit notice and the next heartbeat
        outcome = Outcome()
        cluster.leader.read_index(outcome)
        cluster.wait(outcome)

    assert max(failover.pause_s for failover in failovers("abc", read)) < EARLY_PAUSE_MAX_S


@pytest.mark.parametrize("voters", ["abc", "abcde"])
def test_write_that_stalls_every_leader_does_not_depose_each_in_turn(voters: str) -> None:
    """Heartbeats queue behind the write for slightly longer than an early attempt waits."""
    cluster = SlowDiskCluster(voters)
    end_suspension(cluster)
    term = cluster.leader.term
    payload = "x" * 100_000
    for name in voters:
        cluster.nodes[name]._elections._rng = FixedRandom(0.9)
    for source, target in itertools.permutations(voters, 2):
        cluster.network.set_link(source, target, bytes_per_s=len(payload) / 0.6)

    first_attempt = cluster.propose(cluster.leader, payload)
    cluster.wait(first_attempt)
    assert not first_attempt.is_ok
    retry = cluster.propose(cluster.elect(), payload)
    cluster.wait(retry)
    assert retry.is_ok
    assert cluster.leader.term == term + 1


def test_successor_that_cannot_read_its_free_space_warns_and_still_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SlowDiskCluster()
    end_suspension(cluster)
    for name, draw in (("b", 0.9), ("c", 0.5)):
        cluster.nodes[name]._elections._rng = FixedRandom(draw)
    cluster.commit("last")
    monkeypatch.setattr(cluster.disk("b"), "space", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    assert lose_leader(cluster).leader == "c"
    assert cluster.has_logged("b", "cannot read the free disk space")


def assert_no_slower(results: list[Failover], baselines: list[Failover]) -> None:
    for result, baseline in zip(results, baselines, strict=True):
        assert result.pause_s <= baseline.pause_s + 0.001
        assert result.elections <= baseline.elections


@pytest.mark.parametrize(
    "condition",
    [
        dead,
        cut_off,
        failing_disk,
        nearly_full_disk,
        slow_disk,
        hung_disk,
        recently_stalled_disk,
        unapplied_entries,
        damaged,
    ],
)
def test_unfit_successor_leaves_the_election_to_the_random_timeouts(condition: Condition) -> None:
    results = failovers("abcde", condition)
    baselines = failovers("abcde", condition, random_only="abcde")
    assert [result.leader for result in results] == [baseline.leader for baseline in baselines]
    assert_no_slower(results, baselines)


@pytest.mark.parametrize("voters", ["abc", "abcde"])
@pytest.mark.parametrize(
    ("condition", "random_only"), [(slow_disks, ""), (long_round_trips, ""), (write, "b"), (behind, "c")]
)
def test_failover_is_no_slower_than_with_random_timeouts(voters: str, condition: Condition, random_only: str) -> None:
    results = failovers(voters, condition, random_only=random_only)
    assert_no_slower(results, failovers(voters, condition, random_only=voters))
