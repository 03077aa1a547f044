"""The seeded schedule of kills.

Kills run on two separate schedules, one for store nodes and one for services, so a service may start while its cluster
has no leader. Within a schedule, kills do not overlap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple

from tests.campaigns.runner import shuffled_rounds


class KillContext(NamedTuple):
    leader: str
    followers: list[str]
    rng: Random


class Target(NamedTuple):
    """What to kill. `victims` returns process names as `Shop` knows them, and `down_s` is the range of downtime."""

    name: str
    victims: Callable[[KillContext], list[str]]
    # A worker's claims expire 10 s after it dies. If it restarts sooner, it finds them still in place; otherwise
    # another worker has taken them over.
    down_s: tuple[float, float] = (0.0, 4.0)


# How often each target occurs per round.
STORE_ROUND = {
    Target("the leader", lambda context: [context.leader]): 4,
    Target("a follower", lambda context: [context.rng.choice(context.followers)]): 2,
    Target("two nodes", lambda context: [context.leader, context.rng.choice(context.followers)]): 1,
}
SERVICE_ROUND = {
    Target("an order service", lambda context: [context.rng.choice(("orders 1", "orders 2"))]): 4,
    Target("both order services", lambda _: ["orders 1", "orders 2"]): 1,
    Target("the user service", lambda _: ["users"]): 2,
    Target("a worker", lambda context: [context.rng.choice(("worker 1", "worker 2"))]): 4,
    Target("both workers", lambda _: ["worker 1", "worker 2"]): 1,
    Target("the provider", lambda _: ["psp"]): 3,
}


class Kill(NamedTuple):
    """A scheduled kill. `rng` picks the victim if the target has several candidates."""

    target: Target
    delay_s: float
    down_s: float
    rng: Random


def kill_schedule(seed: int, per_round: dict[Target, int], delay_s: float) -> Iterator[Kill]:
    rng = Random(f"{seed} {' '.join(target.name for target in per_round)}")
    for target in shuffled_rounds(rng, per_round):
        down_s, delay_s = rng.uniform(*target.down_s), rng.uniform(0.5, 1.5) * delay_s
        yield Kill(target, delay_s, down_s, Random(rng.getrandbits(32)))
