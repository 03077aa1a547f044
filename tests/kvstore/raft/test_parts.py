"""Unit tests of `Roster`, `ResettableTimer` and `Replicas`."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from types import SimpleNamespace

import msgspec
import pytest

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.membership.roster import UNKNOWN_MAX, Roster, own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import Configuration
from kvstore.raft.replicas import RECONNECT_GRACE_S, RETRY_S, Replicas
from kvstore.raft.timer import DELAY_MIN_S, ResettableTimer
from kvstore.raft.wire.messages import Message, ReadProbe
from kvstore.raft.wire.transport import Identity
from kvstore.system.env import Environment
from tests.kvstore.raft.fixtures import Lines
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime


def environment(time: VirtualTime) -> Environment:
    return Environment(time, random.Random(1), time, FakeNetwork(time).host("a"), FaultyFiles())


# --- roster -----------------------------------------------------------------------------------------------------------


def identity(name: str, node_id: str, address: str = "") -> Identity:
    return Identity("cluster", name, node_id, address or f"{name}:1")


def roster(*members: Member) -> Roster:
    made = Roster(identity("a", "id-a"))
    commit(made, (2, 10), *members)
    return made


def commit(known: Roster, at: tuple[int, int], *members: Member) -> None:
    """Commit a configuration without node keys. See `test_admission.py` for configurations with keys."""
    known.set_members(Configuration.of(members), at, Configuration.of(members), at)


def test_only_a_known_name_with_another_node_id_is_refused() -> None:
    known = roster(Member("b", "b:1", "", "id-b", True), Member("c", "c:1", "", "", True))
    assert known.check_peer(identity("b", "id-b")) is None
    assert known.check_peer(identity("c", "whichever")) is None  # its id is not recorded yet
    assert known.check_peer(identity("d", "id-d")) is None  # may be newer than our log
    refusal = known.check_peer(identity("b", "another"))
    assert refusal is not None
    assert refusal[0] == "node_identity_changed"
    assert "kvstore leave b" in refusal[1]


def test_a_node_that_missed_a_replacement_accepts_the_new_member() -> None:
    """Otherwise it could reject the leader, which is the only node that can inform it of the replacement."""
    known = roster(Member("b", "b:1", "", "id-b", True))
    replaced = identity("b", "another", "moved:1")
    for member_at, is_let_in in (((0, 0), False), ((1, 99), False), ((2, 10), False), ((2, 11), True), ((3, 1), True)):
        assert (known.check_peer(msgspec.structs.replace(replaced, member_at=member_at)) is None) == is_let_in
    known.record(msgspec.structs.replace(replaced, member_at=(2, 11)))
    assert known.addresses() == {"b": "moved:1"}  # replies must reach the new node
    commit(known, (3, 12), Member("b", "b:2", "", "id-b", True))
    assert known.addresses() == {"b": "b:2"}  # a newer configuration takes precedence


def test_strangers_cannot_fill_the_memory() -> None:
    """Without TLS, a peer can claim any name. Members and the most recent unknown peers are retained."""
    known = roster(Member("b", "b:1", "", "id-b", True))
    known.record(identity("b", "id-b", "moved:1"))
    for number in range(3 * UNKNOWN_MAX):
        assert known.record(identity(f"stranger-{number}", "id"))
    addresses = known.addresses()
    assert len(addresses) == len(known.seen) - 1 == UNKNOWN_MAX + 1
    assert addresses["b"] == "moved:1"
    assert f"stranger-{3 * UNKNOWN_MAX - 1}" in addresses


def test_a_node_says_where_in_the_log_it_became_a_member() -> None:
    known = roster(Member("a", "a:1", "", "id-a", True))
    assert known.own.member_at == (2, 10)
    commit(known, (2, 11), Member("a", "a:1", "", "", True))
    assert known.own.member_at == (0, 0)  # without a recorded id, the name may belong to another node
    commit(known, (2, 12), Member("a", "a:1", "", "id-before", True))
    assert known.own.member_at == (0, 0)


def test_a_repeated_identity_is_not_news() -> None:
    known = roster()
    assert known.record(identity("b", "id-b"))
    assert not known.record(identity("b", "id-b"))
    assert known.record(identity("b", "id-b", "moved:1"))
    assert known.seen["b"] == Member("b", "moved:1", "", "id-b", False)


def test_a_node_is_dialled_at_its_last_reported_address() -> None:
    known = roster(Member("a", "a:1", "", "id-a", True), Member("b", "b:1", "", "id-b", True))
    assert known.addresses() == {"b": "b:1"}
    known.record(identity("b", "id-b", "moved:1"))
    known.record(identity("d", "id-d"))  # not a member yet, but it needs replies
    assert known.addresses() == {"b": "moved:1", "d": "d:1"}
    commit(known, (2, 11), Member("b", "new:1", "", "id-new", False))
    assert known.addresses()["b"] == "new:1"  # "moved:1" belonged to the previous b


def test_a_node_reports_the_address_at_which_others_reach_it() -> None:
    config = RaftConfig(name="a", cluster_id="cluster", listen_address="0.0.0.0:1", client_address="x:2", members=())
    assert own_identity(config, "id-a") == Identity("cluster", "a", "id-a", "0.0.0.0:1", "x:2")
    reached = RaftConfig(name="a", cluster_id="cluster", listen_address="0.0.0.0:1", peer_address="x:1", members=())
    assert own_identity(reached, "id-a").peer_address == "x:1"


# --- timer ------------------------------------------------------------------------------------------------------------


def woken_at(set_all: Callable[[ResettableTimer], None]) -> list[float]:
    """Configure a timer at time 0, and return the times at which it fires in the next 10 s."""
    time, rung = VirtualTime(), []
    timer = ResettableTimer(environment(time), lambda: rung.append(time.now_s))
    set_all(timer)
    time.advance(10.0)
    return rung


def set_to(*dues: float) -> Callable[[ResettableTimer], None]:
    def set_all(timer: ResettableTimer) -> None:
        for due in dues:
            timer.set(due)

    return set_all


def test_an_alarm_rings_once_at_the_earliest_moment() -> None:
    assert woken_at(set_to(3.0)) == [3.0]
    assert woken_at(set_to(3.0, 5.0)) == [3.0]
    assert woken_at(set_to(3.0, 2.0)) == [2.0]
    assert woken_at(set_to(3.0, math.inf)) == [3.0]
    assert woken_at(set_to(math.inf, 3.0)) == [3.0]


def test_a_cancelled_or_distant_alarm_does_not_ring() -> None:
    assert woken_at(set_to()) == woken_at(set_to(math.inf)) == []

    def cancelled(timer: ResettableTimer) -> None:
        timer.set(3.0)
        timer.cancel()

    assert woken_at(cancelled) == []


def test_an_overdue_alarm_does_not_spin() -> None:
    assert woken_at(set_to(-1.0)) == [DELAY_MIN_S]


# --- replicas ---------------------------------------------------------------------------------------------------------


class FakeEngine:
    term = 1
    is_leader = True

    def __init__(self) -> None:
        self.next: dict[str, int] = {}
        self.match: dict[str, int] = {}
        self.connected: set[str] = set()
        self.wal = SimpleNamespace(first_index=40, last_index=200, entries=(), bytes_from=lambda _index: 0)

    def match_index(self, peer: str) -> int:
        return self.match.get(peer, 0)

    def next_index(self, peer: str) -> int:
        return self.next.get(peer, 1)

    def set_next_index(self, peer: str, index: int) -> None:
        self.next[peer] = index

    def set_connected(self, peer: str, connected: bool) -> None:
        if connected:
            self.connected.add(peer)
        else:
            self.connected.discard(peer)


class FakeTransport:
    def __init__(self) -> None:
        self.gone: set[str] = set()

    def connected(self, peer: str) -> bool:
        return peer not in self.gone


class FakeSnapshots:
    """Records snapshot transfers. The test completes the latest by calling `finish`."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.cancelled: list[str] = []
        self.finish: Callable[[KvError | None, Checkpoint | None], None]

    def send(self, peer: str, done: Callable[[KvError | None, Checkpoint | None], None]) -> None:
        self.begun.append(peer)
        self.finish = done

    def offer_to(self, peer: str) -> None:
        """Return None, which means that the snapshot is still being written."""

    def cancel(self, peer: str) -> None:
        self.cancelled.append(peer)

    def cancel_all(self) -> None:
        """Do nothing, because no transfer is in flight when these tests call it."""


