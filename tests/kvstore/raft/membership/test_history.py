"""Clusters with a past: nodes that replay old configurations, interrupted changes, and a rolled-back sole voter."""

from __future__ import annotations

import copy
from unittest import mock

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.raft import engine
from kvstore.raft.conflicts import CONFLICT_TIMEOUTS
from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import Configuration
from kvstore.raft.node import RaftNode
from tests.kvstore.raft.cluster import Cluster
from tests.kvstore.raft.fixtures import ELECTION_MAX_S, Outcome, configuration
from tests.kvstore.raft.membership.changes import add_learner, has_caught_up, promote, remove
from tests.support.fakes.files import FaultyFiles

pytestmark = pytest.mark.integration

# Long enough for every reconnection, election and conflict timeout.
SETTLE_S = 4 * CONFLICT_TIMEOUTS * ELECTION_MAX_S


@pytest.fixture(autouse=True)
def small_appends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "APPEND_BYTES_MAX", 4096)


def single_node() -> Cluster:
    """Return a cluster of node a, whose log takes many appends to replicate."""
    cluster = Cluster("a")
    cluster.start("a")
    cluster.commit("first")
    cluster.commit(*["x" * 1000] * 50)
    return cluster


def start_joiner(cluster: Cluster, host: str) -> RaftNode:
    """Start a node as `join` does. It is named after the first letter of its host."""
    (node,) = cluster.start(host, members=Configuration(cluster.elect().members), member_name=host[0])
    return node


def join_as_learner(cluster: Cluster, host: str) -> None:
    leader = cluster.elect()
    node = start_joiner(cluster, host)
    add_learner(cluster, leader, host)
    cluster.until(lambda: has_caught_up(node, leader))
    cluster.time.advance(0.5)  # its key is recorded


def join(cluster: Cluster, host: str) -> None:
    join_as_learner(cluster, host)
    promote(cluster, cluster.elect(), host[0])
    cluster.commit("joined")


def hand_over(cluster: Cluster, old_host: str, new_host: str) -> None:
    """Replace the only voter with a new node."""
    join(cluster, new_host)
    remove(cluster, cluster.make_leader(new_host), old_host[0])
    cluster.crash(old_host)


def add_over_slow_link(cluster: Cluster, host: str) -> RaftNode:
    leader = cluster.elect()
    cluster.network.set_link(leader.config.name, host, bytes_per_s=20_000)
    node = start_joiner(cluster, host)
    add_learner(cluster, leader, host)
    return node


# --- a node that joined -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_restarted", [False, True])
def test_replacement_of_former_sole_voter_does_not_elect_itself(is_restarted: bool) -> None:
    cluster = single_node()
    hand_over(cluster, "a", "b")
    leader = cluster.elect()
    node = add_over_slow_link(cluster, "a2")
    cluster.until(lambda: [member.name for member in node.members] == ["a"])
    cluster.isolate("a2")
    if is_restarted:
        cluster.crash("a2", lambda _path, _offset, _old, new: new)
        (node,) = cluster.start("a2", members=Configuration(), member_name="a")
    cluster.time.advance(SETTLE_S)
    assert [member.name for member in node.members] == ["a"]
    assert (node.status().role, node.term) == ("learner", leader.term)

    cluster.network.heal()
    cluster.until(lambda: has_caught_up(node, leader))
    promote(cluster, leader, "a")
    cluster.until(lambda: node.status().role == "follower")
    assert cluster.machine("a2").payloads == cluster.machine("b").payloads


@pytest.mark.parametrize("is_added", [False, True])
@pytest.mark.parametrize("peers", ["a", "ab"])
def test_stalled_join_restarted_with_the_original_peers_waits_for_the_leader(peers: str, is_added: bool) -> None:
    cluster = single_node()
    hand_over(cluster, "a", "b")
    leader = cluster.elect()
    if is_added:
        cluster.network.cut("b", "a2")
    (node,) = cluster.start("a2", members=configuration(peers), member_name="a")
    if is_added:
        add_learner(cluster, leader, "a2")
    cluster.time.advance(SETTLE_S)
    assert (node.status().role, node.status().last_index) == ("learner", 1)

    cluster.network.heal()
    if not is_added:
        add_learner(cluster, leader, "a2")
    cluster.until(lambda: has_caught_up(node, leader))


