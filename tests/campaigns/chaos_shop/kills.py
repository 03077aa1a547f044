"""The order of the kills. It follows from the seed, except for the store's leader at that moment.

There are two independent lanes, one for the nodes of both clusters and one for services. So a service may start just
when its cluster has no leader. In each lane, the next kill comes after a pause when the last one is over.

To add a kind of kill, put a `Target` into a round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple

from tests.campaigns.runner import shuffled_rounds


class Scene(NamedTuple):
    """The nodes of one cluster at the moment of a kill, and the kill's own chance."""

    leader: str
    followers: list[str]
    chance: Random


class Target(NamedTuple):
    """`victims` returns the names of the processes to kill, as `Shop` uses them. `down_s` has the shortest and the
    longest time until they start again."""

    name: str
    victims: Callable[[Scene], list[str]]
    # A worker's claims end 10 s after its death. If it comes back sooner, it meets its own claims. If it comes back
    # later, another worker has taken them over.
    down_s: tuple[float, float] = (0.0, 4.0)


# How often each target comes in a round.
STORE_ROUND = {
    Target("the leader", lambda now: [now.leader]): 4,
    Target("a follower", lambda now: [now.chance.choice(now.followers)]): 2,
    Target("two nodes", lambda now: [now.leader, now.chance.choice(now.followers)]): 1,
}
SERVICE_ROUND = {
    Target("an order service", lambda now: [now.chance.choice(("orders 1", "orders 2"))]): 4,
    Target("both order services", lambda _: ["orders 1", "orders 2"]): 1,
    Target("the user service", lambda _: ["users"]): 2,
    Target("a worker", lambda now: [now.chance.choice(("worker 1", "worker 2"))]): 4,
    Target("both workers", lambda _: ["worker 1", "worker 2"]): 1,
    Target("the provider", lambda _: ["psp"]): 3,
}


class Kill(NamedTuple):
    """`chance` chooses the process if there are several."""

    target: Target
    pause_s: float
    down_s: float
    chance: Random


def lane(seed: int, times: dict[Target, int], pause_s: float) -> Iterator[Kill]:
    """Yield kills without end. The pauses between them are about `pause_s`."""
    chance = Random(f"{seed} {' '.join(target.name for target in times)}")
    for target in shuffled_rounds(chance, times):
        down_s, calm_s = chance.uniform(*target.down_s), chance.uniform(0.5, 1.5) * pause_s
        yield Kill(target, calm_s, down_s, Random(chance.getrandbits(32)))
