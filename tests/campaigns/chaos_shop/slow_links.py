"""Faults that leave one node connected but behind, by slowing the traffic from its peers. Clients still reach it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.proxy import Rule

SLOW_LINKS = {
    "a follower receives 5 kB/s": Rule(bytes_per_s=5_000),
    "a follower falls 10 s behind": Rule(delay_s=10.0),
    "a follower stays 0.5 s behind": Rule(delay_s=0.5),
}
SLOW_LINK_DURATION_S = 20.0
# A delay grows in steps, because a node treats sudden silence as a partition.
_DELAY_STEP_S = 0.1


@asynccontextmanager
async def slow_links_to(cluster: ProxiedCluster, name: str, rule: Rule) -> AsyncIterator[None]:
    """Apply `rule` to the traffic that a node receives from its peers, until the block ends."""
    network = cluster.network
    has_ended = False

    async def slow_down() -> None:
        for step in range(round(rule.delay_s / _DELAY_STEP_S)):
            if has_ended:  # cancelling a command would leave the proxy's response unread
                return
            await network.cut_one_way(Rule(delay_s=step * _DELAY_STEP_S), cluster.nodes, [name])
            await asyncio.sleep(_DELAY_STEP_S)
        await network.cut_one_way(rule, cluster.nodes, [name])

    task = asyncio.create_task(slow_down())
    try:
        yield
    finally:
        has_ended = True
        await task
        await network.heal()
        await network.reset(cluster.nodes, [name])  # discards the delayed traffic
