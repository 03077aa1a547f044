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
from kvstore.raft.membership.roster import NON_MEMBERS_MAX, Roster, own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import Configuration
from kvstore.raft.replicas import RECONNECT_GRACE_S, SNAPSHOT_BACKOFF_S, Replicas
from kvstore.raft.timer import DELAY_MIN_S, ResettableTimer
from kvstore.raft.wire.messages import Message, ReadProbe
from kvstore.raft.wire.transport import Identity
from kvstore.system.env import Environment
from tests.kvstore.raft.fixtures import LogRecorder
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.network import FakeNetwork, VirtualTime


def environment(time: VirtualTime) -> Environment:
    return Environment(time, random.Random(1), time, FakeNetwork(time).host("a"), FaultyFiles())


# --- roster -----------------------------------------------------------------------------------------------------------


def identity(name: str, node_id: str, address: str = "") -> Identity:
    return Identity("cluster", name, node_id, address or f"{name}:1")


def create_roster(*members: Member) -> Roster:
    roster = Roster(identity("a", "id-a"))
    commit(roster, (2, 10), *members)
    return roster


def commit(roster: Roster, at: tuple[int, int], *members: Member) -> None:
    """Commit a configuration without node keys. See `test_admission.py` for configurations with keys."""
    roster.set_members(Configuration.of(members), at, Configuration.of(members), at)


def test_roster_rejects_only_known_name_with_different_node_id() -> None:
    roster = create_roster(Member("b", "b:1", "", "id-b", True), Member("c", "c:1", "", "", True))
    assert roster.check_peer(identity("b", "id-b")) is None
    assert roster.check_peer(identity("c", "whichever")) is None  # its id is not recorded yet
    assert roster.check_peer(identity("d", "id-d")) is None  # may be newer than our log
    rejection = roster.check_peer(identity("b", "another"))
    assert rejection is not None
    assert rejection[0] == "node_identity_changed"
    assert "kvstore leave b" in rejection[1]


def test_node_that_missed_replacement_accepts_new_member() -> None:
    """Otherwise it could reject the leader, which is the only node that can inform it of the replacement."""
    roster = create_roster(Member("b", "b:1", "", "id-b", True))
    replacement = identity("b", "another", "moved:1")
    for member_at, is_accepted in (
        ((0, 0), False),
        ((1, 99), False),
        ((2, 10), False),
        ((2, 11), True),
        ((3, 1), True),
    ):
        assert (roster.check_peer(msgspec.structs.replace(replacement, member_at=member_at)) is None) == is_accepted
    roster.record(msgspec.structs.replace(replacement, member_at=(2, 11)))
    assert roster.addresses() == {"b": "moved:1"}  # replies must reach the new node
    commit(roster, (3, 12), Member("b", "b:2", "", "id-b", True))
    assert roster.addresses() == {"b": "b:2"}  # a newer configuration takes precedence


def test_number_of_unknown_peers_is_bounded() -> None:
    """Without TLS, a peer can claim any name. Members and the most recent unknown peers are retained."""
    roster = create_roster(Member("b", "b:1", "", "id-b", True))
    roster.record(identity("b", "id-b", "moved:1"))
    for number in range(3 * NON_MEMBERS_MAX):
        assert roster.record(identity(f"stranger-{number}", "id"))
    addresses = roster.addresses()
    assert len(addresses) == len(roster.seen) - 1 == NON_MEMBERS_MAX + 1
    assert addresses["b"] == "moved:1"
    assert f"stranger-{3 * NON_MEMBERS_MAX - 1}" in addresses


def test_own_identity_includes_log_position_of_membership() -> None:
    roster = create_roster(Member("a", "a:1", "", "id-a", True))
    assert roster.own.member_at == (2, 10)
    commit(roster, (2, 11), Member("a", "a:1", "", "", True))
    assert roster.own.member_at == (0, 0)  # without a recorded id, the name may belong to another node
    commit(roster, (2, 12), Member("a", "a:1", "", "id-before", True))
    assert roster.own.member_at == (0, 0)