def test_initial_member_has_no_vote_in_the_configurations_of_its_replacement() -> None:
    cluster = single_node()
    hand_over(cluster, "a", "b")
    join(cluster, "a2")
    cluster.elect().transfer("a", Outcome())
    cluster.until(lambda: cluster.nodes["a2"].is_leader)
    remove(cluster, cluster.elect(), "b")
    cluster.crash("b")
    cluster.commit(*["x" * 1000] * 50)
    hand_over(cluster, "a2", "c")

    leader = cluster.elect()
    node = add_over_slow_link(cluster, "a")  # with its original disk
    cluster.until(lambda: node.failure)  # it has replayed its own removal
    cluster.machine("a").flush()
    cluster.crash("a")
    (node,) = cluster.start("a", members=Configuration(leader.members))
    cluster.until(lambda: [member.name for member in node.members] == ["a"])
    assert node.status().role == "learner"
    cluster.until(lambda: has_caught_up(node, leader))


def test_joiner_follows_a_leader_whose_admissions_do_not_reach_its_old_configuration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(proofs, "CHAIN_LENGTH_MAX", 1)
    cluster = single_node()
    hand_over(cluster, "a", "b")
    hand_over(cluster, "b", "c")
    leader = cluster.elect()
    node = add_over_slow_link(cluster, "d")
    cluster.until(lambda: has_caught_up(node, leader))


@pytest.mark.parametrize("has_run_on_3_5_0", [False, True])
def test_single_node_that_lost_its_log_leads_and_grows(has_run_on_3_5_0: bool) -> None:
    cluster = single_node()
    old_id = cluster.nodes["a"].node_id
    cluster.machine("a").flush()
    cluster.crash("a")
    cluster.files["a"].remove_tree("/data/wal")
    cluster.cluster_id = "bootstrapped again"
    if has_run_on_3_5_0:  # which recorded the new cluster's id, but kept the old node id
        with mock.patch.object(Configuration, "record_identities", lambda config, *_: Configuration(config.members)):
            cluster.start("a")
            cluster.commit("again")
            cluster.until(lambda: Configuration.decode(cluster.machine("a").members).cluster_id == cluster.cluster_id)
        cluster.crash("a")
    (node,) = cluster.start("a")
    cluster.commit("again")
    assert node.node_id != old_id
    cluster.until(lambda: node.members[0].node_id == node.node_id)
    join(cluster, "b")
    assert cluster.machine("b").payloads == cluster.machine("a").payloads


def test_new_voter_does_not_rely_on_the_clock_of_the_former_sole_voter() -> None:
    cluster = single_node()
    join_as_learner(cluster, "b")
    clocks = cluster.nodes["b"].clocks
    clocks.poll()
    cluster.until(clocks.real_time)
    cluster.network.cut("b", "a", one_way=True)
    cluster.nodes["a"].changes.promote("b", Outcome())
    cluster.until(lambda: cluster.nodes["b"].status().role == "follower")
    assert clocks.real_time() is None


# --- a leader that dies during a change -------------------------------------------------------------------------------


def slow_down_syncs(cluster: Cluster, name: str) -> None:
    cluster.nodes[name].storage.sync._uses_thread = True
    cluster.time.thread_s = 0.3


def crash_during_sync(cluster: Cluster, name: str) -> None:
    """Let the node lose the entries that it is syncing, although it has had time for several heartbeats."""
    disk = copy.deepcopy(cluster.files[name])
    cluster.time.advance(0.25)
    assert cluster.wal(name).durable_index < cluster.wal(name).last_index
    cluster.crash(name)
    cluster.files[name] = disk
    cluster.time.thread_s = 0.0
    cluster.start(name)


def test_two_voters_elect_a_leader_after_it_lost_a_removal() -> None:
    cluster = single_node()
    join(cluster, "b")
    leader = cluster.make_leader("a")
    slow_down_syncs(cluster, "a")
    leader.changes.remove("b", Outcome())
    crash_during_sync(cluster, "a")
    cluster.commit("after")


