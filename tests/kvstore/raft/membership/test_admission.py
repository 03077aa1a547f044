"""Peer admission: only members take part in consensus, a node that was offline accepts new voters on proof of their
admission, and no message can exhaust the range of terms.

An attacker is a transport that claims an arbitrary identity. A former member also has its real key and admission chain.
"""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.embedded import LibraryLog
from kvstore.protocol.errors import StartupError
from kvstore.protocol.model import Checkpoint
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership import proofs
from kvstore.raft.model.members import MEMBERS_MAX, Configuration
from kvstore.raft.node import RaftNode
from kvstore.raft.wire import messages
from kvstore.raft.wire.connection import HANDSHAKE_BYTES_MAX, Hello
from kvstore.raft.wire.messages import AppendEntries, Message, PreVoteReply, ReadProbe, RequestVote, TermNotice
from kvstore.raft.wire.transport import Identity, Purpose, Transport
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer
from tests.kvstore.raft.fixtures import NOOP, NullPeerHandler, configuration, data
from tests.kvstore.raft.membership.changes import add_learner, has_caught_up, promote, remove, start_cluster
from tests.support.fakes.network import run

HUGE_LOG_POSITION = (1 << 61, 1 << 61)
ATTACKER_KEY = proofs.NodeKey(bytes(32))


class Attacker(NullPeerHandler):
    """Connects to `victim` from the host `evil`, signs with `key`, and records everything that it receives."""

    def __init__(self, cluster: Cluster, victim: str, identity: Identity, key: proofs.NodeKey) -> None:
        self.cluster = cluster
        self.victim = victim
        self.inbox: list[bytes] = []
        identity = replace(identity, peer_address="evil:1", key=key.public)
        self.transport = Transport(cluster.environment("evil"), identity, "evil:1", self, self, LibraryLog())
        self.transport.identity_for = lambda to: key.sign_identity(identity, to)
        run(self.transport.start())
        self.transport.set_peers({victim: f"{victim}:1"})

    def attack(self, *extra_messages: Message) -> None:
        """Send an append that matches the victim's log, a vote request, a read probe and `extra_messages`."""
        wal = self.cluster.wal(self.victim)
        term = wal.term + 7
        index = wal.last_index
        last_term = wal.last_term
        append = AppendEntries(term, index + 1, index, last_term, ((term, data("forged")),))
        for message in (
            append,
            RequestVote(term, *HUGE_LOG_POSITION, transfer=True),
            ReadProbe(term, 1),
            *extra_messages,
        ):
            self.cluster.time.advance(0.2)
            self.transport.send(self.victim, messages.encode(message))
        self.cluster.time.advance(0.2)
        self.transport.stop()

    def received(self, name: str, body: bytes) -> None:
        self.inbox.append(body)


def steal_credentials(node: RaftNode) -> tuple[Identity, proofs.NodeKey]:
    assert node.peers._key is not None
    return node.peers.roster.own, node.peers._key


def assert_rejected(cluster: Cluster, victim: str, identity: Identity, key: proofs.NodeKey) -> None:
    node = cluster.nodes[victim]
    before = node.term, node.status().last_index, node.peers.roster.addresses()
    rejections_before = node.peers.transport.refused.total()
    attacker = Attacker(cluster, victim, identity, key)
    attacker.attack(TermNotice((1 << 62) - 1))
    assert (node.term, node.status().last_index, node.peers.roster.addresses()) == before
    assert node.peers.transport.refused.total() > rejections_before
    assert not attacker.inbox


def join(cluster: Cluster, leader: RaftNode, name: str, *, as_voter: bool = True) -> RaftNode:
    (node,) = cluster.start(name, members=Configuration(leader.members))
    add_learner(cluster, leader, name)
    cluster.time.advance(0.3)
    if as_voter:
        promote(cluster, leader, name)
    cluster.until(lambda: has_caught_up(node, leader))
    return node


# --- outsiders and former members -------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", ["a", "b"])
@pytest.mark.parametrize("is_isolated", [False, True])
def test_node_that_was_never_admitted_cannot_connect(victim: str, is_isolated: bool) -> None:
    """The attacker knows every member's id, public key and admission chain, but no private key."""
    cluster, leader = start_cluster()
    member_identity = join(cluster, leader, "d").peers.roster.own
    if is_isolated:
        cluster.isolate(victim)
        cluster.time.advance(3.0)
    self_signed = ATTACKER_KEY.admit("cluster", ATTACKER_KEY.public, 99)
    forged_signer = replace(self_signed, signer=leader.peers.roster.own.key)
    for identity in (
        Identity("cluster", "x", "id"),
        Identity("cluster", "x", "id", member_at=HUGE_LOG_POSITION),
        Identity("cluster", "x", "id", member_at=HUGE_LOG_POSITION, admissions=(self_signed,)),
        Identity("cluster", "x", "id", member_at=HUGE_LOG_POSITION, admissions=(forged_signer,)),
        Identity("cluster", "c", "another", member_at=HUGE_LOG_POSITION, admissions=member_identity.admissions),
        cluster.nodes["c"].peers.roster.own,
    ):
        assert_rejected(cluster, victim, identity, ATTACKER_KEY)