def test_record_returns_false_for_unchanged_identity() -> None:
    roster = create_roster()
    assert roster.record(identity("b", "id-b"))
    assert not roster.record(identity("b", "id-b"))
    assert roster.record(identity("b", "id-b", "moved:1"))
    assert roster.seen["b"] == Member("b", "moved:1", "", "id-b", False)


def test_node_is_dialled_at_its_last_reported_address() -> None:
    roster = create_roster(Member("a", "a:1", "", "id-a", True), Member("b", "b:1", "", "id-b", True))
    assert roster.addresses() == {"b": "b:1"}
    roster.record(identity("b", "id-b", "moved:1"))
    roster.record(identity("d", "id-d"))  # not a member yet, but it needs replies
    assert roster.addresses() == {"b": "moved:1", "d": "d:1"}
    commit(roster, (2, 11), Member("b", "new:1", "", "id-new", False))
    assert roster.addresses()["b"] == "new:1"  # "moved:1" belonged to the previous b


def test_own_identity_prefers_advertised_peer_address() -> None:
    config = RaftConfig(name="a", cluster_id="cluster", listen_address="0.0.0.0:1", client_address="x:2", members=())
    assert own_identity(config, "id-a") == Identity("cluster", "a", "id-a", "0.0.0.0:1", "x:2")
    advertised = RaftConfig(name="a", cluster_id="cluster", listen_address="0.0.0.0:1", peer_address="x:1", members=())
    assert own_identity(advertised, "id-a").peer_address == "x:1"


# --- timer ------------------------------------------------------------------------------------------------------------


def firing_times(configure: Callable[[ResettableTimer], None]) -> list[float]:
    """Configure a timer at time 0, and return the times at which it fires in the next 10 s."""
    time = VirtualTime()
    fired_at = []
    timer = ResettableTimer(environment(time), lambda: fired_at.append(time.now_s))
    configure(timer)
    time.advance(10.0)
    return fired_at


def set_to(*deadlines: float) -> Callable[[ResettableTimer], None]:
    def configure(timer: ResettableTimer) -> None:
        for deadline in deadlines:
            timer.set(deadline)

    return configure


def test_timer_fires_once_at_earliest_deadline() -> None:
    assert firing_times(set_to(3.0)) == [3.0]
    assert firing_times(set_to(3.0, 5.0)) == [3.0]
    assert firing_times(set_to(3.0, 2.0)) == [2.0]
    assert firing_times(set_to(3.0, math.inf)) == [3.0]
    assert firing_times(set_to(math.inf, 3.0)) == [3.0]


def test_unset_or_cancelled_timer_does_not_fire() -> None:
    assert firing_times(set_to()) == firing_times(set_to(math.inf)) == []

    def set_and_cancel(timer: ResettableTimer) -> None:
        timer.set(3.0)
        timer.cancel()

    assert firing_times(set_and_cancel) == []


def test_overdue_timer_waits_for_minimum_delay() -> None:
    assert firing_times(set_to(-1.0)) == [DELAY_MIN_S]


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
        self.disconnected: set[str] = set()

    def connected(self, peer: str) -> bool:
        return peer not in self.disconnected


