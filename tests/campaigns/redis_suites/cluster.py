"""A three-node cluster with gateways, whose leader is killed repeatedly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import redis

from bench.rig.cluster import CLI_MODULE, Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from tests.campaigns.redis_suites.service import run_module

# How long a killed node stays down, as with `kvstore dev --restart-after 2`.
_DOWNTIME_S = 2.0
# New entries arrive constantly, so a node counts as caught up when it lags by fewer than this.
_LAG_MAX = 100


class LeaderKiller:
    """Kills the leader with SIGKILL and restarts it every `interval_s` seconds, or never if that is 0.

    Three nodes tolerate only one failure, so each kill waits until all nodes have caught up, which can be slow on a
    busy machine.
    """

    def __init__(self, cluster: Cluster, interval_s: float) -> None:
        self._cluster = cluster
        self.interval_s = interval_s
        self.count = 0
        """The number of completed kill-and-restart cycles."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while self.interval_s:
            kill_at = loop.time() + self.interval_s - _DOWNTIME_S
            await until(self._all_caught_up, PATIENCE_S, "all nodes to catch up", poll_s=0.2)
            await asyncio.sleep(kill_at - loop.time())
            leader = await self._cluster.leader()
            self._cluster.kill(leader)
            await asyncio.sleep(_DOWNTIME_S)
            self._cluster.start(leader)
            self.count += 1

    async def wait_for_kills(self, count: int) -> None:
        """Wait for `count` more kills. Return immediately if killing is disabled."""
        target = self.count + count

        async def has_enough_kills() -> bool:
            return self.count >= target

        if self.interval_s:
            await until(has_enough_kills, count * (self.interval_s + PATIENCE_S), f"{count} kills", poll_s=0.1)

    async def _all_caught_up(self) -> bool:
        statuses = await asyncio.gather(*map(self._cluster.status, self._cluster.nodes))
        nodes = [status for status in statuses if status is not None]
        commit_index = max((node.commit_index for node in nodes), default=0)
        return len(nodes) == len(statuses) and all(commit_index - node.applied_index < _LAG_MAX for node in nodes)


@asynccontextmanager
async def open_cluster(
    path: Path, interval_s: float, gateways: int = 1
) -> AsyncIterator[tuple[list[int], LeaderKiller]]:
    """Start the cluster, and yield the gateways' ports and the running `LeaderKiller`."""
    ports = free_ports(gateways)
    async with Cluster(path, arguments=("--with-parent",)) as cluster:
        with ExitStack() as stack:
            for port in ports:
                arguments = ("redis", "--listen", f"127.0.0.1:{port}", "--endpoints", cluster.endpoints)
                stack.enter_context(run_module(path, f"gateway-{port}", CLI_MODULE, *arguments))
            await asyncio.gather(*map(wait_for_redis, ports))
            killer = LeaderKiller(cluster, interval_s)
            task = asyncio.create_task(killer.run())
            try:
                yield ports, killer
                if task.done():
                    task.result()
            finally:
                task.cancel()
                await asyncio.wait([task])


async def wait_for_redis(port: int) -> None:
    await until(lambda: asyncio.to_thread(_ping, port), PATIENCE_S, f"a reply to PING on port {port}")


def _ping(port: int) -> bool:
    try:
        with redis.Redis(port=port) as client:
            return bool(client.ping())
    except redis.RedisError:
        return False