def test_three_of_four_voters_elect_a_leader_after_it_lost_a_removal() -> None:
    cluster = single_node()
    for name in "bcd":
        join(cluster, name)
    cluster.crash("d")
    leader = cluster.make_leader("a")
    cluster.network.cut("a", "c", one_way=True)
    slow_down_syncs(cluster, "a")
    leader.changes.remove("b", Outcome())
    cluster.time.call_later(0.2, cluster.network.break_streams, "a", "c")  # the removal never reaches c
    crash_during_sync(cluster, "a")
    cluster.network.heal()
    cluster.commit("after")


def test_sole_voter_that_lost_a_promotion_is_not_mistaken_for_rolled_back() -> None:
    cluster = single_node()
    join_as_learner(cluster, "b")
    slow_down_syncs(cluster, "a")
    cluster.nodes["a"].changes.promote("b", Outcome())
    cluster.time.call_later(0.01, cluster.network.break_streams, "a", "b")  # the leader resends after reconnecting
    crash_during_sync(cluster, "a")
    cluster.commit("after")
    assert cluster.nodes["a"].failure is None


# --- a sole voter that was rolled back --------------------------------------------------------------------------------


def grow_and_roll_back(*, had_learners: bool, election_count: int) -> Cluster:
    """Return voters b and c and learner d, and the stopped voter a, whose disk dates from when it was the only one."""
    cluster = single_node()
    old_disk: FaultyFiles = copy.deepcopy(cluster.files["a"])
    for name in "bc":
        join_as_learner(cluster, name)
    if had_learners:
        old_disk = copy.deepcopy(cluster.files["a"])
    for name in "bc":
        promote(cluster, cluster.nodes["a"], name)
    join_as_learner(cluster, "d")
    cluster.commit("order")
    cluster.crash("a")
    cluster.files["a"] = old_disk
    cluster.time.advance(SETTLE_S)
    for _ in range(election_count - 1):
        cluster.make_leader("b" if cluster.elect().config.name == "c" else "c")
    return cluster


def assert_others_survive(cluster: Cluster) -> None:
    cluster.time.advance(SETTLE_S)
    assert [cluster.nodes[name].failure for name in "bcd"] == [None] * 3
    (leader,) = (cluster.nodes[name] for name in "bc" if cluster.nodes[name].is_leader)
    term = leader.term
    cluster.time.advance(SETTLE_S)
    outcome = cluster.propose(leader, "later")
    cluster.until(lambda: all(cluster.machine(name).payloads[-2:] == [b"order", b"later"] for name in "bcd"))
    assert (outcome.error, leader.term) == (None, term)


@pytest.mark.parametrize("had_learners", [False, True])
@pytest.mark.parametrize("election_count", [1, 3])
def test_rolled_back_sole_voter_stops_at_first_contact(had_learners: bool, election_count: int) -> None:
    cluster = grow_and_roll_back(had_learners=had_learners, election_count=election_count)
    term = cluster.elect().term
    (node,) = cluster.start("a")
    cluster.until(lambda: node.failure)
    assert_others_survive(cluster)
    assert cluster.nodes["b"].term == term

    cluster.crash("a")
    with pytest.raises(StartupError, match="a was rolled back") as caught:
        cluster.start("a")
    assert caught.value.code == "log_conflict"


@pytest.fixture
def earlier_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the rolled-back node running, as releases up to 3.5.0 do."""
    monkeypatch.setattr(Roster, "proves_rollback", lambda _self, _identity: False)


def start_apart(cluster: Cluster, *, restart_count: int = 0) -> RaftNode:
    """Start node a, and let it elect itself before the others can reach it."""
    for name in "bcd":
        cluster.network.cut("a", name)
    for _ in range(restart_count):
        cluster.start("a")
        cluster.time.advance(0.1)
        cluster.machine("a").flush()
        cluster.crash("a")
    (node,) = cluster.start("a")
    cluster.time.advance(0.1)
    return node


@pytest.mark.usefixtures("earlier_release")
@pytest.mark.parametrize("had_learners", [False, True])
@pytest.mark.parametrize(("election_count", "restart_count"), [(1, 0), (3, 0), (1, 4)])
def test_others_survive_a_rolled_back_sole_voter_that_does_not_stop(
    had_learners: bool, election_count: int, restart_count: int
) -> None:
    """The counts make its term equal to the cluster's, lower or higher."""
    cluster = grow_and_roll_back(had_learners=had_learners, election_count=election_count)
    start_apart(cluster, restart_count=restart_count)
    cluster.network.heal()
    assert_others_survive(cluster)


