"""Checks at the end of a run that a healthy cluster can transfer leadership. The seed selects the scenario.

Transfers may legitimately fail while faults are active, but a failure after healing is a bug.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

from kvstore.protocol.errors import KvError

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

# Enough writers to fill the leader's four-entry pipeline, so that an entry is always in flight.
WRITER_COUNT = 8
# A leader that has lasted for `STABLE_PERIOD_S` has established all its connections.
STABLE_PERIOD_S = 2.0
SETTLE_TIMEOUT_S = 10.0
# A transfer is attempted for two election timeouts. The resulting election takes one or two round trips.
TRANSFER_TIMEOUT_S = 3.0
ELECTION_TIMEOUT_S = 0.3
# The pause outlasts the transfer attempt and the subsequent write.
PAUSE_DURATION_S = 8.0
WRITE_TIMEOUT_S = 4.5
# Enough writes that the lagging node needs a snapshot, unless the run flushes rarely. They are issued in rounds to keep
# log entries at a normal size.
BACKLOG_ROUNDS, BACKLOG_VALUE = 20, bytes(100)


async def check_final_transfer(world: World, rng: Random) -> None:
    """Run one scenario. Requires that all faults are healed, all members are up and the clients have stopped."""
    leader = await _wait_for_stable_leader(world)
    others = [name for name in world.machines if name != leader.name]
    if not others:
        return
    draw = rng.random() if len(others) > 1 else 0.0  # the other scenarios need at least three nodes
    if draw < 0.4:
        await _transfer_to_each(world, others)
    elif draw < 0.6:
        await _transfer_to_lagging_node(world, rng.choice(others))
    elif draw < 0.8 and len(others) > 3:  # a quorum must remain with two nodes down
        await _replace_while_node_is_down(world, *rng.sample(others, 2))
    else:
        await _transfer_to_paused_node(world, leader, rng.choice(others))


async def _wait_for_stable_leader(world: World) -> Machine:
    """Return the leader once it has lasted for `STABLE_PERIOD_S` and can replicate to every node."""
    stable_since = world.time.now_s
    last_leader = None

    def is_stable() -> bool:
        nonlocal stable_since, last_leader
        leader = world.leader()
        term = leader.node.raft.term if leader is not None and leader.node is not None else 0
        if leader is None or (leader.name, term) != last_leader:
            stable_since, last_leader = world.time.now_s, (leader.name, term) if leader is not None else None
        if leader is None or world.time.now_s - stable_since < STABLE_PERIOD_S:
            return False
        return _all_connected(world) and not _is_snapshot_pending(leader)

    await world.wait(is_stable, SETTLE_TIMEOUT_S, "a stable leader")
    leader = world.leader()
    assert leader is not None
    return leader


def _is_snapshot_pending(leader: Machine) -> bool:
    """Return whether a peer needs a snapshot. An interrupted snapshot is retried only after several seconds."""
    assert leader.node is not None
    return bool(leader.node.raft._driver.replicas._need_snapshot)


def _all_connected(world: World) -> bool:
    nodes = {name: machine.node for name, machine in world.machines.items()}
    return all(
        node is not None and (name == other or node.raft.peers.transport.connected(other))  # type: ignore[attr-defined]
        for name, node in nodes.items()
        for other in nodes
    )


async def _transfer_to_each(world: World, names: list[str]) -> None:
    stopping = False

    async def write(number: int) -> None:
        while not stopping:
            await world.operator.client.put(b"last/%d" % number, b"%f" % world.time.now_s, timeout=TRANSFER_TIMEOUT_S)

    writers = [world.loop.create_task(write(number)) for number in range(WRITER_COUNT)]
    for name in names:
        world.story.log("final", "transfer leadership under load", name=name)
        await _transfer(world, name)
    stopping = True
    await asyncio.wait(writers)
    for writer in writers:
        if writer.exception() is not None:
            world.fail("leadership transfer", f"a write during the leadership transfers failed: {writer.exception()!r}")


async def _transfer_to_lagging_node(world: World, name: str) -> None:
    world.story.log("final", "transfer leadership to a lagging node", name=name)
    machine = world.machines[name]
    put = world.operator.client.put
    machine.kill()
    for _ in range(BACKLOG_ROUNDS):
        writes = [put(b"last/%d" % number, BACKLOG_VALUE, timeout=TRANSFER_TIMEOUT_S) for number in range(WRITER_COUNT)]
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if isinstance(outcome, BaseException):
                world.fail(
                    "liveness", f"only one of {len(world.machines)} nodes is down, but a write failed: {outcome!r}"
                )
    _boot(machine)
    await _transfer(world, name)


async def _replace_while_node_is_down(world: World, absent: str, replaced: str) -> None:
    world.story.log("final", "replace a node while another is down", name=absent, replaced=replaced)
    absent_machine = world.machines[absent]
    await _wait_until_reachable(world, set(world.machines))
    absent_machine.kill()
    world.machines[replaced].switch_off()
    await world.operator.replace_with_same_name(replaced)
    await _transfer(world, replaced, reachable=set(world.machines) - {absent})
    _boot(absent_machine)

    def has_caught_up() -> bool:
        leader = world.machines[replaced].node
        node = absent_machine.node
        return leader is not None and node is not None and node.machine.applied_index >= leader.machine.applied_index

    await world.wait(
        has_caught_up, SETTLE_TIMEOUT_S, f"{absent} to follow {replaced}, which was replaced while {absent} was down"
    )


def _boot(machine: Machine) -> None:
    if machine.process is None:  # an earlier fault may have started it already
        machine.boot()


async def _wait_until_reachable(world: World, names: set[str]) -> None:
    def are_reachable() -> bool:
        leader = world.leader()
        return leader is not None and leader.node is not None and leader.node.raft.alive() >= names

    await world.wait(are_reachable, SETTLE_TIMEOUT_S, f"the leader to hear from {' '.join(sorted(names))}")


async def _transfer(world: World, name: str, reachable: set[str] | None = None) -> None:
    await _wait_until_reachable(world, reachable or set(world.machines))
    try:
        await world.operator.client.transfer_leader(name, timeout=TRANSFER_TIMEOUT_S)
    except KvError as error:
        world.fail("leadership transfer", f"the transfer to {name} failed in a healthy cluster: {error!r}")

    def is_leader() -> bool:
        leader = world.leader()
        return leader is not None and leader.name == name

    deadline_s = world.time.now_s + ELECTION_TIMEOUT_S
    while not is_leader():
        if world.time.now_s > deadline_s:
            leader = world.leader()
            leader_name = leader.name if leader is not None else "nobody"
            world.fail(
                "leadership transfer",
                f"the transfer to {name} reported success, but {ELECTION_TIMEOUT_S} s later "
                f"{leader_name} is the leader",
            )
        await asyncio.sleep(0.01)


async def _transfer_to_paused_node(world: World, leader: Machine, name: str) -> None:
    world.story.log("final", "transfer leadership to a paused node", name=name)
    world.machines[name].block(PAUSE_DURATION_S)
    try:
        await world.operator.client.transfer_leader(name, timeout=TRANSFER_TIMEOUT_S)
    except KvError as error:
        world.story.log("final", "leadership transfer ended", code=error.code)
    try:
        await world.operator.client.put(b"last", b"%f" % world.time.now_s, timeout=WRITE_TIMEOUT_S)
    except KvError as error:
        message = f"writes still fail {WRITE_TIMEOUT_S} s after {leader.name} tried to hand over to the paused {name}"
        world.fail("leadership transfer", f"{message}: {error!r}")
    world.machines[name].ready_at_s = world.time.now_s
