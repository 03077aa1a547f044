"""Aims: presets that repeatedly steer a simulated run into one kind of situation.

An ordinary run mixes dozens of faults and all workloads, so a rare situation may take a hundred seeds to reach, and any
code change alters which seeds do. A mutant that depends on such a situation names an aim, so that a few short runs
catch it. Aims never change the checks.

    python -m tests.campaigns.simulation --seeds 20 --mutant no_pre_vote --aim 'deposed leaders'    # should fail
    python -m tests.campaigns.simulation --seeds 20 --aim 'deposed leaders'                         # must pass
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from tests.campaigns.simulation.faults.lifecycle import NODES_MAX
from tests.campaigns.simulation.faults.nemesis import FAULTS
from tests.campaigns.simulation.report.outcome import Options


class Aim(NamedTuple):
    """Settings for a run."""

    faults: tuple[str, ...] = tuple(FAULTS)
    nodes: tuple[int, ...] = (3, 5)  # the seed chooses one of these sizes
    duration_s: float = 60.0  # virtual seconds of faults and load
    interval_s: float | None = None  # mean time between faults; None lets the seed choose
    workloads: tuple[str, ...] = ()  # names of the workloads to run; empty means all
    weights: Mapping[str, float] = {}  # overrides for the weights in `FAULTS`
    limits: Mapping[str, int] = {}  # overrides for the random limits in `cluster/world.py`
    flips_headers: bool = False  # whether `flipped byte` targets only log record headers
    delay_grows: bool = False  # whether `delay` makes one follower fall further behind until the faults end
    lifecycle_every: int = 0  # seeds that are multiples of this grow and shrink the cluster (`lifecycle.py`)

    @property
    def without(self) -> tuple[str, ...]:
        return tuple(kind for kind in FAULTS if kind not in self.faults)

    def has_lifecycle(self, seed: int) -> bool:
        return self.lifecycle_every > 0 and seed % self.lifecycle_every == 0

    def nodes_for(self, seed: int) -> int:
        """Return the initial size of the cluster."""
        if self.has_lifecycle(seed):
            return 1 + seed % NODES_MAX
        return self.nodes[(seed + 1) % len(self.nodes)]


def _aim(faults: str, duration_s: float, interval_s: float, workloads: str = "counters", **overrides: Any) -> Aim:
    """Build an aim, by default with three nodes and the cheapest workload. Names are comma-separated."""
    return Aim(tuple(faults.split(", ")), (3,), duration_s, interval_s, tuple(workloads.split(", ")))._replace(
        **overrides
    )


# A log so short that a node needs a snapshot after a brief outage.
_SHORT_LOG = {"FLUSH_REQUESTS": 10, "LOG_TAIL_BYTES": 256}
_SHORT_SEGMENTS = _SHORT_LOG | {"SEGMENT_BYTES": 1024}
_NO_FLUSH = {"FLUSH_REQUESTS": 100_000}

AIMS: dict[str, Aim] = {
    "": Aim(lifecycle_every=3),
    # --- consensus
    "one node": Aim(nodes=(1,)),
    "deposed leaders": _aim(
        "lonely leader, deposed and back", 15, 1.0, nodes=(5,), limits={"APPEND_BYTES_MAX": 4096}
    ),
    "leaders that come back": _aim("deposed and back", 15, 2.5, nodes=(5,)),
    "conflicting logs": _aim("lonely leader, echo", 15, 1.0, nodes=(5,), limits={"APPEND_BYTES_MAX": 4096}),
    "votes that come twice": _aim("echo", 10, 1.5, nodes=(5,)),
    "mute successors": _aim("mute successor", 2, 1.0, nodes=(5,)),
    "stalled leaders": _aim("stall, graceful transfer, lonely leader", 15, 0.3),
    "reads at a lonely leader": _aim("burst of reads, lonely leader, delay", 6, 0.5, nodes=(5,)),
    "reads at a new leader": _aim("kill, graceful transfer, burst of reads, slow disk", 6, 0.3),
    "slow reads": _aim("burst of reads, delay, slow apply", 4, 0.3),
    # These target `checks/final_transfer.py`, so their fault phase is minimal.
    "last transfer": _aim("graceful transfer", 1, 1.0, limits=_SHORT_LOG),
    "last replacement": _aim("graceful transfer", 1, 1.0, nodes=(5,)),
    # --- members
    "lifecycle": Aim(lifecycle_every=1),
    "short lives": _aim("loss in a membership change", 30, 5.0, lifecycle_every=1, limits={"APPEND_BYTES_MAX": 4096}),
    "bootstraps": _aim("kill", 1, 1.0),
    "empty disks": Aim(("empty disks", "kill", "delay", "reset")),
    "intruders": Aim(("intruder", "join and leave", "graceful transfer")),
    "first starts": _aim("join and leave, stop in its start", 15, 0.4, weights={"stop in its start": 0.1}),
    "slow voters": _aim("join and leave, slow disk, pause", 12, 0.3, weights={"pause": 0.5}),
    "absent members": _aim("join and leave, isolate, reset", 6, 0.2, weights={"isolate": 1}),
    "hasty removals": _aim("hasty removal", 10, 0.7),
    # --- snapshots
    "needless snapshots": _aim("needless snapshot, delay, slow link", 8, 0.2),
    "snapshots of a new term": _aim(
        "kill, graceful transfer, needless snapshot", 12, 0.1,
        weights={"kill": 0.5, "needless snapshot": 6}, limits=_SHORT_LOG,
    ),
    "damaged snapshots": _aim("flip in a snapshot, kill", 10, 0.7, limits=_SHORT_LOG),
    "rotting senders": _aim("bit rot, needless snapshot", 6, 0.3, limits=_NO_FLUSH),
    "latent damage": _aim("bit rot", 3, 0.5, limits=_NO_FLUSH),
    "stopped repairs": _aim("bit rot", 12, 0.3, limits=_SHORT_LOG | {"FLUSH_REQUESTS": 120}),
    "stopped installs": _aim("stop in an install, stop behind a rename, power loss", 20, 0.5, limits=_SHORT_LOG),
    "renamed pointers": _aim(
        "stop behind a rename, isolate", 25, 0.3, weights={"stop behind a rename": 6},
        limits=_SHORT_LOG | {"SEGMENT_BYTES": 1 << 20},
    ),
    # --- the log
    "renamed segments": _aim("stop behind a rename", 20, 0.3, nodes=(1,), limits=_SHORT_SEGMENTS),
    "removed segments": _aim("loss behind a removal, slow disk", 15, 0.2, limits=_SHORT_SEGMENTS),
    "torn writes": _aim("stop in a file operation", 15, 0.3),
    "failing syncs": _aim("failing sync", 15, 0.5),
    "flipped bytes": _aim("flipped byte", 20, 0.3, limits=_NO_FLUSH),
    "flipped headers": _aim("flipped byte", 15, 0.3, limits=_NO_FLUSH, flips_headers=True),
    "lost tails": _aim("corrupt last batch, disk rollback", 20, 1.0),
    "truncated segments": _aim("truncated segment", 5, 1.0),
    "lost segments": _aim("lost segment", 5, 1.0, limits=_NO_FLUSH | {"SEGMENT_BYTES": 4096}),
    "rotting logs": _aim("log rot", 12, 0.3, limits={"FLUSH_REQUESTS": 40, "LOG_TAIL_BYTES": 1 << 20}),
    "stalled disks": _aim("stalled leader", 17, 0.3),
    # --- time
    "wrong clocks": Aim(("clock jump", "graceful transfer", "kill", "restart")),
    "leases and wrong clocks": _aim(
        "clock jump, graceful transfer", 30, 0.7, "leases", weights={"graceful transfer": 3}
    ),
    # A request must reach a new leader before it has replayed its log. The many requests produce large entries.
    "writes after a power loss": _aim(
        "power loss of all, late request, slow disk, slow apply, clock jump", 4, 0.008,
        weights={"power loss of all": 0.7, "late request": 100, "slow disk": 10, "slow apply": 10, "clock jump": 4},
        limits=_NO_FLUSH | {"APPEND_BYTES_MAX": 2 << 20},
    ),
    # --- clients
    "expiring sessions": _aim("client cut", 20, 0.5, limits={"TTL_MS": 1500}),
    "lost connections": _aim("kill, client cut", 10, 0.5),
    "silent nodes": _aim("power loss, join and leave", 20, 0.15, "watches", nodes=(5,), weights={"power loss": 0.5}),
    "locks": _aim("client cut, isolate, pause", 20, 0.5, "locks", weights={"client cut": 4}),
    "cut revisions": _aim("cut in a revision", 8, 0.5, "watches", limits={"FRAME_BYTES": 40}),
    "watches during installs": _aim("isolate, slow link", 25, 1.0, limits=_SHORT_LOG),
    "lagging followers": _aim("delay", 20, 1.0, limits=_NO_FLUSH, delay_grows=True),
    "changing rights": _aim("delay, isolate, slow apply", 15, 1.0, "access"),
    "indexes": _aim(
        "kill, isolate, client crash, compaction", 15, 2.0, "indexes", limits=_SHORT_LOG | {"STEP_RECORDS": 2}
    ),
    # --- Redis
    "scripts": _aim("delay", 6, 2.0, "redis keys, raffle", limits={"SMALL_MEMBERS_MAX": 2, "_TRUST_THRESHOLD": 0}),
    "slow scripts": _aim(
        "slow apply, delay", 12, 0.15, "redis keys", weights={"delay": 6}, limits={"SMALL_MEMBERS_MAX": 2}
    ),
    "expiring locks": _aim("clock jump, delay, graceful transfer", 12, 0.3, "redis locks"),
    # Few faults, because a gateway sends a script's writes instead of its commands only while Redis time is certain.
    "calm locks": _aim("compaction", 20, 5.0, "redis locks"),
    "cleanup": _aim("delay", 4, 2.0, "redis expiry"),
}  # fmt: skip


def options_for_aim(name: str, seed: int, mutant: str = "") -> Options:
    aim = AIMS[name]
    return Options(
        seed=seed, nodes=aim.nodes_for(seed), duration_s=aim.duration_s, mutant=mutant, without=aim.without, aim=name
    )
