"""Behaviour of a complete `RaftNode`: reads, snapshots, invalid input, elections and idle cost."""

from __future__ import annotations

import errno
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from kvstore.protocol.errors import OutcomeUnknown
from kvstore.protocol.model import Member
from kvstore.raft.model.fsm import Checkpoint, EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import (
    AppendEntries,
    AppendReply,
    PreVote,
    PreVoteReply,
    ReadProbe,
    ReadReply,
    ReadRequest,
    TermNotice,
)
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer, cluster_led_by, encode_image, three_node_cluster
from tests.kvstore.raft.fixtures import ELECTION_MAX_S, ELECTION_MIN_S, Outcome, append, configuration, data


def start_follower() -> tuple[Cluster, ScriptedPeer]:
    """Start b as a follower of the scripted leader a in term 1, and return the cluster and the leader."""
    cluster = Cluster()
    cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    leader.request("b", append(1, (1, 0)), AppendReply)
    return cluster, leader


def test_new_leader_knows_real_time_immediately() -> None:
    cluster = Cluster()
    cluster.start("a")
    cluster.time.advance(3.0)
    cluster.start("b")
    cluster.until(lambda: cluster.leader)
    now_ms = cluster.time.wall_ms()
    assert cluster.leader is not None
    assert cluster.leader.clocks.real_time() == (now_ms, now_ms)


def start_read(cluster: Cluster, leader: ScriptedPeer) -> tuple[Outcome, ReadRequest]:
    response = Outcome()
    before = len(leader.received_messages(ReadRequest))
    cluster.nodes["b"].read_index(response)
    cluster.until(lambda: len(leader.received_messages(ReadRequest)) > before)
    return response, leader.received_messages(ReadRequest)[-1]


def test_read_reply_from_before_restart_is_ignored() -> None:
    """Its index may predate a write that was acknowledged before the new read started."""
    cluster, leader = start_follower()
    _, first = start_read(cluster, leader)
    cluster.crash("b")
    cluster.start("b")
    cluster.until(lambda: leader._is_connected("b"))
    leader.request("b", append(1, (1, 0)), AppendReply)
    response, second = start_read(cluster, leader)
    leader.send("b", ReadReply(1, first.id, 1))
    cluster.time.advance(0.1)
    assert not response.is_done
    leader.send("b", ReadReply(1, second.id, 1))
    cluster.wait(response)
    assert response.is_ok


def test_read_reply_from_before_snapshot_install_is_ignored() -> None:
    cluster, leader = start_follower()
    old_read, first = start_read(cluster, leader)
    install(cluster, 50)
    assert old_read.error is not None
    leader.request("b", append(1, (50, 1)), AppendReply)
    response, second = start_read(cluster, leader)
    leader.send("b", ReadReply(1, first.id, 40))
    cluster.time.advance(0.1)
    assert not response.is_done
    leader.send("b", ReadReply(1, second.id, 50))
    cluster.wait(response)
    assert response.is_ok


@pytest.mark.parametrize("is_awaiting_apply", [False, True])
def test_read_started_by_a_callback_during_snapshot_install_completes(is_awaiting_apply: bool) -> None:
    """The watch hub starts each barrier from the previous one's callback, so losing one would block it for good."""
    cluster, leader = start_follower()
    node = cluster.nodes["b"]
    next_read = Outcome()
    node.read_index(lambda _error: node.read_index(next_read))
    cluster.until(lambda: leader.received_messages(ReadRequest))
    if is_awaiting_apply:
        leader.send("b", ReadReply(1, leader.received_messages(ReadRequest)[0].id, 60))
        cluster.until(lambda: node._driver.reads.is_awaiting_apply)
    install(cluster, 50)
    cluster.wait(next_read)
    assert next_read.error is not None
    assert next_read.error.code == "no_leader"


def install(cluster: Cluster, index: int) -> None:
    """Install a verified snapshot at `index` and term 1 on node b."""
    files = cluster.files["b"]
    outcome = Outcome()
    path = f"/data/state/state-{index}"
    files.make_dirs(path)
    files.replace(f"{path}/image", encode_image(index, 1, configuration("abc"), [(index, b"from the snapshot")]))
    cluster.nodes["b"].snapshots.receiver.handler.snapshot_received(
        "a", Checkpoint(index, 1, configuration("abc").encode()), path, outcome
    )
    cluster.wait(outcome)
    assert outcome.is_ok