class World:
    """A leader's `Replicas`, with a single peer b that needs a snapshot."""

    def __init__(self) -> None:
        self.time = VirtualTime()
        self.engine = FakeEngine()
        self.transport = FakeTransport()
        self.snapshots = FakeSnapshots()
        self.said: list[tuple[str, Message]] = []
        self.replicas = Replicas(
            self.engine,
            environment(self.time),
            self.transport,
            self.snapshots,
            lambda peer, message: self.said.append((peer, message)),
            lambda: None,
            Lines(),
            heartbeat_s=0.1,
        )
        self.replicas.update_connected("b")

    def ask(self) -> None:
        """Run one iteration. Like the engine, request a snapshot only if the peer is marked as connected."""
        if "b" in self.engine.connected:
            self.replicas.schedule_snapshot("b")
        self.replicas.step(self.time.now_s)

    def refused(self) -> World:
        self.ask()
        self.snapshots.finish(Unavailable("the disk is full", code="unavailable"), None)
        return self


def test_a_refused_snapshot_is_begun_again_after_a_pause() -> None:
    world = World().refused()
    while world.time.now_s < RETRY_S - 0.1:
        world.ask()
        assert "b" not in world.engine.connected
        world.time.advance(0.1)
    assert world.snapshots.begun == ["b"]
    assert len(world.said) >= RETRY_S / 0.1 - 5  # keep-alive probes
    assert set(world.said) == {("b", ReadProbe(1, 0))}
    world.time.advance(0.2)
    world.ask()
    assert world.snapshots.begun == ["b", "b"]


