"""Checks liveness during faults: a healthy majority must make progress regardless of the other nodes.

A node is healthy if it is running and no fault affects its process or disk. A group is healthy if its nodes and the
links between them are. Health is sampled from the simulated machines and network ten times a second.

- **writes during faults**: if the same majority has been healthy for `HEALTHY_PERIOD_S`, a write from a fault-free
  client must have succeeded in the last `WRITE_TIMEOUT_S`. Each new fault on the leader restarts that timeout, because
  no algorithm can make progress if every leader fails in turn. An ongoing fault does not extend it.
- **catching up**: if a leader and a member have been healthy together for `CATCH_UP_TIMEOUT_S` within one term, the
  member must have applied everything that was committed before that period.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from itertools import combinations, combinations_with_replacement
from typing import TYPE_CHECKING

from kvstore.protocol.errors import KvError
from tests.campaigns.simulation.cluster.clients import SimulatedConnector

if TYPE_CHECKING:
    from kvstore.raft.model.members import Configuration
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

RULES = {
    "writes during faults": "while a majority is healthy and connected, writes succeed, whatever the other nodes do",
    "catching up": "a healthy member catches up with a healthy leader, without waiting for another election",
}
# The longest acceptable outage after a leader fails.
WRITE_TIMEOUT_S = 5.0
# A majority first gets 5 s to recover from its own faults: reconnecting takes up to 4 s, and a failed snapshot is
# retried after 5 s.
HEALTHY_PERIOD_S = 5.0 + WRITE_TIMEOUT_S
# 5 s to recover, plus 5 s to transfer the entries or a snapshot.
CATCH_UP_TIMEOUT_S = 10.0
# Much shorter than `WRITE_TIMEOUT_S`, but long enough to add little to the workloads.
_WRITE_INTERVAL_S = 0.5


class ProgressCheck:
    """Call `start` when fault injection starts, then `sample` periodically until it ends."""

    def __init__(self, world: World) -> None:
        self._world = world
        # Sorted pair of node names -> time since which the pair has been healthy. Each node is also paired with itself.
        self._healthy_since: dict[tuple[str, str], float] = {}
        self._rafts: dict[str, object] = {}  # for detecting a restart between samples
        self._waiting_since = 0.0  # the last successful write, or the last fault on a leader
        self._leader: Machine | None = None
        self._leader_faults: set[str] = set()
        # (leader, term, member) -> (deadline, index that the member must have applied by then)
        self._targets: dict[tuple[str, int, str], tuple[float, int]] = {}

    def start(self) -> None:
        self._update_health(since_s=-math.inf)  # there are no earlier faults to recover from
        self._waiting_since = self._world.time.now_s
        self._world.spawn(self._write_loop())

    async def _write_loop(self) -> None:
        world = self._world
        client = world.client(SimulatedConnector(world, "progress"))
        while not world.is_over:
            try:
                await client.put(b"progress", b"", timeout=WRITE_TIMEOUT_S)
            except KvError as error:
                world.story.log("checks", "a write failed", code=error.code)
            else:
                self._waiting_since = world.time.now_s
            await asyncio.sleep(_WRITE_INTERVAL_S)
        await client.close()

    def sample(self, elapsed_s: float) -> None:
        """Run both checks. `elapsed_s` is the time since the previous call."""
        self._update_health(self._world.time.now_s)
        self._update_leader()
        self._check_writes(elapsed_s)
        self._check_catching_up()

    def _update_health(self, since_s: float) -> None:
        world = self._world
        before = self._healthy_since
        rafts = {
            name: machine.node.raft for name, machine in world.machines.items() if machine.node and not machine.faults()
        }
        restarted = {name for name, raft in rafts.items() if self._rafts.get(name) is not raft}
        self._rafts = dict(rafts)
        self._healthy_since = {
            pair: before.get(pair, since_s) if restarted.isdisjoint(pair) else since_s
            for pair in combinations_with_replacement(sorted(rafts), 2)
            if not self._link_faults(*pair)
        }

    def _link_faults(self, first: str, second: str) -> set[str]:
        network = self._world.network
        faults = set()
        for source, target in ((first, second), (second, first)):
            link = network.link(source, target)
            if network.is_cut(source, target):
                faults.add(f"cut {source}>{target}")
            if link.latency_s or link.jitter_s or link.bytes_per_s:
                faults.add(f"slow {source}>{target}")
        return faults

    def _faults_affecting(self, machine: Machine) -> set[str]:
        return machine.faults().union(*(self._link_faults(machine.name, other) for other in self._world.machines))

    def _update_leader(self) -> None:
        """Restart the write deadline if a new fault affects the last known leader."""
        world = self._world
        if self._leader is not None and self._faults_affecting(self._leader) - self._leader_faults:
            self._waiting_since = world.time.now_s
        self._leader = world.leader()
        self._leader_faults = set() if self._leader is None else self._faults_affecting(self._leader)

    def _has_been_healthy(self, names: Collection[str], duration_s: float) -> bool:
        now_s = self._world.time.now_s
        pairs = combinations_with_replacement(sorted(names), 2)
        return all(now_s - self._healthy_since.get(pair, math.inf) >= duration_s for pair in pairs)

    def _healthy_members(self, configuration: Configuration) -> set[str]:
        """Return the currently healthy members, excluding nodes that merely share a member's name."""
        newest_id = self._world.checks.newest_id
        return {name for name in self._rafts if configuration.has_member(name, newest_id(name))}

    def _healthy_majority(self, committed: Configuration) -> tuple[str, ...]:
        """Return a majority that has been healthy for `HEALTHY_PERIOD_S`, or an empty tuple.

        It must be a quorum in the committed configuration and in every newer one in a running node's log.
        """
        checks = self._world.checks
        pending_configurations = [
            configuration
            for monitor in checks.monitors.values()
            for index, configuration in monitor.membership_changes
            if monitor.alive and index > checks.ledger.configuration_index
        ]
        names = [
            name
            for name in sorted(self._healthy_members(committed))
            if self._has_been_healthy([name], HEALTHY_PERIOD_S)
        ]
        for size in range(committed.quorum, len(names) + 1):
            for group in combinations(names, size):
                is_majority = all(config.has_quorum(set(group)) for config in (committed, *pending_configurations))
                if is_majority and self._has_been_healthy(group, HEALTHY_PERIOD_S):
                    return group
        return ()

    def _check_writes(self, elapsed_s: float) -> None:
        world = self._world
        committed = world.checks.ledger.configuration
        if committed is None or not (majority := self._healthy_majority(committed)):
            return
        world.counts.judged_s += elapsed_s
        if not self._has_been_healthy(committed.voters, 0.0):
            world.counts.judged_degraded_s += elapsed_s
        if world.time.now_s - self._waiting_since > WRITE_TIMEOUT_S:
            unhealthy = {
                name: sorted(faults) for name, machine in world.machines.items() if (faults := machine.faults())
            }
            world.fail(
                "writes during faults",
                f"{' '.join(majority)} have been healthy and connected for {HEALTHY_PERIOD_S:.0f} s, but no write has "
                f"succeeded for {WRITE_TIMEOUT_S:.0f} s; faults: {unhealthy}; {world.describe_nodes()}",
            )

    def _check_catching_up(self) -> None:
        world = self._world
        leader = self._leader
        ledger = self._world.checks.ledger
        previous_targets, self._targets = self._targets, {}
        if leader is None or leader.node is None or ledger.configuration is None:
            return
        now_s = world.time.now_s
        raft = leader.node.raft
        for name in sorted(self._healthy_members(ledger.configuration) & {member.name for member in raft.members}):
            node = world.machines[name].node
            key = (leader.name, raft.term, name)
            if node is None or not self._has_been_healthy([leader.name, name], 0.0):
                continue
            deadline_s, index = previous_targets.get(key, (now_s, 0))
            if node.machine.applied_index >= index:
                deadline_s = now_s + CATCH_UP_TIMEOUT_S
                index = raft.committed
            elif now_s > deadline_s and self._has_been_healthy([leader.name, name], CATCH_UP_TIMEOUT_S):
                world.fail(
                    "catching up",
                    f"{name} and its leader {leader.name} have been healthy and connected "
                    f"for {CATCH_UP_TIMEOUT_S:.0f} s, "
                    f"but {name} has not applied entry {index}, which was committed earlier; {world.describe_nodes()}",
                )
            self._targets[key] = deadline_s, index
