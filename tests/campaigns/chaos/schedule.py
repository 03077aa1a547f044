"""The order of the faults. It follows from the seed.

A campaign consists of rounds. Each round has every kind of fault, in a new order. It has enough leader kills for well
over 30 in 20 minutes. The seed does not decide who leads when a fault strikes, nor how long the cluster needs to be
whole again before the next fault.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from random import Random
from typing import NamedTuple

from tests.campaigns.chaos import faults
from tests.campaigns.chaos.faults import Fault
from tests.campaigns.runner import shuffled_rounds


class Entry(NamedTuple):
    """A kind of fault in a round: how often it comes, and how long it holds."""

    fault: type[Fault]
    times: int
    holds_s: tuple[float, float]


# Long faults last longer than 4 s, after which a node gives up a silent peer. Short ones are shorter than an election.
ROUND = (
    Entry(faults.KillLeader, 8, (0.3, 1.5)),
    Entry(faults.KillFollower, 1, (0.3, 4.0)),
    Entry(faults.KillMajority, 1, (0.2, 2.0)),
    Entry(faults.KillAll, 1, (0.0, 1.0)),
    Entry(faults.PauseLeader, 2, (0.2, 5.0)),
    Entry(faults.PauseFollower, 1, (0.5, 6.0)),
    Entry(faults.PauseAll, 1, (0.5, 3.0)),
    Entry(faults.RollingRestart, 1, (0.0, 0.0)),
    Entry(faults.HandOver, 1, (0.5, 1.0)),
    Entry(faults.IsolateLeader, 1, (1.5, 7.0)),
    Entry(faults.IsolateLeaderLossy, 1, (1.5, 7.0)),
    Entry(faults.IsolateFollower, 1, (1.5, 7.0)),
    Entry(faults.IsolateAll, 1, (0.5, 5.0)),
    Entry(faults.LeaderUnheard, 1, (1.5, 6.0)),
    Entry(faults.LeaderHearsNothing, 1, (1.5, 6.0)),
    Entry(faults.FollowerOneWay, 1, (1.5, 6.0)),
    Entry(faults.HalfOpen, 1, (3.0, 5.0)),
    Entry(faults.PartBridge, 1, (1.5, 6.0)),
    Entry(faults.Delay, 1, (2.0, 5.0)),
    Entry(faults.SlowLeader, 1, (2.0, 5.0)),
    Entry(faults.Flapping, 1, (3.0, 6.0)),
    Entry(faults.ResetClients, 1, (1.0, 3.0)),
    Entry(faults.LeaderOutOfClientsReach, 1, (0.5, 3.0)),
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
    Entry(faults.Replace, 1, (0.0, 0.0)),
    Entry(faults.KillAllAndBackup, 1, (0.0, 1.0)),
    Entry(faults.PutBackUnseen, 1, (1.0, 4.0)),
    Entry(faults.PutBackFollowed, 1, (1.0, 4.0)),
)
# Pause after each fault, once the cluster is whole: long enough to see that it works.
CALM_S = (0.4, 1.2)


class Planned(NamedTuple):
    """A fault with its place in the schedule. `chance_seed` is for its own choices, so that they do not change
    those of the next one."""

    number: int
    fault: type[Fault]
    holds_s: float
    calm_s: float
    chance_seed: int

    def __str__(self) -> str:
        return f"#{self.number} {self.fault.kind}, for {self.holds_s:.1f} s"


def plan(*faults: tuple[type[Fault], float]) -> list[Planned]:
    """Return a plan of these faults, each with its duration in seconds."""
    return [
        Planned(number, fault, holds_s, CALM_S[0], number) for number, (fault, holds_s) in enumerate(faults, start=1)
    ]


def chosen(names: Iterable[str], only: str) -> list[str]:
    """Return the names that contain one of the texts in `only`, which commas separate. An empty text chooses all."""
    return [name for name in names if any(text in name for text in only.split(","))]


def schedule(seed: int, only: str = "") -> Iterator[Planned]:
    """Yield the faults that `only` chooses without end, or nothing if it chooses none."""
    times = {entry: entry.times for entry in ROUND if chosen([entry.fault.kind], only)}
    return _planned(Random(seed), times, 0) if times else iter(())


def only_leader_kills(seed: int, after: int) -> Iterator[Planned]:
    """Yield leader kills, for a campaign that has had too few when its time is up."""
    return _planned(Random(seed), {entry: 1 for entry in ROUND if entry.fault is faults.KillLeader}, after)


def _planned(chance: Random, times: dict[Entry, int], after: int) -> Iterator[Planned]:
    for number, entry in enumerate(shuffled_rounds(chance, times), start=after + 1):
        holds_s, calm_s = chance.uniform(*entry.holds_s), chance.uniform(*CALM_S)
        yield Planned(number, entry.fault, holds_s, calm_s, chance.getrandbits(32))