def test_a_declined_snapshot_raises_no_alarm_and_its_pause_ends_with_the_repair() -> None:
    world = World()
    world.ask()
    world.snapshots.finish(Refused("another voter is sending one", code="snapshot_declined"), None)
    world.ask()
    assert (world.snapshots.begun, world.replicas.alarms) == (["b"], ())
    world.replicas.peer_down("b")
    world.replicas.peer_up("b")
    world.ask()
    assert world.snapshots.begun == ["b", "b"]


def test_a_snapshot_that_this_node_cancelled_is_begun_again_at_once() -> None:
    """Otherwise a leader that is quickly re-elected would keep its peer waiting needlessly."""
    world = World()
    world.ask()
    world.snapshots.finish(Unavailable("the snapshot was cancelled", code="closed"), None)
    world.ask()
    assert world.snapshots.begun == ["b", "b"]


def test_a_peer_that_waits_for_its_pause_to_end_stays_due() -> None:
    world = World().refused()
    world.ask()
    assert world.snapshots.begun == ["b"]
    assert world.replicas.due is not None
    world.replicas.peer_up("b")  # reconnecting does not end the backoff
    assert "b" not in world.engine.connected


def test_a_snapshot_that_arrived_ends_the_pauses() -> None:
    world = World().refused()
    world.time.advance(RETRY_S)
    world.ask()
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    assert world.engine.next == {"b": 51}
    assert world.engine.connected == {"b"}
    assert world.replicas.due is None
    world.ask()
    assert world.snapshots.begun == ["b", "b", "b"]  # no delay this time


def test_the_log_is_kept_for_a_peer_that_receives_a_snapshot() -> None:
    world = World()
    assert world.replicas.lowest_needed(90) == 90
    world.ask()
    assert world.replicas.lowest_needed(90) == 0
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    assert world.replicas.lowest_needed(90) == 50, "entries after the snapshot should be retained"
    world.engine.match["b"] = 60
    assert world.replicas.lowest_needed(90) == 60
    world.engine.match["b"] = 110
    assert world.replicas.lowest_needed(110) == 110
    world.engine.match["b"] = 0  # no longer tracked, because it has caught up
    assert world.replicas.lowest_needed(120) == 120


@pytest.mark.parametrize("scenario", ["away", "removed", "leadership lost", "needs another snapshot"])
def test_the_log_is_not_kept_for_a_peer_that_does_not_follow(how: str) -> None:
    world = World()
    world.ask()
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    if how == "away":
        world.transport.gone.add("b")
        world.time.advance(RECONNECT_GRACE_S - 1)
        assert world.replicas.lowest_needed(90) == 50, "the log should be retained during the grace period"
        world.time.advance(2)
    elif how == "removed":
        world.replicas.set_members({"c"})
    elif how == "leadership lost":
        world.replicas.leadership_lost()
    else:  # the next snapshot fails
        world.ask()
        world.snapshots.finish(Unavailable("the disk is full", code="unavailable"), None)
    assert world.replicas.lowest_needed(90) == 90


def test_the_pause_of_a_removed_member_is_forgotten() -> None:
    world = World().refused()
    world.ask()
    world.replicas.set_members({"c"})
    assert world.replicas.due is None
    world.replicas.set_members({"b", "c"})
    world.replicas.update_connected("b")
    world.ask()
    assert world.snapshots.begun == ["b", "b"]


def test_the_snapshot_for_a_removed_member_is_cancelled() -> None:
    world = World()
    world.ask()
    world.replicas.set_members({"c"})
    assert world.snapshots.cancelled == ["b"]