def test_handshake_cannot_be_replayed_to_another_node() -> None:
    cluster, leader = start_cluster()
    assert cluster.nodes["b"].peers.check_peer(leader.peers._identity_for("b")) is None
    assert cluster.nodes["b"].peers.check_peer(leader.peers._identity_for("c")) is not None
    assert (
        cluster.nodes["b"].peers.check_peer(replace(leader.peers._identity_for("b"), peer_address="evil:1")) is not None
    )


@pytest.mark.parametrize("has_restarted", [False, True])
def test_removed_member_cannot_connect(has_restarted: bool) -> None:
    """As a former leader it has signed valid admissions. The victim must remember the removal across a restart."""
    cluster, leader = start_cluster()
    identity, key = steal_credentials(join(cluster, leader, "d"))
    join(cluster, cluster.make_leader("d"), "e")
    remove(cluster, cluster.make_leader("a"), "d")
    cluster.until(lambda: cluster.nodes["d"].status().role == "removed")
    cluster.time.advance(0.3)
    cluster.isolate("b")
    if has_restarted:
        cluster.crash("b")
        cluster.start("b")
    cluster.time.advance(3.0)
    readmission_chain = (*identity.admissions, key.admit("cluster", key.public, 99))
    accomplice_chain = (*identity.admissions, key.admit("cluster", ATTACKER_KEY.public, 99))
    assert_rejected(cluster, "b", identity, key)
    assert_rejected(cluster, "b", replace(identity, member_at=HUGE_LOG_POSITION, admissions=readmission_chain), key)
    assert_rejected(
        cluster,
        "b",
        Identity("cluster", "x", "id", member_at=HUGE_LOG_POSITION, admissions=accomplice_chain),
        ATTACKER_KEY,
    )


def test_removed_member_cannot_use_existing_connections() -> None:
    cluster, leader = start_cluster()
    identity, key = steal_credentials(cluster.nodes["c"])
    cluster.crash("c")
    attacker = Attacker(cluster, "b", identity, key)
    cluster.until(lambda: attacker.transport.connected("b"))
    term = leader.term
    remove(cluster, leader, "c")
    attacker.attack(TermNotice(term + 1))
    cluster.commit("after")
    assert leader.term == term
    assert b"forged" not in cluster.machine("b").payloads


def test_learner_cannot_act_as_leader() -> None:
    cluster, leader = start_cluster()
    identity, key = steal_credentials(join(cluster, leader, "d", as_voter=False))
    cluster.crash("d")
    cluster.isolate("b")
    cluster.time.advance(3.0)
    victim = cluster.nodes["b"]
    before = victim.status()
    Attacker(cluster, "b", identity, key).attack(PreVoteReply(victim.term, victim.term + 1, False, removed=True))
    after = victim.status()
    assert (after.term, after.last_index, after.role) == (before.term, before.last_index, before.role)
    assert after.dropped["not_allowed"] == 4
    assert victim.snapshots.receiver.handler.snapshot_offered("d", Checkpoint(1000, victim.term, b"")) is not None
    assert victim.snapshots.receiver.handler.snapshot_offered("a", Checkpoint(1000, victim.term, b"")) is None


def test_keyless_cluster_with_leader_ignores_non_members() -> None:
    """c runs an older version, so no keys are recorded."""
    cluster = Cluster()
    cluster.start("a", "b")
    ScriptedPeer(cluster, "c", "a", "b")
    cluster.commit("before")
    term = cluster.elect().term
    for victim in "ab":
        Attacker(cluster, victim, Identity("cluster", "x", "id", member_at=HUGE_LOG_POSITION), ATTACKER_KEY).attack(
            TermNotice(term + 1)
        )
        assert not cluster.nodes[victim].peers.members.credentials
    cluster.commit("after")
    assert (cluster.elect().term, cluster.machine("b").payloads) == (term, [b"before", b"after"])


# --- nodes that were offline ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_node_catches_up_after_all_others_were_replaced_twice(needs_snapshot: bool) -> None:
    cluster, leader = start_cluster()
    cluster.crash("c")
    for new, old in zip("defg", "abde", strict=True):
        join(cluster, leader, new)
        leader = cluster.make_leader(new)
        remove(cluster, leader, old)
        cluster.crash(old)
    if needs_snapshot:
        cluster.commit(*range(20))
        cluster.wal("g").drop_before(leader.machine.flush(), 0)
    (rejoining,) = cluster.start("c")
    cluster.until(lambda: has_caught_up(rejoining, leader), within_s=30.0)
    assert cluster.has_logged("c", "installing a snapshot") == needs_snapshot
    assert [member.name for member in rejoining.members] == ["c", "f", "g"]