class FakeSnapshots:
    """Records snapshot transfers. The test completes the latest by calling `finish`."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.cancelled: list[str] = []
        self.finish: Callable[[KvError | None, Checkpoint | None], None]

    def send(self, peer: str, done: Callable[[KvError | None, Checkpoint | None], None]) -> None:
        self.started.append(peer)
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
        self.sent: list[tuple[str, Message]] = []
        self.replicas = Replicas(
            self.engine,
            environment(self.time),
            self.transport,
            self.snapshots,
            lambda peer, message: self.sent.append((peer, message)),
            lambda: None,
            LogRecorder(),
            heartbeat_s=0.1,
        )
        self.replicas.update_connected("b")

    def step(self) -> None:
        """Run one iteration. Like the engine, request a snapshot only if the peer is marked as connected."""
        if "b" in self.engine.connected:
            self.replicas.schedule_snapshot("b")
        self.replicas.step(self.time.now_s)

    def with_failed_snapshot(self) -> World:
        self.step()
        self.snapshots.finish(Unavailable("the disk is full", code="unavailable"), None)
        return self


def test_failed_snapshot_is_retried_after_backoff() -> None:
    world = World().with_failed_snapshot()
    while world.time.now_s < SNAPSHOT_BACKOFF_S - 0.1:
        world.step()
        assert "b" not in world.engine.connected
        world.time.advance(0.1)
    assert world.snapshots.started == ["b"]
    assert len(world.sent) >= SNAPSHOT_BACKOFF_S / 0.1 - 5  # keep-alive probes
    assert set(world.sent) == {("b", ReadProbe(1, 0))}
    world.time.advance(0.2)
    world.step()
    assert world.snapshots.started == ["b", "b"]


def test_declined_snapshot_raises_no_alarm_and_retries_on_reconnect() -> None:
    world = World()
    world.step()
    world.snapshots.finish(Refused("another voter is sending one", code="snapshot_declined"), None)
    world.step()
    assert (world.snapshots.started, world.replicas.alarms) == (["b"], ())
    world.replicas.peer_down("b")
    world.replicas.peer_up("b")
    world.step()
    assert world.snapshots.started == ["b", "b"]


def test_cancelled_snapshot_is_retried_immediately() -> None:
    """Otherwise a leader that is quickly re-elected would keep its peer waiting needlessly."""
    world = World()
    world.step()
    world.snapshots.finish(Unavailable("the snapshot was cancelled", code="closed"), None)
    world.step()
    assert world.snapshots.started == ["b", "b"]


def test_peer_stays_scheduled_during_backoff() -> None:
    world = World().with_failed_snapshot()
    world.step()
    assert world.snapshots.started == ["b"]
    assert world.replicas.due is not None
    world.replicas.peer_up("b")  # reconnecting does not end the backoff
    assert "b" not in world.engine.connected


def test_successful_snapshot_resets_backoff() -> None:
    world = World().with_failed_snapshot()
    world.time.advance(SNAPSHOT_BACKOFF_S)
    world.step()
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    assert world.engine.next == {"b": 51}
    assert world.engine.connected == {"b"}
    assert world.replicas.due is None
    world.step()
    assert world.snapshots.started == ["b", "b", "b"]  # no delay this time


def test_log_is_retained_until_snapshot_recipient_catches_up() -> None:
    world = World()
    assert world.replicas.lowest_needed(90) == 90
    world.step()
    assert world.replicas.lowest_needed(90) == 0
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    assert world.replicas.lowest_needed(90) == 50, "entries after the snapshot should be retained"
    world.engine.match["b"] = 60
    assert world.replicas.lowest_needed(90) == 60
    world.engine.match["b"] = 110
    assert world.replicas.lowest_needed(110) == 110
    world.engine.match["b"] = 0  # no longer tracked, because it has caught up
    assert world.replicas.lowest_needed(120) == 120


@pytest.mark.parametrize("scenario", ["disconnected", "removed", "leadership lost", "needs another snapshot"])
def test_log_is_not_retained_for_peer_that_cannot_catch_up(scenario: str) -> None:
    world = World()
    world.step()
    world.snapshots.finish(None, Checkpoint(50, 1, b""))
    if scenario == "disconnected":
        world.transport.disconnected.add("b")
        world.time.advance(RECONNECT_GRACE_S - 1)
        assert world.replicas.lowest_needed(90) == 50, "the log should be retained during the grace period"
        world.time.advance(2)
    elif scenario == "removed":
        world.replicas.set_members({"c"})
    elif scenario == "leadership lost":
        world.replicas.leadership_lost()
    else:  # the next snapshot fails
        world.step()
        world.snapshots.finish(Unavailable("the disk is full", code="unavailable"), None)
    assert world.replicas.lowest_needed(90) == 90


def test_removing_member_clears_its_backoff() -> None:
    world = World().with_failed_snapshot()
    world.step()
    world.replicas.set_members({"c"})
    assert world.replicas.due is None
    world.replicas.set_members({"b", "c"})
    world.replicas.update_connected("b")
    world.step()
    assert world.snapshots.started == ["b", "b"]


def test_snapshot_for_removed_member_is_cancelled() -> None:
    world = World()
    world.step()
    world.replicas.set_members({"c"})
    assert world.snapshots.cancelled == ["b"]