def test_installed_snapshot_is_acknowledged_and_survives_power_loss() -> None:
    cluster, leader = start_follower()
    install(cluster, 50)
    cluster.time.advance(0.01)
    assert leader.received_messages(AppendReply)[-1] == AppendReply(1, 51, True)
    cluster.crash("b")
    (node,) = cluster.start("b")
    assert (node.committed, cluster.wal("b").first_index, cluster.wal("b").last_index) == (50, 50, 50)
    assert cluster.machine("b").payloads == [b"from the snapshot"]
    cluster.until(lambda: leader._is_connected("b"))
    assert leader.request("b", append(1, (50, 1), (1, data("x")), commit=51), AppendReply) == AppendReply(1, 52, True)
    assert cluster.machine("b").payloads == [b"from the snapshot", b"x"]


def test_leader_rejects_snapshots() -> None:
    _, leader = cluster_led_by("a")
    rejection = leader.snapshots.receiver.handler.snapshot_offered("b", Checkpoint(100, 9, b""))
    assert rejection is not None
    assert rejection.code == "unavailable"
    outcomes: list[Any] = []
    leader.snapshots.receiver.handler.snapshot_received(
        "b", Checkpoint(100, 9, b""), "/data/state/state-7", outcomes.append
    )
    assert [error.code for error in outcomes] == ["unavailable"]


def test_peer_gets_probes_instead_of_appends_during_snapshot() -> None:
    cluster = Cluster()
    cluster.start("a", "b")
    leader = cluster.make_leader("a")
    for number in range(20):
        cluster.propose(leader, number)
    cluster.time.advance(0.5)
    leader.machine.flush()
    cluster.wal("a").drop_before(leader.machine.applied_index, 0)
    lagging_peer = ScriptedPeer(cluster, "c", "a")
    cluster.until(lambda: "c" in leader._driver.replicas._receiving)
    lagging_peer.inbox.clear()
    cluster.time.advance(5 * ELECTION_MAX_S)
    assert lagging_peer.received_messages(AppendEntries) == []
    assert len(lagging_peer.received_messages(ReadProbe)) >= 5 * ELECTION_MAX_S / 0.1 - 1
    assert cluster.leader is leader


@pytest.mark.parametrize("payload", [b"", b"\xff\xff", msgspec.msgpack.encode([1, "members"])])
def test_append_with_invalid_configuration_is_dropped(payload: bytes) -> None:
    cluster, leader = start_follower()
    node = cluster.nodes["b"]
    leader.send("b", append(1, (1, 0), (1, bytes([EntryKind.MEMBERS]) + payload)))
    cluster.time.advance(0.01)
    assert node.failure is None
    assert node.status().dropped["malformed"] == 1
    assert leader.request("b", append(1, (1, 0), (1, data("x"))), AppendReply) == AppendReply(1, 3, True)


def test_newer_configuration_format_stops_node() -> None:
    cluster, leader = start_follower()
    payload = msgspec.msgpack.encode([99, []])
    leader.send("b", append(1, (1, 0), (1, bytes([EntryKind.MEMBERS]) + payload)))
    cluster.time.advance(0.01)
    failure = cluster.nodes["b"].failure
    assert failure is not None
    assert "format 99" in failure.message


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x92\x07\xff", bytes(300), b"\x92\x07\xcf" + b"\xff" * 8])
def test_unreadable_message_is_dropped_and_counted(body: bytes) -> None:
    cluster, leader = start_follower()
    leader.transport.send("b", body)
    cluster.time.advance(0.01)
    assert cluster.nodes["b"].status().dropped["malformed"] == 1
    assert leader.request("b", append(1, (1, 0)), AppendReply) == AppendReply(1, 2, True)


def test_message_that_contradicts_committed_entries_stops_node() -> None:
    cluster, leader = start_follower()
    leader.request("b", append(1, (1, 0), (1, data("x")), commit=2), AppendReply)
    leader.send("b", append(2, (1, 0), (2, data("y"))))
    cluster.time.advance(0.01)
    failure = cluster.nodes["b"].failure
    assert failure is not None
    assert failure.code == "log_conflict"
    assert cluster.machine("b").payloads == [b"x"]
    assert cluster.wal("b").entries[-1][0] == data("x")


