"""Takes a simulated cluster through a whole life: it grows, shrinks to one node, and grows again.

The nemesis injects its usual faults meanwhile. New machines reuse the names and addresses of removed ones, so a joining
node replays configurations in which its name belongs to another node.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.protocol.model import Member
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

NODES_MAX = 5
# The names and addresses in use. Removed machines keep theirs for a while, so there are more than `NODES_MAX`.
NUMBERS = range(1, 10)
# The range of the mean pause between two changes. Faults that destroy a disk occur only during a pause.
PAUSES_S = (0.3, 1.0, 2.0)
# Slow enough that a joining node pauses between appends, and fast enough that it catches up within seconds.
JOIN_BYTES_PER_S = 200_000
SLOW_JOIN_S = 1.0


class Lifecycle:
    """Adds and removes members until the run's fault phase ends."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._mean_pause_s = rng.choice(PAUSES_S)
        self._target_size = self._next_target(world.options.nodes)

    async def run(self) -> None:
        world = self._world
        while not world.is_over:
            await world.nemesis.before_membership_change()
            if not world.is_over and not world.operator.is_busy:
                self._step()
            await asyncio.sleep(self._rng.expovariate(1.0 / self._mean_pause_s))

    def _next_target(self, size: int) -> int:
        if size > 1 and self._rng.random() < 0.8:
            return 1
        return self._rng.choice([other for other in range(2, NODES_MAX + 1) if other != size])

    def _step(self) -> None:
        world = self._world
        members = [machine for machine in world.machines.values() if not machine.is_removed]
        if len(members) == self._target_size:
            self._target_size = self._next_target(len(members))
        if len(members) > self._target_size:
            world.nemesis.remove_member(self._rng.choice(members))
            return
        for name in [name for name, machine in world.machines.items() if machine.is_removed]:
            if self._rng.random() < 0.8 or len(world.machines) > NODES_MAX:  # otherwise it is forgotten for a while
                world.retire(name)
        joiner = world.add_machine()
        for member in members:
            world.network.set_link(member.name, joiner.name, bytes_per_s=JOIN_BYTES_PER_S)
            world.call_later(SLOW_JOIN_S, world.network.clear_link, member.name, joiner.name)
        world.operator.start("join", joiner.name)

    def free_name_and_number(self) -> tuple[str, int]:
        """Return an unused name, and the number of an unused address. Like an operator, prefer the lowest ones."""
        machines = self._world.machines
        names = [f"n{number}" for number in NUMBERS if f"n{number}" not in machines]
        numbers = sorted(set(NUMBERS) - {machine.number for machine in machines.values()})
        return self._rng.choice(names[:2]), self._rng.choice(numbers[:2])

    def members_for_restart(self, machine: Machine) -> tuple[Member, ...]:
        """Return the members with which a node that joined restarts: those of `join`, none, or the first `--peers`."""
        initial_members = self._world.initial_members
        has_initial_name = any(member.name == machine.name for member in initial_members)
        return self._rng.choice([machine.members, (), initial_members if has_initial_name else ()])
