from __future__ import annotations

import pytest

from kvstore.raft.wire.messages import RequestVote
from tests.campaigns.simulation.checks.checked_cluster import expect_violation, send_and_check, start_cluster
from tests.kvstore.raft.fixtures import Outcome

pytestmark = pytest.mark.slow


def test_partitions_and_transfers_break_no_rule() -> None:
    cluster = start_cluster("abcde")
    for round_number in range(12):
        names = sorted(cluster.nodes)
        name = names[round_number % len(names)]
        if round_number % 3 == 0:
            cluster.isolate(name)
        elif round_number % 3 == 1:
            cluster.silence(name, *(other for other in names if other != name))
        else:
            leader = cluster.leader
            assert leader is not None
            leader.transfer("", Outcome())
        cluster.time.advance(2.5)
        cluster.network.heal()
        cluster.elect()
    cluster.commit("the end")


def test_detects_vote_while_leader_is_alive() -> None:
    cluster = start_cluster()
    cluster.nodes["b"]._driver.guard._sticks_to_leader = lambda _now: False  # type: ignore[method-assign]
    with expect_violation("leader stickiness", "b considers a vote for c", "the leader a"):
        term = cluster.nodes["b"].term + 1
        actions = cluster.nodes["b"]._driver.guard.receive("c", RequestVote(term, 100, term - 1), cluster.time.now_s)
        assert actions
        cluster.run_checks()


def test_detects_pre_vote_while_leader_is_alive() -> None:
    cluster = start_cluster()
    cluster.silence("a", "c")
    cluster.nodes["b"]._driver.guard._sticks_to_leader = lambda _now: False  # type: ignore[method-assign]
    with expect_violation("leader stickiness", "b considers a pre-vote for c"):
        cluster.time.advance(2.0)


def test_detects_election_without_pre_vote() -> None:
    cluster = start_cluster()
    with expect_violation("pre-vote", "nobody granted"):
        send_and_check(cluster, "b", "c", RequestVote(cluster.nodes["b"].term + 1, 100, 1))


def test_detects_unrequested_transfer() -> None:
    cluster = start_cluster()
    with expect_violation("pre-vote", "its leader asked"):
        send_and_check(cluster, "b", "c", RequestVote(cluster.nodes["b"].term + 1, 100, 1, transfer=True))


def test_detects_isolated_leader_that_keeps_leading() -> None:
    cluster = start_cluster()
    cluster.nodes["a"]._driver.engine._core._SyncObj__conf.leaderFallbackTimeout = 1e9
    cluster.isolate("a")
    with expect_violation("deaf leader", "heard from only 1 of the voters"):
        cluster.time.advance(3.0)


def test_detects_needless_resend() -> None:
    cluster = start_cluster()
    cluster.nodes["a"]._driver.engine.set_next_index("b", cluster.nodes["a"].status().last_index)
    with expect_violation("appends in order", "to b in term"):
        cluster.commit("more")


def test_resend_after_connection_loss_is_allowed() -> None:
    cluster = start_cluster()
    cluster.isolate("b")
    cluster.propose(cluster.nodes["a"], "more")
    cluster.time.advance(1.0)
    for stream in list(cluster.network.streams):
        stream.lose_soon(ConnectionResetError("lost"))
    cluster.network.heal()
    cluster.commit("and more")


def test_leader_that_steps_down_in_time_breaks_no_rule() -> None:
    cluster = start_cluster()
    cluster.isolate("a")
    cluster.time.advance(3.0)
    assert not cluster.nodes["a"].is_leader
