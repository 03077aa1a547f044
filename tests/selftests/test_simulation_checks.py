"""Tests that each of the simulation's checks can fail, and that none fails on a correct cluster.

The tests tamper with real nodes directly, bypassing the product's safeguards. The mutants complement them by showing
that the checks also detect a missing safeguard in ordinary runs.
"""

from __future__ import annotations

import errno
import random
from typing import Any

import pytest
from msgspec import Raw

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Refused, StartupError, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.guard import DeliverAck, Guard
from kvstore.raft.log.sync import LogSync
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.changes import MembershipChanges
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.node import RaftNode
from kvstore.raft.proposals import Proposals, _reject
from kvstore.raft.reads import ReadIndex
from kvstore.raft.wire.messages import AppendReply, ReadAck, VoteReply
from kvstore.server.assembly import open_machine
from kvstore.state import txn
from kvstore.state.sessions import Sessions
from tests.campaigns.simulation.checks.checked_cluster import (
    CheckedCluster,
    cluster_with_uncommitted,
    expect_broken_rule,
    expect_violation,
    send_and_check,
    start_cluster,
)
from tests.campaigns.simulation.checks.ledger import Ledger, check_membership_change
from tests.campaigns.simulation.checks.process import ProcessMonitor
from tests.campaigns.simulation.checks.responses import ExactlyOnceCheck
from tests.campaigns.simulation.checks.rules import DIGEST_INTERVAL_ENTRIES
from tests.campaigns.simulation.report.outcome import Counts
from tests.kvstore.raft.cluster import PayloadList
from tests.kvstore.raft.fixtures import Outcome, configuration, data
from tests.support.fakes.files import FaultyFile, FaultyFiles, keep_random
from tests.support.fakes.storage import MemoryDisk

pytestmark = pytest.mark.slow

# --- a healthy cluster ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
def test_correct_cluster_passes_all_checks_under_faults(seed: int) -> None:
    """Covers crashes with torn writes, partitions, leadership transfers and snapshots."""
    cluster = CheckedCluster("abc", seed=seed, thread_s=0.003 * (seed % 2))
    cluster.start("a", "b", "c")
    rng = random.Random(seed)
    down = []
    for round_number in range(40):
        for number in range(rng.randrange(8)):
            for node in cluster.nodes.values():
                if node.accepting:
                    cluster.propose(node, f"{round_number}/{number}")
                node.read_index(lambda _error: None)
            cluster.time.advance(0.01 * rng.random())
        names = sorted(cluster.nodes)
        draw = rng.random()
        if draw < 0.2 and len(names) > 1:
            down.append(rng.choice(names))
            cluster.crash(down[-1], keep_random(cluster.rng))
        elif draw < 0.4 and down:
            cluster.start(down.pop())
        elif draw < 0.5 and len(names) > 1:
            source, target = rng.sample(names, 2)
            cluster.network.cut(source, target, one_way=rng.random() < 0.5)
        elif draw < 0.7:
            cluster.network.heal()
        elif draw < 0.8 and cluster.leader is not None:
            cluster.leader.transfer("", Outcome())
        else:
            for name, node in cluster.nodes.items():
                node.machine.flush()
                cluster.wal(name).drop_before(node.machine.applied_index, 0)
        cluster.time.advance(rng.random())
    cluster.network.heal()
    cluster.start(*down)
    cluster.elect()
    cluster.commit("the end")
    cluster.checks.at_end()
    assert cluster.counts.elections > 1
    assert cluster.counts.entries > 20


def test_snapshot_installs_and_membership_changes_are_counted() -> None:
    cluster = start_cluster()
    cluster.crash_and_compact_others("c")
    cluster.start("c")
    cluster.commit("after")
    assert cluster.counts.snapshot_installs == 1
    cluster.start("d", members=Configuration(cluster.nodes["a"].members))
    leader = cluster.nodes["a"]
    response = Outcome()
    leader.changes.add_learner(Member("d", "d:1", "", cluster.nodes["d"].node_id, False), response)
    cluster.wait(response)
    cluster.until(lambda: leader.match_index("d") == leader.machine.applied_index)
    leader.changes.promote("d", promoted := Outcome())
    cluster.wait(promoted)
    assert (response.error, promoted.error) == (None, None)
    assert cluster.counts.membership_changes == 2
    assert cluster.counts.transfers == (cluster.counts.elections - 1)
    cluster.commit("the end")
    cluster.checks.at_end()


