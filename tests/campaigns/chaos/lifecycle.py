"""`make chaos CHAOS=--lifecycle`: a seeded random walk through the runbooks, from one node to five and back.

The load, the checks and the report are those of `campaign.py`. The nodes have the product's limits, so a joining node
replays the cluster's earlier configurations from the log, whereas with small limits it would get a snapshot.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from random import Random

from bench.rig.cluster import CLI_MODULE
from tests.campaigns.chaos import procedures
from tests.campaigns.chaos.campaign import NODE_ARGUMENTS, Chaos
from tests.campaigns.chaos.changing_cluster import NODES_MAX, ChangingCluster
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.features.base import Feature, FeatureContext
from tests.campaigns.chaos.features.own_addresses import OwnAddresses
from tests.campaigns.chaos.load import Load
from tests.campaigns.chaos.procedures import Join, Leave, Procedure, Rebuild, Replace
from tests.campaigns.chaos.schedule import COOLDOWN_S, PlannedFault
from tests.campaigns.runner import format_duration

_WEIGHTS: dict[type[Procedure], float] = {
    Join: 1,
    Leave: 1,
    Replace: 3,
    procedures.Restart: 1,
    procedures.Move: 1,
    procedures.MoveSeveral: 1,
    procedures.Restore: 1,
    procedures.Recover: 1,
}
# The weight of `Join` on the way up, and of `Leave` on the way down. Most walks reach five nodes despite recoveries.
_ONWARD_WEIGHT = 8


def _size_event(size: int) -> str:
    return f"a procedure ends with a cluster of {size}"


COVERAGE = [
    *(procedure.kind for procedure in _WEIGHTS),
    *map(_size_event, Procedure.sizes),
    procedures.NAME_REUSED,
    procedures.JOIN_RESUMED,
    procedures.LOG_REPLAYED,
]


def walk(seed: int) -> Iterator[PlannedFault]:
    """Yield procedures indefinitely. The walk turns back at one node, and once it has replaced one of five nodes."""
    rng = Random(seed)
    size = 1
    onward: type[Procedure] = Join
    # The first ascent has no rebuilds, so that it is quick and its joining nodes replay the log from the start.
    allowed = [procedure for procedure in _WEIGHTS if not issubclass(procedure, Rebuild)]
    for number in itertools.count(1):
        candidates = [procedure for procedure in allowed if size in procedure.sizes]
        weights = [_ONWARD_WEIGHT if procedure is onward else _WEIGHTS[procedure] for procedure in candidates]
        (procedure,) = rng.choices(candidates, weights)
        yield PlannedFault(number, procedure, 0.0, rng.uniform(*COOLDOWN_S), rng.getrandbits(32))
        size = procedure.size_after(size)
        if size == 1:
            onward = Join
        elif size == NODES_MAX and procedure is Replace:
            onward = Leave
            allowed = list(_WEIGHTS)


class Lifecycle(Chaos):
    title = "The store through a cluster's life"

    def schedule(self) -> Iterator[PlannedFault]:
        return walk(self.options.seed)

    def _build_cluster(self, environment: Mapping[str, str]) -> ProxiedCluster:
        main = self.options.main or CLI_MODULE
        self._cluster = ChangingCluster(self.path, self.counts, main=main, arguments=NODE_ARGUMENTS)
        return self._cluster

    def _build_features(self, context: FeatureContext) -> dict[Feature, Iterator[str]]:
        return {OwnAddresses(context, self._cluster.running_addresses): itertools.cycle(OwnAddresses.events)}

    @property
    def _missing_kinds(self) -> list[str]:
        return [kind for kind in COVERAGE if not self.counts[kind]] if self._plan is None else []

    async def _run_fault(self, cluster: ProxiedCluster, load: Load, planned: PlannedFault) -> None:
        await super()._run_fault(cluster, load, planned)
        self.counts[_size_event(len(cluster.nodes))] += 1

    def status(self) -> str:
        return (
            f"of {format_duration(60 * self.options.minutes)}  {len(self.spans)} procedures, "
            f"{len(self._missing_kinds)} of {len(COVERAGE)} cases still to cover{self._active_fault_suffix()}"
        )
