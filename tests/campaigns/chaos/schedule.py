"""The seeded schedule of faults.

A campaign consists of rounds, each of which contains every kind of fault in shuffled order. Leader kills are weighted
to give well over 30 in 20 minutes. The seed does not determine which node leads, or how long recovery takes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from random import Random
from typing import NamedTuple

from tests.campaigns.chaos import faults
from tests.campaigns.chaos.faults import Fault
from tests.campaigns.runner import shuffled_rounds


class Entry(NamedTuple):
    fault: type[Fault]
    per_round: int
    duration_s: tuple[float, float]


# Durations range from less than an election to more than the 4 s after which a node disconnects a silent peer.
ROUND = (
    Entry(faults.KillLeader, 8, (0.3, 1.5)),
    Entry(faults.KillFollower, 1, (0.3, 4.0)),
    Entry(faults.KillMajority, 1, (0.2, 2.0)),
    Entry(faults.KillAll, 1, (0.0, 1.0)),
    Entry(faults.PauseLeader, 2, (0.2, 5.0)),
    Entry(faults.PauseFollower, 1, (0.5, 6.0)),
    Entry(faults.PauseAll, 1, (0.5, 3.0)),
    Entry(faults.RollingRestart, 1, (0.0, 0.0)),
    Entry(faults.TransferLeadership, 1, (0.5, 1.0)),
    Entry(faults.IsolateLeader, 1, (1.5, 7.0)),
    Entry(faults.IsolateLeaderLossy, 1, (1.5, 7.0)),
    Entry(faults.IsolateFollower, 1, (1.5, 7.0)),
    Entry(faults.IsolateAll, 1, (0.5, 5.0)),
    Entry(faults.BlockLeaderOutbound, 1, (1.5, 6.0)),
    Entry(faults.BlockLeaderInbound, 1, (1.5, 6.0)),
    Entry(faults.FollowerOneWay, 1, (1.5, 6.0)),
    Entry(faults.HalfOpen, 1, (3.0, 5.0)),
    Entry(faults.PartialPartition, 1, (1.5, 6.0)),
    Entry(faults.Delay, 1, (2.0, 5.0)),
    Entry(faults.SlowLeader, 1, (2.0, 5.0)),
    Entry(faults.Flapping, 1, (3.0, 6.0)),
    Entry(faults.ResetClients, 1, (1.0, 3.0)),
    Entry(faults.IsolateLeaderFromClients, 1, (0.5, 3.0)),
    Entry(faults.LeaderDiskFull, 1, (1.0, 3.0)),
    Entry(faults.FollowerDiskFull, 1, (1.0, 3.0)),
    # Longer than the 5 s within which writes must resume. After 10 s, a node treats its disk as failed.
    Entry(faults.LeaderDiskHangs, 1, (6.0, 14.0)),
    Entry(faults.LeaderDiskSlowsAndHangs, 1, (6.0, 14.0)),
    Entry(faults.FollowerDiskHangs, 1, (6.0, 14.0)),
    Entry(faults.FollowerDiskSlowsAndHangs, 1, (6.0, 14.0)),
    Entry(faults.LeaderBitFlip, 1, (0.0, 0.0)),
    Entry(faults.FollowerBitFlip, 1, (0.0, 0.0)),
    Entry(faults.BitFlipAndRestart, 1, (0.0, 0.0)),
    Entry(faults.LogBitFlip, 1, (0.0, 0.0)),
    Entry(faults.JoinAndLeave, 1, (0.0, 0.0)),
    Entry(faults.ReplaceNode, 1, (0.0, 0.0)),
    Entry(faults.KillAllAndBackup, 1, (0.0, 1.0)),
    Entry(faults.RollbackWithBackupStopped, 1, (1.0, 4.0)),
    Entry(faults.RollbackWithBackupRunning, 1, (1.0, 4.0)),
)
# The delay after each recovery, long enough to observe normal operation.
COOLDOWN_S = (0.4, 1.2)


class PlannedFault(NamedTuple):
    """A scheduled fault. It has its own `seed`, so that its random choices do not affect later faults."""

    number: int
    fault: type[Fault]
    duration_s: float
    cooldown_s: float
    seed: int

    def __str__(self) -> str:
        return f"#{self.number} {self.fault.kind}, for {self.duration_s:.1f} s"


def plan(*faults: tuple[type[Fault], float]) -> list[PlannedFault]:
    """Build a fixed plan from pairs of a fault and its duration in seconds."""
    return [
        PlannedFault(number, fault, duration_s, COOLDOWN_S[0], number)
        for number, (fault, duration_s) in enumerate(faults, start=1)
    ]


def filter_names(names: Iterable[str], only: str) -> list[str]:
    """Return the names that contain any comma-separated substring in `only`. An empty string matches all."""
    return [name for name in names if any(pattern in name for pattern in only.split(","))]


def schedule(seed: int, only: str = "") -> Iterator[PlannedFault]:
    """Yield the faults that match `only` indefinitely, or nothing if none matches."""
    per_round = {entry: entry.per_round for entry in ROUND if filter_names([entry.fault.kind], only)}
    return _generate(Random(seed), per_round, 0) if per_round else iter(())


def only_leader_kills(seed: int, after: int) -> Iterator[PlannedFault]:
    """Yield extra leader kills, numbered from `after + 1`, for a campaign that is short of them."""
    return _generate(Random(seed), {entry: 1 for entry in ROUND if entry.fault is faults.KillLeader}, after)


def _generate(rng: Random, per_round: dict[Entry, int], after: int) -> Iterator[PlannedFault]:
    for number, entry in enumerate(shuffled_rounds(rng, per_round), start=after + 1):
        duration_s, cooldown_s = rng.uniform(*entry.duration_s), rng.uniform(*COOLDOWN_S)
        yield PlannedFault(number, entry.fault, duration_s, cooldown_s, rng.getrandbits(32))