# --- terms, votes, leaders --------------------------------------------------------------------------------------------


def test_detects_two_leaders_in_one_term() -> None:
    cluster = start_cluster()
    engine = cluster.nodes["b"]._driver.engine
    engine._core._SyncObj__raftState = 2
    engine.adopt_term(1)
    with expect_violation("election safety", "b (node", "after node", "a leader"):
        cluster.run_checks()


def test_detects_leader_elected_without_majority() -> None:
    cluster = start_cluster()
    cluster.isolate("b")
    engine = cluster.nodes["b"]._driver.engine
    engine.tick(campaign=True)
    engine.deliver("c", {"type": "response_vote", "term": engine.term})
    assert engine.is_leader
    with expect_violation("election safety", "with the votes of ['b']"):
        cluster.run_checks()


def test_detects_second_vote_recorded_in_one_term() -> None:
    cluster = start_cluster()
    wal = cluster.wal("b")
    wal.set_term(wal.term + 1, "a")
    wal.set_term(wal.term, "c")
    with expect_violation("one vote"):
        cluster.run_checks()


def test_detects_second_vote_sent_in_one_term() -> None:
    cluster = start_cluster()
    wal = cluster.wal("b")
    wal.set_term(wal.term + 1, "c")
    wal.sync()
    send_and_check(cluster, "b", "c", VoteReply(wal.term))
    with expect_violation("one vote", "for c and for a"):
        send_and_check(cluster, "b", "a", VoteReply(wal.term))


def test_detects_decreasing_term() -> None:
    cluster = start_cluster()
    wal = cluster.wal("b")
    wal.set_term(wal.term - 1, None)
    with expect_violation("terms"):
        cluster.run_checks()


def test_detects_leader_missing_a_committed_entry() -> None:
    cluster = start_cluster()
    cluster.isolate("c")
    leader = cluster.nodes["a"]
    cluster.wait(cluster.propose(leader, "c does not have this"))
    engine = cluster.nodes["c"]._driver.engine
    engine.tick(campaign=True)
    cluster.checks.ledger.record_vote("b", cluster.nodes["b"].node_id, engine.term, "c")
    engine.deliver("b", {"type": "response_vote", "term": engine.term})
    with expect_violation("leader completeness", "c became leader", "committed"):
        cluster.run_checks()


def test_detects_commit_that_a_later_leader_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    cluster.isolate("a")
    cluster.propose(cluster.nodes["a"], "only here")
    cluster.until(lambda: cluster.leader is not None and cluster.leader.config.name != "a")
    monkeypatch.setattr(ProcessMonitor, "_check_quorum", lambda *_args: None)
    old_leader = cluster.nodes["a"]
    core = cluster.nodes["a"]._driver.engine._core
    assert old_leader._driver.engine.is_leader
    core._SyncObj__raftCommitIndex = old_leader.storage.wal.last_index
    old_leader._driver.engine.tick()
    with expect_violation("leader completeness", "leader of the later term"):
        cluster.run_checks()


def test_detects_vote_for_candidate_with_older_log() -> None:
    cluster = start_cluster()
    cluster.isolate("c")
    cluster.wait(cluster.propose(cluster.nodes["a"], "c does not have this"))
    engine = cluster.nodes["c"]._driver.engine
    wal = cluster.wal("b")
    engine.tick(campaign=True)
    wal.set_term(engine.term, "c")
    wal.sync()
    with expect_violation("leader completeness", "votes in term"):
        send_and_check(cluster, "b", "c", VoteReply(engine.term))


# --- the log ----------------------------------------------------------------------------------------------------------


def test_detects_entry_with_conflicting_payload() -> None:
    cluster = cluster_with_uncommitted("four")
    wal = cluster.wal("b")
    _, index, term = wal.entries[-1]
    del wal.entries[-1], wal._positions[-1]  # bypass the truncation hook
    wal.append(data("other"), index, term)
    with expect_violation("log matching", "four", "other"):
        cluster.run_checks()


