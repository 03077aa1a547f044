"""Tests of the liveness and false alarm checks, using scripted faults."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

import pytest

from kvstore.protocol.errors import KvError
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.repair import RECONNECT_TIMEOUT_S, REQUEST_TIMEOUT_MIN_S, Repair
from kvstore.raft.wire import messages
from tests.campaigns.simulation.checks.progress import (
    CATCH_UP_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
    WATCH_TIMEOUT_S,
    WRITE_TIMEOUT_S,
)
from tests.campaigns.simulation.cluster import world as world_module
from tests.campaigns.simulation.cluster.machine import Machine
from tests.campaigns.simulation.cluster.world import World, run
from tests.campaigns.simulation.faults import lost_tails
from tests.campaigns.simulation.faults.nemesis import Nemesis
from tests.campaigns.simulation.report.outcome import Options, Outcome

pytestmark = pytest.mark.slow

FaultScript = Callable[[World, Machine, Machine, Machine], Awaitable[None]]
Simulate = Callable[..., Outcome]


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Simulate:
    """Return a function that runs `script(world, leader, *followers)` against three nearly idle nodes."""

    async def skip(*_arguments: object) -> None:
        """Skip the final leadership transfer to save time."""

    monkeypatch.setattr(world_module, "check_final_transfer", skip)
    monkeypatch.setattr(world_module, "WORKERS", 1)
    monkeypatch.setattr(world_module, "STEP_DELAY_S", 2.0)
    monkeypatch.setattr(world_module, "OPERATIONS_PER_S", 0.0)

    def run_script(script: FaultScript, duration_s: float, mutant: str = "") -> Outcome:
        async def scripted_run(nemesis: Nemesis) -> None:
            await asyncio.sleep(1.0)
            world = nemesis.world
            leader = nemesis.world.leader()
            assert leader is not None
            await script(world, leader, *(machine for machine in world.machines.values() if machine is not leader))

        monkeypatch.setattr(Nemesis, "_run", scripted_run)
        return run(Options(seed=1, duration_s=1.0 + duration_s, mutant=mutant, aim="stalled disks"))

    return run_script


async def hang_leader_disk(world: World, leader: Machine, *_followers: Machine) -> None:
    world.nemesis._stall_disk(leader, "stalled leader", WRITE_TIMEOUT_S + 3.0, math.inf, is_gradual=True)


def test_leader_with_hung_disk_must_step_down(simulate: Simulate) -> None:
    outcome = simulate(hang_leader_disk, WRITE_TIMEOUT_S + 2.0)
    assert outcome.violation == ""
    assert outcome.counts.judged_degraded_s > WRITE_TIMEOUT_S
    assert (
        simulate(hang_leader_disk, WRITE_TIMEOUT_S + 2.0, "no_step_down_on_disk_stall").rule == "writes during faults"
    )


def test_writes_are_not_required_without_a_connected_majority(simulate: Simulate) -> None:
    async def break_majority(world: World, leader: Machine, follower: Machine, other: Machine) -> None:
        follower.kill()
        world.network.cut(other.name, leader.name, one_way=True)

    outcome = simulate(break_majority, WRITE_TIMEOUT_S + 2.0)
    assert outcome.violation == ""
    assert outcome.counts.judged_s < 1.5  # the time before the script


def test_watch_must_leave_a_lagging_follower(simulate: Simulate) -> None:
    async def lag(world: World, *_machines: Machine) -> None:
        world.nemesis._lag_follower()

    assert simulate(lag, 2 * WATCH_TIMEOUT_S).violation == ""
    assert simulate(lag, 2 * WATCH_TIMEOUT_S, "lagging_node_keeps_its_watches").rule == "watches during faults"


@pytest.mark.parametrize("kind", ["read", "watch"])
def test_detects_unanswered_request(simulate: Simulate, kind: str) -> None:
    async def ignore_requests(_world: World, _leader: Machine, follower: Machine, _other: Machine) -> None:
        setattr(follower.node._dispatcher, f"_{kind}", lambda *_arguments: None)

    outcome = simulate(ignore_requests, RESPONSE_TIMEOUT_S + 3.0)
    assert outcome.rule == "every node responds"
    assert f"has not responded to a {kind}" in outcome.violation


def test_partitioned_node_responds_and_frozen_node_need_not(simulate: Simulate) -> None:
    async def script(world: World, leader: Machine, frozen: Machine, partitioned: Machine) -> None:
        frozen.block(RESPONSE_TIMEOUT_S + 3.0)
        world.network.cut(leader.name, partitioned.name)

    assert simulate(script, RESPONSE_TIMEOUT_S + 4.0).violation == ""


async def roll_back(world: World, _leader: Machine, follower: Machine, _other: Machine) -> None:
    copy = follower.files.copy()
    await asyncio.sleep(1.0)
    log = world.nemesis._crash_and_read_log(follower)
    assert lost_tails.has_same_vote(log, copy)
    follower.files.roll_back(copy)
    world.nemesis._record_tail_loss(log, "disk rolled back")
    follower.boot()


def test_follower_that_lost_entries_must_catch_up(simulate: Simulate) -> None:
    outcome = simulate(roll_back, 4.0)
    assert (outcome.violation, outcome.counts.resends) == ("", 1)
    assert simulate(roll_back, CATCH_UP_TIMEOUT_S + 3.0, "lost_entries_are_not_resent").rule == "catching up"


def test_unexplained_lost_entries_are_a_false_alarm(simulate: Simulate) -> None:
    async def script(world: World, leader: Machine, follower: Machine, other: Machine) -> None:
        await roll_back(world, leader, follower, other)
        follower.terms_with_losses.clear()

    outcome = simulate(script, 4.0)
    assert outcome.rule == "false alarm"
    assert "has lost entries" in outcome.violation


def damage_state(machine: Machine) -> None:
    machine.storage.flush()
    while not machine.storage.corrupt(machine.rng, 0.0):
        pass
    machine.mark_state_damaged()
    machine.storage.damage = "a read has failed"


def test_unexplained_repair_is_a_false_alarm(simulate: Simulate) -> None:
    async def script(_world: World, _leader: Machine, follower: Machine, _other: Machine) -> None:
        damage_state(follower)
        follower.has_damaged_state = False

    outcome = simulate(script, 2.0)
    assert outcome.rule == "false alarm"
    assert "checksum mismatch in" in outcome.violation


def test_repair_switches_to_another_voter_when_sender_dies(simulate: Simulate, monkeypatch: pytest.MonkeyPatch) -> None:
    offers: list[str] = []
    snapshot_offered = Repair.snapshot_offered
    finished = []

    async def script(world: World, leader: Machine, damaged: Machine, other: Machine) -> None:
        has_offer = asyncio.Event()

        def record_offer(repair: Repair, peer: str, checkpoint: Checkpoint) -> KvError | None:
            offers.append(peer)
            has_offer.set()
            return snapshot_offered(repair, peer, checkpoint)

        monkeypatch.setattr(Repair, "snapshot_offered", record_offer)
        damage_state(damaged)
        damaged.kill()
        damaged.boot()  # it cannot open its state, so it does not vote until it is repaired
        await has_offer.wait()
        sender, survivor = (leader, other) if offers == [leader.name] else (other, leader)
        sender.kill()
        assert survivor.node is not None
        assert survivor.process is not None
        request = messages.encode(messages.SnapshotRequest(0, 0))
        for _ in range(40):  # as when a leader has compacted entries that the damaged node needs
            survivor.process.run(survivor.node.raft.received, damaged.name, request)
            await asyncio.sleep(0.1)
        assert offers == [sender.name, survivor.name], "a declined snapshot must not be reoffered immediately"
        await world.wait(world.leader, 15.0, "a leader, which needs the repaired node's vote")
        finished.append(True)

    assert simulate(script, 22.0).violation == ""
    assert finished


@pytest.mark.parametrize("is_serving", [True, False])
def test_both_kinds_of_repair_give_up_on_a_dead_sender_equally_soon(simulate: Simulate, is_serving: bool) -> None:
    async def script(world: World, leader: Machine, damaged: Machine, other: Machine) -> None:
        is_receiving = asyncio.Event()
        world.ambush("receiving a snapshot", lambda _machine: is_receiving.set())
        damage_state(damaged)
        if not is_serving:
            damaged.kill()
            damaged.boot()
        await is_receiving.wait()
        min(leader, other, key=lambda machine: machine.name).kill()  # voters are asked in order of name
        await asyncio.sleep(RECONNECT_TIMEOUT_S - 1.0)
        assert damaged.has_damaged_state
        await world.wait(lambda: not damaged.has_damaged_state, 2 * REQUEST_TIMEOUT_MIN_S, "the repair")

    outcome = simulate(script, 2 * RECONNECT_TIMEOUT_S)
    assert outcome.violation == ""
    assert outcome.counts.online_repairs == is_serving


def test_digest_mismatch_is_a_false_alarm(simulate: Simulate) -> None:
    async def script(_world: World, *machines: Machine) -> None:
        for machine in machines:
            assert machine.node is not None
            assert machine.process is not None
            machine.process.run(machine.node.raft.health.divergence.on_scrubbed, 1, machine.name.encode())

    outcome = simulate(script, 1.0)
    assert outcome.rule == "false alarm"
    assert "replicas differ" in outcome.violation
