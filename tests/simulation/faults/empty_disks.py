"""Faults around the identity of a cluster: a birth that is disturbed, and any set of disks that comes back empty.

A machine with an empty disk starts its node with its usual line. Nobody can bring back data that a majority has lost,
and the run could not go on without it. So each real disk returns after a while, like a volume that was not mounted.
The disks return one by one. Therefore nodes with the real data meet nodes that are empty, or have begun a new cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.simulation.cluster.machine import Machine
    from tests.simulation.cluster.world import World

RULE = "one identity"
# A birth takes a few round trips.
BIRTH_S = 0.1
_LOOK_S = 0.05


class EmptyDisks:
    """A part of `Nemesis`."""

    world: World
    chance: Random
    _tell: Callable[..., None]
    _boot_later: Callable[[Machine, float], None]
    _some_time_s: Callable[[], float]

    def disturb_birth(self) -> None:
        """Let a founder die during the birth of the cluster, in half of the runs."""
        machine = self.chance.choice(list(self.world.machines.values()))
        if self.chance.random() < 0.25:
            self.world.later(BIRTH_S * self.chance.random() ** 2, self._kill_founder, machine)
        elif self.chance.random() < 0.33 and not machine.is_up:
            machine.stops_by_power_loss = self.chance.random() < 0.6
            machine.files.stop_after = machine.files.operation_count + self.chance.randrange(3)  # while it writes META

    def _kill_founder(self, machine: Machine) -> None:
        machine.lose_power()
        self._boot_later(machine, 0.3 * self.chance.random())

    def _empty_disks(self) -> bool:
        world = self.world
        machines = [machine for machine in world.machines.values() if not machine.is_broken]
        if world.operator.is_busy or not machines or any(machine.on_empty_disk for machine in machines):
            return False
        victims = self.chance.sample(machines, self.chance.randint(1, len(machines)))
        self._tell("disks come back empty", names=" ".join(machine.name for machine in victims))
        for machine in victims:
            machine.kill()
        for machine in victims:
            if machine.is_founder:  # the usual line of a node that has joined does not start with an empty disk
                machine.boot_with_empty_disk()
            world.later(0.3 + self._some_time_s(), self.return_disk, machine)
        founders = {member.name for machine in victims if machine.is_founder for member in machine.members}
        self._look_at_empty(victims, founders <= {machine.name for machine in victims if machine.is_founder})
        return True

    def return_disk(self, machine: Machine) -> None:
        if machine.on_empty_disk is not None:
            self._tell("the real disk returns", name=machine.name)
            machine.switch_off()
        self._boot_later(machine, 0.0)

    def _look_at_empty(self, victims: list[Machine], are_all_empty: bool) -> None:
        world = self.world
        nodes = {machine.name: machine.on_empty_disk for machine in victims if machine.on_empty_disk is not None}
        for name, node in nodes.items():
            if node.options.cluster_id == world.cluster_id:
                world.violation(RULE, f"{name} has an empty disk, and the id of the cluster that has the data")
            if node.options.cluster_id and not are_all_empty:
                world.violation(RULE, f"{name} has begun a new cluster, although not all founders were empty")
            for other in world.machines.values():
                raft: Any = other.node and other.node.raft
                if raft is not None and raft.transport.connected(name) and node.options.cluster_id:
                    peer = raft.transport._links[name].connection.peer_identity
                    if peer.cluster_id != world.cluster_id:
                        world.violation(RULE, f"{other.name} talks with {name}, which belongs to another cluster")
        if nodes:
            world.later(_LOOK_S, self._look_at_empty, victims, are_all_empty)