def test_detects_entry_that_no_leader_created() -> None:
    cluster = start_cluster()
    wal = cluster.wal("b")
    wal.append(data("other"), wal.last_index + 1, wal.last_term)
    with expect_violation("log matching", "no leader created"):
        cluster.run_checks()


def test_detects_entry_created_twice() -> None:
    cluster = cluster_with_uncommitted("four")
    wal = cluster.wal("a")
    payload, index, term = wal.entries[-1]
    del wal.entries[-1], wal._positions[-1]
    wal.append(payload, index, term)
    with expect_violation("log matching", "a second time"):
        cluster.run_checks()


def test_detects_leader_appending_in_wrong_term() -> None:
    cluster = start_cluster()
    wal = cluster.wal("a")
    wal.append(data("other"), wal.last_index + 1, wal.last_term - 1)
    with expect_violation("log matching", "leads term"):
        cluster.run_checks()


def test_detects_entry_with_conflicting_predecessor() -> None:
    ledger = Ledger(Counts())
    ledger.record_entry("a", data(1), 2, 3, 1)
    assert ledger.record_entry("b", data(1), 2, 3, None)
    with expect_broken_rule("log matching"):
        ledger.record_entry("b", data(1), 2, 3, 2)


def test_detects_entry_that_differs_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    write = Wal._write

    def corrupting_write(self: Wal, kind: int, index: int, term: int, payload: bytes) -> None:
        write(self, kind, index, term, payload.replace(b"four", b"FOUR"))

    cluster = start_cluster()
    monkeypatch.setattr(Wal, "_write", corrupting_write)
    with expect_violation("log matching", "FOUR"):
        cluster.commit("four")


def test_detects_unknown_entry_at_startup() -> None:
    cluster = start_cluster()
    cluster.prepare_log("d", [(b"\x01", 1, 0), (data("other"), 2, 9)])
    with expect_violation("log matching", "starts with entry 2"):
        cluster.start("d")


@pytest.mark.parametrize("method", ["truncate", "reset"])
def test_detects_leader_removing_entries(method: str) -> None:
    cluster = cluster_with_uncommitted("four")
    wal = cluster.wal("a")
    if method == "truncate":
        wal.truncate_from(wal.last_index)
    else:
        wal.reset(wal.last_index + 1, wal.term)
    with expect_violation("leader append-only"):
        cluster.run_checks()


def test_detects_truncation_of_entry_that_leader_holds() -> None:
    cluster = cluster_with_uncommitted("four", "five")
    cluster.wal("b").truncate_from(cluster.wal("b").last_index)
    with expect_violation("no needless truncation", "a leader", "five"):
        cluster.run_checks()


def test_detects_snapshot_dropping_matching_entries() -> None:
    cluster = cluster_with_uncommitted("four", "five")
    committed = cluster.checks.ledger.commit
    wal = cluster.wal("b")
    wal.reset(committed, wal.term_at(committed) or 0)
    with expect_violation("no needless truncation", "drops entries"):
        cluster.run_checks()


# --- commit -----------------------------------------------------------------------------------------------------------


def test_detects_removal_of_committed_entry() -> None:
    cluster = start_cluster()
    cluster.wal("b").truncate_from(cluster.checks.ledger.commit)
    with expect_violation("commit safety", "removes"):
        cluster.run_checks()


def test_detects_follower_committing_ahead_of_leader() -> None:
    cluster = cluster_with_uncommitted("four")
    engine = cluster.nodes["b"]._driver.engine
    engine._core._SyncObj__raftCommitIndex = cluster.wal("b").last_index
    engine.tick()
    with expect_violation("commit safety", "have committed only up to"):
        cluster.run_checks()


def test_detects_follower_committing_conflicting_entry() -> None:
    ledger = Ledger(Counts())
    ledger.record_commit([(data(1), 1, 0), (data(2), 2, 5)], 2, 5)
    ledger.check_follower_commit("a", 2, 5)
    with expect_broken_rule("commit safety"):
        ledger.check_follower_commit("a", 2, 4)


def test_detects_decreasing_commit_index() -> None:
    cluster = start_cluster()
    engine = cluster.nodes["b"]._driver.engine
    engine._core._SyncObj__raftCommitIndex -= 1
    engine.tick()
    with expect_violation("commit safety", "lowers its commit index"):
        cluster.run_checks()