@pytest.mark.usefixtures("earlier_release")
def test_others_reject_the_snapshot_of_a_rolled_back_sole_voter() -> None:
    cluster = grow_and_roll_back(had_learners=True, election_count=1)
    node = start_apart(cluster, restart_count=2)
    cluster.wait(*[cluster.propose(node, number) for number in range(50)])
    node.machine.flush()
    cluster.wal("a").drop_before(node.machine.applied_index, 0)
    cluster.network.heal()
    assert_others_survive(cluster)


@pytest.mark.usefixtures("earlier_release")
@pytest.mark.parametrize("absent", ["c", "d"])
def test_others_survive_if_one_is_down_when_the_rolled_back_sole_voter_returns(absent: str) -> None:
    cluster = grow_and_roll_back(had_learners=absent == "c", election_count=1)
    cluster.crash(absent)
    start_apart(cluster, restart_count=4)
    cluster.network.heal()
    cluster.time.advance(SETTLE_S)
    cluster.start(absent, members=Configuration())
    assert_others_survive(cluster)


@pytest.mark.usefixtures("earlier_release")
def test_others_survive_if_the_rolled_back_sole_voter_leads_the_same_term_again() -> None:
    cluster = single_node()
    for name in "bcd":
        join_as_learner(cluster, name)
    cluster.crash("a")
    old_disk = copy.deepcopy(cluster.files["a"])
    cluster.start("a")
    cluster.time.advance(SETTLE_S)
    for name in "bc":
        promote(cluster, cluster.elect(), name)
    cluster.commit("order")
    for name in "abcd":
        cluster.machine(name).flush()
        cluster.crash(name)
    cluster.files["a"] = old_disk
    (node,) = cluster.start("a")
    cluster.start(*"bcd", members=Configuration())
    cluster.until(lambda: node.is_leader)
    cluster.wait(cluster.propose(node, "stale"))
    assert_others_survive(cluster)


def test_snapshot_with_an_earlier_configuration_is_no_conflict_if_a_learner_sends_it_or_the_log_has_it() -> None:
    cluster = single_node()
    join(cluster, "b")
    machine = cluster.machine("a")
    machine.flush()
    old = Checkpoint(machine.applied_index, machine.applied_term, machine.members)
    cluster.commit("later")
    later = old._replace(index=machine.applied_index)
    machine.flush = lambda: old.index  # so that the node restarts before the next configurations
    join(cluster, "c")
    join_as_learner(cluster, "d")
    cluster.crash("a")
    cluster.isolate("a")
    (node,) = cluster.start("a")
    assert node.committed < later.index
    assert node.snapshots.receiver.handler.snapshot_offered("b", later) is None
    rejection = node.snapshots.receiver.handler.snapshot_offered("d", old._replace(index=1000))
    assert rejection is not None
    assert rejection.code == "not_voter"
    cluster.time.advance(SETTLE_S)
    assert node.failure is None


def test_node_that_joined_stops_if_the_majority_was_rolled_back() -> None:
    cluster = single_node()
    for name in "bc":
        join(cluster, name)
    old_disks = {name: copy.deepcopy(cluster.files[name]) for name in "ab"}
    cluster.commit(*range(10))
    cluster.machine("c").flush()
    for name in "abc":
        cluster.crash(name)
    cluster.files.update(old_disks)
    cluster.start("a", "b")
    cluster.commit("new")
    (node,) = cluster.start("c", members=Configuration())
    cluster.until(lambda: node.failure, SETTLE_S)
    assert node.failure is not None
    assert node.failure.code == "log_conflict"
    assert cluster.elect().failure is None
