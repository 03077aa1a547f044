"""Checks liveness during faults: a healthy majority must make progress regardless of the other nodes.

A node is healthy if it is running and no fault affects its process or disk. A group is healthy if its nodes and the
links between them are. Health is sampled from the simulated machines and network ten times a second.

- **writes during faults**: if the same majority has been healthy for `HEALTHY_PERIOD_S`, a write from a fault-free
  client must have succeeded in the last `WRITE_TIMEOUT_S`. Each new fault on the leader restarts that timeout, because
  no algorithm can make progress if every leader fails in turn. An ongoing fault does not extend it.
- **catching up**: if a leader and a member have been healthy together for `CATCH_UP_TIMEOUT_S` within one term, the
  member must have applied everything that was committed before that period.
- **watches during faults**: that client's standing watch must deliver each write within `WATCH_TIMEOUT_S`, counting
  only the time since a majority recovered. The watch must therefore leave a node that stays faulty.
- **every node responds**: a healthy node must respond to a new watch and a linearizable read within
  `RESPONSE_TIMEOUT_S`, if only with an error, whatever the state of its links. A leader is exempt unless a majority is
  healthy, because its reads wait for its first commit.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Collection
from itertools import combinations, combinations_with_replacement
from typing import TYPE_CHECKING

from kvstore.protocol.errors import KvError
from tests.campaigns.simulation.checks.probes import Prober
from tests.campaigns.simulation.cluster.clients import SimulatedConnector

if TYPE_CHECKING:
    from kvstore.client.client import Client
    from kvstore.raft.model.members import Configuration
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

RULES = {
    "writes during faults": "while a majority is healthy and connected, writes succeed, whatever the other nodes do",
    "catching up": "a healthy member catches up with a healthy leader, without waiting for another election",
    "watches during faults": "while a majority is healthy, writes reach a standing watch, whatever the other nodes do",
    "every node responds": "a healthy node responds to a new watch and to a read, if only with an error",
}
# The longest acceptable outage after a leader fails.
WRITE_TIMEOUT_S = 5.0
# A majority first gets 5 s to recover from its own faults: reconnecting takes up to 4 s, and a failed snapshot is
# retried after 5 s.
_RECOVERY_S = 5.0
HEALTHY_PERIOD_S = _RECOVERY_S + WRITE_TIMEOUT_S
# 5 s to recover, plus 5 s to transfer the entries or a snapshot.
CATCH_UP_TIMEOUT_S = 10.0
# Much shorter than `WRITE_TIMEOUT_S`, but long enough to add little to the workloads.
_WRITE_INTERVAL_S = 0.5
# A watch takes up to 4.5 s to leave a lagging or frozen node, and two of five nodes may be faulty.
WATCH_TIMEOUT_S = 10.0
# A lagging node abandons a barrier after about 4 s, and a request may have to wait for two barriers.
RESPONSE_TIMEOUT_S = 10.0
# Rare enough to add little to the nodes' own barriers.
_PROBE_INTERVAL_S = 2.0
# Longer than any run, so that the watch has to move by itself instead of being reopened.
_WATCH_OPEN_TIMEOUT_S = 3600.0
_KEY = b"progress"


class ProgressCheck:
    """Call `start` when fault injection starts, then `sample` periodically until it ends."""

    def __init__(self, world: World) -> None:
        self._world = world
        # Sorted pair of node names -> time since which the pair has been healthy. Each node is also paired with itself.
        self._healthy_since: dict[tuple[str, str], float] = {}
        # Voters -> (their configuration, when it was last committed or pending)
        self._configurations: dict[frozenset[str], tuple[Configuration, float]] = {}
        self._rafts: dict[str, object] = {}  # for detecting a restart between samples
        self._waiting_since = 0.0  # the last successful write, or the last fault on a leader
        self._leader: Machine | None = None
        self._leader_faults: set[str] = set()
        # (leader, term, member) -> (deadline, index that the member must have applied by then)
        self._targets: dict[tuple[str, int, str], tuple[float, int]] = {}
        self._undelivered: deque[tuple[int, float]] = deque()  # (revision, time) of acknowledged writes
        self._delivered_revision = 0
        self._probers: dict[str, Prober] = {}

    def start(self) -> None:
        self._update_health(since_s=-math.inf)  # there are no earlier faults to recover from
        self._waiting_since = self._world.time.now_s
        self._world.spawn(self._write_loop())
        self._world.ambush("receiving a snapshot", self._probe_before_install)

    async def _write_loop(self) -> None:
        world = self._world
        client = world.client(SimulatedConnector(world, "progress"))
        world.spawn(self._watch_loop(client))
        while not world.is_over:
            try:
                result = await client.put(_KEY, b"", timeout=WRITE_TIMEOUT_S)
            except KvError as error:
                world.story.log("checks", "a write failed", code=error.code)
            else:
                self._waiting_since = world.time.now_s
                self._undelivered.append((result.revision, world.time.now_s))
            await asyncio.sleep(_WRITE_INTERVAL_S)
        await client.close()

    async def _watch_loop(self, client: Client) -> None:
        world = self._world
        await asyncio.sleep(_WRITE_INTERVAL_S)  # once the client knows the leader, it chooses a follower
        while not world.is_over:
            try:
                async with client.watch(_KEY, timeout=_WATCH_OPEN_TIMEOUT_S) as watch:
                    self._delivered_revision = watch.next_revision - 1
                    async for event in watch:
                        self._delivered_revision = event.revision
            except KvError as error:  # for example, its history was compacted
                world.story.log("checks", "the watch ended", code=error.code)
                await asyncio.sleep(_WRITE_INTERVAL_S)

    def sample(self, elapsed_s: float) -> None:
        """Run all checks. `elapsed_s` is the time since the previous call."""
        self._update_health(self._world.time.now_s)
        self._update_configurations()
        self._update_leader()
        self._check_writes(elapsed_s)
        self._check_catching_up()
        self._check_watch()
        self._check_responses()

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

    def _update_configurations(self) -> None:
        """Note the committed configuration, and every newer one in a running node's log."""
        checks = self._world.checks
        pending_configurations = [
            configuration
            for monitor in checks.monitors.values()
            for index, configuration in monitor.membership_changes
            if monitor.alive and index > checks.ledger.configuration_index
        ]
        for configuration in (checks.ledger.configuration, *pending_configurations):
            if configuration is not None:
                self._configurations[frozenset(configuration.voters)] = configuration, self._world.time.now_s

    def _healthy_majority(self, duration_s: float) -> tuple[str, ...]:
        """Return a group that has been both healthy and a majority for `duration_s`, or an empty tuple."""
        committed = self._world.checks.ledger.configuration
        if committed is None:
            return ()
        since_s = self._world.time.now_s - duration_s
        configurations = [config for config, seen_at in self._configurations.values() if seen_at >= since_s]
        names = [
            name for name in sorted(self._healthy_members(committed)) if self._has_been_healthy([name], duration_s)
        ]
        for size in range(committed.quorum, len(names) + 1):
            for group in combinations(names, size):
                is_majority = all(config.has_quorum(set(group)) for config in configurations)
                if is_majority and self._has_been_healthy(group, duration_s):
                    return group
        return ()

    def _check_writes(self, elapsed_s: float) -> None:
        world = self._world
        committed = world.checks.ledger.configuration
        if committed is None or not (majority := self._healthy_majority(HEALTHY_PERIOD_S)):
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

    def _check_watch(self) -> None:
        world = self._world
        while self._undelivered and self._undelivered[0][0] <= self._delivered_revision:
            self._undelivered.popleft()
        if not self._undelivered:
            return
        revision, written_at = self._undelivered[0]
        is_late = world.time.now_s - written_at > WATCH_TIMEOUT_S
        if is_late and (majority := self._healthy_majority(_RECOVERY_S + WATCH_TIMEOUT_S)):
            world.fail(
                "watches during faults",
                f"{' '.join(majority)} are healthy and connected, but revision {revision} has not reached a standing "
                f"watch within {WATCH_TIMEOUT_S:.0f} s; {world.describe_nodes()}",
            )

    def _probe_before_install(self, machine: Machine) -> None:
        """Send requests for the install to interrupt, because periodic probes rarely coincide with one."""
        self._world.ambush("receiving a snapshot", self._probe_before_install)
        prober = self._probers.get(machine.name)
        if prober is not None and not prober.unanswered:
            prober.probe(self._world.time.now_s)

    def _check_responses(self) -> None:
        world = self._world
        now_s = world.time.now_s
        for name, machine in world.machines.items():
            if machine.process is None or machine.node is None:
                continue
            prober = self._probers.get(name)
            if prober is None or prober.raft is not machine.node.raft:
                prober = self._probers[name] = Prober(machine.process, machine.node)
            waited_s = now_s - prober.waiting_since
            if not prober.unanswered:
                if waited_s >= _PROBE_INTERVAL_S:
                    prober.probe(now_s)
            elif machine.faults() or (prober.raft.is_leader and not self._healthy_majority(_RECOVERY_S)):
                prober.waiting_since = now_s
            elif waited_s > RESPONSE_TIMEOUT_S:
                world.fail(
                    "every node responds",
                    f"{name} has been healthy for {RESPONSE_TIMEOUT_S:.0f} s, but has not responded to a "
                    f"{min(prober.unanswered.values())}; {world.describe_nodes()}",
                )