def test_detects_snapshot_older_than_commit_index() -> None:
    cluster = start_cluster()
    committed = cluster.checks.ledger.commit
    wal = cluster.wal("b")
    wal.reset(committed - 1, wal.term_at(committed - 1) or 0)
    with expect_violation("commit safety", "by a snapshot"):
        cluster.run_checks()


def test_detects_old_term_entry_committed_by_counting() -> None:
    """Figure 8 of the Raft paper: such an entry could still be replaced."""
    cluster = cluster_with_uncommitted("four")
    cluster.network.heal()
    cluster.isolate("a")
    cluster.wait_for_leader_other_than("a")
    leader = cluster.leader
    assert leader is not None
    monitor = cluster.monitor(leader.config.name)
    term = leader.storage.wal.term_at(2)
    with expect_broken_rule("commit safety"):
        monitor._check_quorum(2, term)


def test_detects_commit_of_unsynced_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Syncs are no-ops, and the checks that would fire before the commit check are disabled."""
    cluster = start_cluster()
    monkeypatch.setattr(ProcessMonitor, "check_promise", lambda *_args: None)
    monkeypatch.setattr(ProcessMonitor, "check_match_index", lambda *_args: None)
    monkeypatch.setattr(FaultyFile, "sync", lambda _self: None)
    with expect_violation("commit durability", "on the disks of []", "on disk"):
        cluster.commit("four")


def test_detects_leader_counting_itself_before_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    def unclamped_append_reply(self: Guard, peer: str, reply: AppendReply, now: float) -> list[Any]:
        self._heard_at[peer] = now
        if reply.success:
            self._acked_indexes[peer] = reply.next_index - 1
        return [DeliverAck(peer, reply.next_index, reply.success)]

    monkeypatch.setattr(Guard, "_append_reply", unclamped_append_reply)
    cluster = start_cluster()
    cluster.crash("c")
    run = LogSync.run
    log = cluster.wal("a")
    monkeypatch.setattr(LogSync, "run", lambda self: run(self) if self._wal is not log else None)  # hung sync
    cluster.propose(cluster.nodes["a"], "four")
    with expect_violation("commit durability", "on the disks of ['b']"):
        cluster.time.advance(1.0)


# --- promises to peers ------------------------------------------------------------------------------------------------


def test_detects_acknowledgement_before_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    monkeypatch.setattr(FaultyFile, "sync", lambda _self: None)
    with expect_violation("promises are durable", "acknowledges"):
        cluster.commit("four")


def test_detects_missing_directory_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultyFiles, "sync_dir", lambda _self, _path: None)
    with expect_violation("promises are durable"):
        start_cluster()


def test_detects_vote_that_is_not_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_term_in_memory(self: Wal, term: int, voted_for: str | None) -> None:
        self.term = term
        self.voted_for = voted_for

    monkeypatch.setattr(Wal, "set_term", set_term_in_memory)
    with expect_violation("promises are durable", "its vote"):
        start_cluster()


def test_detects_term_that_is_not_durable() -> None:
    cluster = start_cluster()
    with expect_violation("promises are durable", "in term"):
        send_and_check(cluster, "b", "a", ReadAck(cluster.nodes["b"].term + 1, 1))


def test_detects_acknowledgement_of_conflicting_entry() -> None:
    cluster = cluster_with_uncommitted("four")
    cluster.crash("c")
    cluster.network.heal()
    cluster.crash("b")
    cluster.propose(cluster.nodes["a"], "five")
    cluster.time.advance(0.2)
    cluster.start("b", "c")
    cluster.isolate("a")
    cluster.wait_for_leader_other_than("a")
    leader = cluster.leader
    old_leader = cluster.nodes["a"]
    assert leader is not None
    old_leader._driver.engine.adopt_term(leader.term)
    old_leader.storage.wal.sync()
    index = leader.storage.wal.last_index
    assert old_leader.storage.wal.term_at(index) != leader.storage.wal.term_at(index)
    with expect_violation("acknowledged is proven"):
        send_and_check(cluster, "a", leader.config.name, AppendReply(leader.term, index + 1, True))


def test_detects_match_index_beyond_peer_log() -> None:
    cluster = cluster_with_uncommitted("four")
    leader = cluster.nodes["a"]
    leader._driver.engine.deliver_ack("c", leader.storage.wal.last_index + 1, True)
    with expect_violation("acknowledged is proven", "a believes that c"):
        cluster.run_checks()


def test_detects_truncation_missing_from_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the truncation record, the indexes on disk are not consecutive."""
    monkeypatch.setattr(Wal, "truncate_from", lambda self, index: self._truncate(index - self.first_index))
    cluster = cluster_with_uncommitted("four", "five")
    with expect_violation("nothing durable is lost", "cannot be read"):
        cluster.crash("a")
        cluster.crash("b")
        cluster.start("b")
        wal = cluster.wal("b")
        wal.truncate_from(wal.last_index)
        wal.append(data("five"), wal.last_index + 1, wal.last_term)
        wal.sync()
        cluster.crash("b")