def test_node_joins_cluster_recovered_from_non_founding_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """While catching up, the new node replays the original cluster's node keys, which cannot verify the admission chain
    of any current member."""
    monkeypatch.setattr("kvstore.raft.engine.APPEND_BYTES_MAX", 4096)
    monkeypatch.setattr("kvstore.raft.wire.outbox.PEER_ITERATION_BYTES_MAX", 8192)
    cluster, leader = start_cluster()
    cluster.commit(*["x" * 1000] * 30)  # more than is sent in one iteration
    survivor = join(cluster, leader, "d").members[-1]
    for name in "abcd":
        cluster.crash(name)
    cluster.cluster_id = "recovered"  # the same steps as in `kvstore recover`
    wal = Wal.open(cluster.disk("d"), "/data/wal", node_id="")
    wal.set_term(wal.term + 1, None)
    wal.append(Configuration((survivor,)).entry(), wal.last_index + 1, wal.term)
    wal.close()
    cluster.start("d")
    cluster.commit("recovered")
    join(cluster, cluster.elect(), "e")


def test_node_that_missed_promotion_follows_new_voter() -> None:
    """Their connection predates the promotion, so its handshake carried no proof of it."""
    cluster, leader = start_cluster()
    new_node = join(cluster, leader, "d", as_voter=False)
    cluster.network.cut("a", "c")
    cluster.network.cut("b", "c")
    promote(cluster, leader, "d")
    leader.transfer("d", lambda _error: None)
    cluster.until(lambda: new_node.is_leader and has_caught_up(cluster.nodes["c"], new_node))


def test_founder_removed_before_first_start_learns_of_removal() -> None:
    cluster = Cluster()
    cluster.start("a", "b")
    cluster.time.advance(3.0)
    remove(cluster, cluster.elect(), "c")
    cluster.commit("after")
    (late_node,) = cluster.start("c")
    cluster.until(lambda: late_node.status().role == "removed")


def test_longest_chain_fits_into_handshake() -> None:
    chain = (ATTACKER_KEY.admit("cluster", ATTACKER_KEY.public, 1 << 40),) * proofs.CHAIN_LENGTH_MAX
    address = "h" * 253 + ":65535"
    identity = Identity(
        "c" * 32, "n" * 64, "i" * 16, address, address, HUGE_LOG_POSITION, founders=("i" * 16,) * MEMBERS_MAX
    )
    identity = ATTACKER_KEY.sign_identity(replace(identity, key=ATTACKER_KEY.public, admissions=chain), "n")
    assert len(msgspec.msgpack.encode(Hello(identity, "n" * 64, Purpose.RELAY))) < HANDSHAKE_BYTES_MAX - 8


@pytest.mark.parametrize("is_damaged", [False, True])
def test_node_does_not_start_without_its_key(is_damaged: bool) -> None:
    cluster, _ = start_cluster()
    cluster.crash("b")
    if is_damaged:
        cluster.disk("b").replace("/data/KEY", b"short")
    else:
        cluster.disk("b").remove("/data/KEY")
    with pytest.raises(StartupError, match="/data/KEY is damaged, or does not match"):
        cluster.start("b")


# --- terms and indexes ------------------------------------------------------------------------------------------------


def test_malicious_voter_cannot_exhaust_terms() -> None:
    """Elections still succeed after each huge term, including after a restart, and a lagging node catches up."""
    cluster, leader = start_cluster()
    join(cluster, leader, "d")
    join(cluster, leader, "e")
    identity, key = steal_credentials(cluster.nodes["e"])
    cluster.crash("d")
    cluster.crash("e")
    for term in ((1 << 62) - 1, messages.term_max(cluster.time.wall_ms()), messages.NUMBER_MAX - 1):
        attacker = Attacker(cluster, "b", identity, key)
        cluster.until(lambda: attacker.transport.connected("b"))  # noqa: B023
        attacker.transport.send("b", messages.encode(TermNotice(term)))
        cluster.time.advance(0.5)
        attacker.transport.stop()
        cluster.commit(term)
    assert cluster.nodes["b"].status().dropped["term_too_high"] == 1
    cluster.start("d")
    cluster.crash_and_compact_others("a")
    for name in "bcd":
        cluster.crash(name)
    cluster.start("a", "b", "c", "d")
    cluster.commit("after a restart")
    assert 1 << 62 < cluster.elect().term <= messages.term_max(cluster.time.wall_ms())


def test_logs_at_max_term_of_older_version_can_elect_leader() -> None:
    cluster = Cluster()
    for name in "ab":
        cluster.prepare_log(name, [(NOOP, 1, 0), (NOOP, 2, (1 << 62) - 1)])
    cluster.start("a", "b", "c", members=configuration("abc"))
    cluster.commit("works")


def test_snapshot_with_excessive_index_or_term_is_rejected() -> None:
    cluster, _ = start_cluster()
    for index, term in ((1 << 47, 1), (1000, messages.NUMBER_MAX - 1)):
        assert (
            cluster.nodes["b"].snapshots.receiver.handler.snapshot_offered("a", Checkpoint(index, term, b""))
            is not None
        )