def test_dead_leader_is_replaced_within_election_timeout() -> None:
    for seed in range(3):
        cluster = Cluster(seed=seed)
        cluster.start("a", "b", "c")
        leader = cluster.elect()
        cluster.commit("x")
        cluster.crash(leader.config.name)
        crashed_at = cluster.time.now_s
        cluster.elect()
        assert cluster.time.now_s - crashed_at < ELECTION_MAX_S


def test_higher_term_causes_election_without_data_loss() -> None:
    cluster, leader = cluster_led_by("a")
    cluster.commit("x")
    leader._driver.engine.adopt_term(leader.term + 5)
    leader._wake()
    new_leader = cluster.elect()
    assert new_leader.term > 5
    cluster.commit("y")
    assert [cluster.machine(name).payloads for name in "abc"] == [[b"x", b"y"]] * 3


def test_leader_survives_partition_from_one_follower() -> None:
    cluster = three_node_cluster()
    cluster.make_leader("a")
    cluster.network.cut("a", "b")  # c can reach both, and keeps following a
    cluster.time.advance(10.0)
    assert cluster.leader is cluster.nodes["a"]
    response = cluster.propose(cluster.nodes["a"], "x")
    cluster.wait(response)
    assert response.is_ok


@pytest.mark.parametrize(("voters", "learners"), [("ac", "b"), ("ac", ""), ("abc", "")])
def test_node_without_leader_does_not_spin(voters: str, learners: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    cluster.start("b", members=configuration(voters, learners))
    assert cluster.count_iterations("b", monkeypatch, 10.0) <= 10.0 / ELECTION_MIN_S + 10


def test_idle_cluster_wakes_only_for_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = three_node_cluster()
    cluster.elect()
    cluster.time.advance(2.0)
    # Each 100 ms heartbeat costs one send, two acknowledgements, and possibly a timer that fires slightly early.
    assert cluster.count_iterations("a", monkeypatch, 10.0) <= 100 * 4 + 20


def test_node_with_pending_removal_learns_that_it_committed() -> None:
    """The leader stops replicating to a removed node, which often has the removal entry but not its commit."""
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    member = Member("b", "b:1", "", node.node_id, True)
    members = Configuration.of([*configuration("ac").members, member])
    leader.request("b", append(1, (1, 0), (1, members.entry()), commit=2), AppendReply)
    leader.request("b", append(1, (2, 1), (1, configuration("ac").entry()), commit=2), AppendReply)
    cluster.until(lambda: leader.received_messages(PreVote))
    assert node.failure is None
    leader.send("b", PreVoteReply(1, 2, False, removed=True))
    cluster.until(lambda: node.failure is not None)
    assert node.status().role == "removed"


def test_joining_node_is_not_treated_as_removed() -> None:
    cluster = three_node_cluster()
    cluster.elect()
    (new_node,) = cluster.start("d")  # d is not yet in its own member list
    cluster.time.advance(5.0)
    assert new_node.failure is None
    assert new_node.status().role == "learner"


def test_follower_accepts_newer_leader_after_term_notice() -> None:
    cluster, leader = start_follower()
    leader.send("b", TermNotice(7))
    cluster.time.advance(0.01)
    assert leader.request("b", append(3, (1, 0)), TermNotice) == TermNotice(7)
    assert leader.request("b", append(8, (1, 0)), AppendReply) == AppendReply(8, 2, True)


def test_proposal_outcome_is_unknown_if_tick_fails_after_append(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    for name in "abc":
        cluster.start(name)
    leader = cluster.elect()
    tick = leader._driver._tick

    def failing_tick(now: float) -> None:
        tick(now)
        raise MemoryError

    monkeypatch.setattr(leader._driver, "_tick", failing_tick)
    response = cluster.propose(leader, "in the log")
    cluster.wait(response)
    assert isinstance(response.error, OutcomeUnknown)


def test_verification_is_retried_if_descriptors_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shortage is not damage, so it must not cause a healthy state to be replaced."""
    cluster, leader = cluster_led_by("a")
    verify = Mock(side_effect=[OSError(errno.EMFILE, "Too many open files"), None])
    monkeypatch.setattr(leader.machine, "verify", verify, raising=False)
    leader.health.integrity.request()
    cluster.until(lambda: cluster.has_logged("a", "scrub has verified all files"))
    assert verify.call_count == 2
    assert not cluster.has_logged("a", "serving with a damaged state")