@pytest.mark.parametrize("lost", ["entries", "vote"])
def test_detects_durable_data_lost_on_restart(lost: str) -> None:
    cluster = start_cluster()
    before = {path: bytes(inode.data) for path, inode in cluster.files["b"]._names.items()}
    if lost == "entries":
        cluster.commit("four")
    else:
        wal = cluster.wal("b")
        wal.set_term(wal.term + 1, "c")
        wal.sync()
    cluster.crash("b")
    for path, inode in cluster.files["b"]._names.items():
        inode.data[:] = before[path]
    with expect_violation("nothing durable is lost", "b"):
        cluster.start("b")


def test_entries_before_a_torn_batch_are_not_trailing() -> None:
    """The header of the torn record proves that they were synced, so the node must not truncate them."""
    cluster = start_cluster()
    cluster.commit("four")
    cluster.crash("b")
    files = cluster.files["b"]
    log = cluster.checks.monitors["b"].disk
    path, offsets = log.trailing_entries_range()
    assert offsets
    files.flip(path, files.read(path).rindex(b"four"), 0)
    log.reload()
    assert not log.trailing_entries_range()[1]


@pytest.mark.parametrize("in_last_batch", [False, True])
def test_only_damage_in_the_last_batch_looks_like_a_torn_tail(in_last_batch: bool) -> None:
    """The node truncates a damaged last batch as a torn tail, which the checks report as a loss."""
    cluster = start_cluster()
    cluster.commit("four")
    cluster.crash("b")
    files = cluster.files["b"]
    machine = cluster.machines["b"]
    path = files.durable_paths("/data/wal/")[-1]
    offset = files.durable_read(path, 0, 1 << 20).rindex(b"four" if in_last_batch else b"three")
    assert cluster.checks.is_in_last_batch(machine, path, offset) == in_last_batch
    files.flip(path, offset, 0)
    if in_last_batch:
        with expect_violation("nothing durable is lost"):
            cluster.start("b")
    else:
        with pytest.raises(StartupError) as caught:
            cluster.start("b")
        assert caught.value.code == "wal_damaged"


def test_unsynced_truncation_is_not_a_violation() -> None:
    """A follower crashes before the truncation of an uncommitted entry is durable."""
    cluster = cluster_with_uncommitted("four", "five")
    cluster.crash("b")
    cluster.crash("a")
    cluster.network.heal()
    cluster.start("b")
    cluster.nodes["b"].storage.wal.truncate_from(cluster.wal("b").last_index)
    cluster.crash("b")
    cluster.start("b", "a")
    cluster.elect()
    cluster.commit("six")
    cluster.checks.at_end()


# --- state ------------------------------------------------------------------------------------------------------------


def test_detects_applying_uncommitted_entry() -> None:
    cluster = cluster_with_uncommitted("four")
    machine = cluster.nodes["b"].machine
    wal = cluster.wal("b")
    payload, index, term = wal.entries[-1]
    machine.apply(index, term, EntryKind.DATA, memoryview(payload)[1:])
    with expect_violation("state machine safety", "that index is not committed"):
        cluster.run_checks()


def test_detects_applying_wrong_payload() -> None:
    cluster = start_cluster()
    committed = cluster.checks.ledger.commit
    with expect_broken_rule("state machine safety"):
        cluster.monitor("b").before_apply(
            committed, cluster.wal("b").last_term, EntryKind.DATA, memoryview(data("other"))[1:]
        )


def test_detects_installing_uncommitted_state() -> None:
    cluster = start_cluster()
    machine = cluster.machine("b")
    machine._files.make_dirs("/data/other")
    machine._image.index += 5
    machine._write("/data/other")
    machine.restore("/data/other")
    with expect_violation("state machine safety", "the state of b"):
        cluster.run_checks()


def test_detects_uncommitted_state_at_startup() -> None:
    cluster = start_cluster()
    ledger = cluster.checks.ledger
    cluster.crash("b")
    del ledger.committed[3:]
    with expect_violation("state machine safety"):
        cluster.nodes["a"].machine.flush()
        cluster.crash("a")
        cluster.start("a")


def test_detects_whole_log_treated_as_committed_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    build = RaftNode._create_driver

    def build_and_commit_all(self: RaftNode) -> None:
        build(self)
        self._driver.engine._core._SyncObj__raftCommitIndex = self.storage.wal.last_index

    cluster = cluster_with_uncommitted("four")
    cluster.crash("b")
    monkeypatch.setattr(RaftNode, "_create_driver", build_and_commit_all)
    with expect_violation("commit safety", "have committed only up to"):
        cluster.start("b")


def test_detects_state_ahead_of_log() -> None:
    cluster = start_cluster()
    del cluster.wal("b").entries[-1]
    with expect_broken_rule("state machine safety"):
        cluster.monitor("b")._check_state_at_start()


def test_detects_diverging_results(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = PayloadList.apply

    def nondeterministic_apply(self: PayloadList, *args: Any) -> Any:
        return f"{apply(self, *args)} of {id(self)}"

    cluster = start_cluster()
    monkeypatch.setattr(PayloadList, "apply", nondeterministic_apply)
    with expect_violation("replicas equal"):
        cluster.commit("four")


def test_detects_diverging_states(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PayloadList, "digest", lambda self: str(len(self.payloads)), raising=False)
    cluster = start_cluster()
    cluster.machine("c")._image.payloads.append((0, b"from nowhere"))
    with expect_violation("replicas equal", "digest"):
        for number in range(DIGEST_INTERVAL_ENTRIES // 32 + 1):
            cluster.commit(*(f"{number}/{part}" for part in range(32)))


def test_detects_state_diverging_after_snapshot_install(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = PayloadList.restore

    def lossy_restore(self: PayloadList, path: str) -> None:
        restore(self, path)
        self._image.payloads.pop()

    monkeypatch.setattr(PayloadList, "digest", lambda self: str(len(self.payloads)), raising=False)
    monkeypatch.setattr(PayloadList, "restore", lossy_restore)
    cluster = start_cluster()
    cluster.crash_and_compact_others("c")
    with expect_violation("replicas equal", "digest"):
        cluster.start("c")
        cluster.time.advance(5.0)


def test_detects_log_time_running_ahead_or_backwards() -> None:
    ledger = Ledger(Counts())
    ledger.record_log_time("a", 3, 5_000, 1.0)
    ledger.record_log_time("a", 4, 5_000, 2.0)
    ledger.record_log_time("b", 5, 15_200, 11.0)
    with expect_broken_rule("log time"):
        ledger.record_log_time("b", 6, 18_300, 12.0)
    with expect_broken_rule("log time"):
        Ledger.record_log_time(ledger, "c", 7, 15_199, 13.0)


# --- requests ---------------------------------------------------------------------------------------------------------


class RequestRunner:
    """Applies one request per entry to a real state machine, under the exactly-once check."""

    def __init__(self) -> None:
        self.machine = open_machine(MemoryDisk().open, "state")
        self.exactly_once_check = ExactlyOnceCheck()
        self.index = 0
        self.now_ms = 1_000

    def apply(self, session: int, seq: int, acked_below: int, request: Any) -> model.Result:
        self.index += 1
        item = codec.RawBatchItem(session, seq, acked_below, Raw(codec.encode_request(request)))
        payload = codec.encode_batch(self.now_ms, [item], versions.VERSION)
        results = self.machine.apply(self.index, 1, EntryKind.DATA, payload)
        self.exactly_once_check.on_applied(self.index, payload, results)
        return codec.decode_result(results[0])

    def open(self) -> int:
        opened = self.apply(0, 0, 0, model.OpenSession())
        assert isinstance(opened, model.SessionResult)
        return opened.session


def test_duplicate_stale_and_expired_requests_are_not_violations() -> None:
    requests = RequestRunner()
    session = requests.open()
    put = model.Put(b"key", b"value")
    first = requests.apply(session, 1, 1, put)
    assert requests.apply(session, 1, 1, put) == first
    requests.apply(session, 2, 2, put)
    assert isinstance(stale := requests.apply(session, 1, 1, put), model.ErrorResult)
    assert stale.code == "stale_sequence"
    requests.apply(session, 0, 3, model.KeepSession())
    requests.apply(session, 0, 0, put)
    requests.apply(session, 0, 0, model.CloseSession())
    assert isinstance(expired := requests.apply(session, 3, 1, put), model.ErrorResult)
    assert expired.code == "session_expired"


def test_acks_apply_despite_overload_rejection(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = RequestRunner()
    session = requests.open()
    put = model.Put(b"key", b"value")
    requests.apply(session, 1, 1, put)
    monkeypatch.setattr(txn, "execute", lambda *_args: txn.RETRY_LATER)
    responses = [requests.apply(session, seq, seq, put) for seq in (2, 1)]
    assert [response.code for response in responses] == ["overloaded", "stale_sequence"]
    monkeypatch.setattr(Sessions, "admit", lambda *_args: txn.encode_error(Refused("", code="stale_sequence")))
    with expect_broken_rule("exactly once"):
        requests.apply(session, 2, 2, put)


def test_detects_request_executed_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sessions, "store_response", lambda *_args: None)
    requests = RequestRunner()
    session = requests.open()
    requests.apply(session, 1, 1, model.Put(b"key", b"value"))
    with expect_broken_rule("exactly once"):
        requests.apply(session, 1, 1, model.Put(b"key", b"value"))


def test_detects_execution_of_acknowledged_request(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = RequestRunner()
    session = requests.open()
    requests.apply(session, 1, 1, model.Put(b"key", b"value"))
    requests.apply(session, 2, 2, model.Put(b"key", b"value"))
    monkeypatch.setattr(Sessions, "admit", lambda self, item, *_: self.by_id[item.session])
    with expect_broken_rule("exactly once"):
        requests.apply(session, 1, 1, model.Put(b"key", b"value"))


def test_detects_new_request_rejected_as_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = RequestRunner()
    session = requests.open()
    requests.machine.state.sessions.by_id[session].acked_below = 9
    with expect_broken_rule("exactly once"):
        requests.apply(session, 1, 1, model.Put(b"key", b"value"))


def test_detects_revived_session() -> None:
    requests = RequestRunner()
    session = requests.open()
    saved = requests.machine.state.sessions.by_id[session]
    requests.apply(session, 0, 0, model.CloseSession())
    requests.apply(session, 1, 1, model.Put(b"key", b"value"))
    requests.machine.state.sessions.by_id[session] = saved
    with expect_broken_rule("exactly once"):
        requests.apply(session, 1, 1, model.Put(b"key", b"value"))


def test_detects_missing_response() -> None:
    payload = codec.encode_batch(
        1, [codec.RawBatchItem(1, 1, 1, Raw(codec.encode_request(model.Put(b"k", b"v"))))], versions.VERSION
    )
    with expect_broken_rule("exactly once"):
        ExactlyOnceCheck().on_applied(2, payload, [])


# --- responses --------------------------------------------------------------------------------------------------------


def test_detects_response_from_wrong_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve_all(self: Proposals, index: int, term: int, result: Any) -> None:
        waiting, self._by_index = self._by_index, {}
        for _, done in waiting.values():
            done(result, None)

    cluster = start_cluster()
    monkeypatch.setattr(Proposals, "on_applied", resolve_all)
    with expect_violation("responses", "another request"):
        cluster.commit("four", "five")


def test_detects_rejection_of_appended_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    monkeypatch.setattr(Proposals, "on_appended", lambda self, _entries: _reject(self.queued))
    cluster.propose(cluster.nodes["a"], "four")
    with expect_violation("responses", "rejects an entry that is in its log"):
        cluster.time.advance(0.1)


def test_detects_append_of_rejected_entry() -> None:
    cluster = start_cluster()
    leader = cluster.nodes["a"]
    entry = data("four")
    cluster.monitor("a").check_response(entry, None, Unavailable("no"))
    cluster.monitor("a").check_response(data("five"), None, OutcomeUnknown("who knows"))
    leader.storage.wal.append(entry, leader.storage.wal.last_index + 1, leader.term)
    with expect_violation("responses", "after definitively rejecting"):
        cluster.run_checks()


def test_detects_stale_linearizable_read(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    cluster.isolate("b")
    cluster.wait(cluster.propose(cluster.nodes["a"], "four"))
    monkeypatch.setattr(ReadIndex, "request", lambda _self, done: done(None))
    errors: list[KvError | None] = []
    cluster.nodes["b"].read_index(errors.append)
    with expect_violation("linearizable reads"):
        cluster.run_checks()
    assert errors == [None]


# --- the configuration ------------------------------------------------------------------------------------------------


def test_detects_configuration_that_differs_from_log() -> None:
    cluster = start_cluster()
    cluster.nodes["b"].peers.members = Configuration(cluster.nodes["b"].members[:2])
    with expect_violation("configuration", "its log says a b c"):
        cluster.run_checks()


def test_detects_joined_node_that_votes_under_a_name_without_its_id(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    monkeypatch.setattr(Roster, "own_view", lambda _self, config: config)
    with expect_violation("configuration", "d has joined, but votes in a? d?"):
        cluster.start("d", members=configuration("ad"))
        cluster.run_checks()


def test_detects_engine_with_wrong_voters() -> None:
    cluster = start_cluster()
    cluster.nodes["b"]._driver.engine.set_members({"a", "b"}, {"c"})
    with expect_violation("configuration", "the engine of b"):
        cluster.run_checks()


def test_detects_concurrent_membership_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_cluster()
    monkeypatch.setattr(MembershipChanges, "_is_change_blocked", lambda _self: False)
    cluster.isolate("a")
    for name in ("d", "e"):
        cluster.nodes["a"].changes.add_learner(Member(name, f"{name}:1", "", f"id-{name}", False), Outcome())
    with expect_violation("configuration", "is not committed"):
        cluster.time.advance(0.1)


def test_detects_change_of_two_voters() -> None:
    check_membership_change("a", configuration("abc"), configuration("abcd"), 5)
    with expect_broken_rule("configuration"):
        check_membership_change("a", configuration("abc"), configuration("abd"), 5)


# --- stopped nodes and final checks -----------------------------------------------------------------------------------


def test_detects_unexpected_node_failure() -> None:
    cluster = start_cluster()
    cluster.nodes["b"]._fail(InternalError("injected failure"))
    with expect_violation("node stopped", "injected failure"):
        cluster.run_checks()


def test_expected_failure_is_tolerated_until_final_check() -> None:
    cluster = start_cluster()
    cluster.machines["b"].expected_failures.add("storage_failed")
    cluster.nodes["b"]._fail_storage(OSError(errno.EIO, "Input/output error"))
    cluster.run_checks()
    with expect_violation("whole at the end", "is not participating"):
        cluster.checks.at_end()


def test_detects_member_that_believes_it_was_removed() -> None:
    cluster = start_cluster()
    cluster.nodes["b"]._fail(StartupError("this node was removed", code="removed_from_cluster"))
    with expect_violation("node stopped", "is a member"):
        cluster.run_checks()


def test_removed_node_may_stop() -> None:
    cluster = start_cluster()
    cluster.nodes["a"].changes.remove("c", response := Outcome())
    cluster.wait(response)
    cluster.until(lambda: cluster.nodes["c"].failure is not None)
    cluster.time.advance(0.5)
    cluster.checks.at_end()


def test_final_check_detects_lagging_member() -> None:
    cluster = start_cluster()
    cluster.isolate("c")
    cluster.wait(cluster.propose(cluster.nodes["a"], "four"))
    cluster.time.advance(0.1)
    with expect_violation("whole at the end", "the same entries"):
        cluster.checks.at_end()


def test_final_check_detects_missing_acknowledged_entry() -> None:
    cluster = start_cluster()
    cluster.checks.ledger.acknowledged += 1
    with expect_violation("whole at the end", "was acknowledged"):
        cluster.checks.at_end()
