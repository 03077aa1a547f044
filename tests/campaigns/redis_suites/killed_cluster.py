"""A three-node cluster with gateways, whose leader is killed repeatedly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import redis

from tests.campaigns.redis_suites.service import running
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import CLI_MODULE, Cluster, free_ports, until

# How long a killed node stays down, as with `kvstore dev --restart-after 2`.
_AWAY_S = 2.0
# New entries arrive constantly, so a node counts as caught up when it lags by fewer than this.
_LACKS_MAX = 100


class Kills:
    """Kills the leader with SIGKILL and restarts it every `interval_s` seconds, or never if that is 0.

    Three nodes tolerate only one failure, so each kill waits until all nodes have caught up, which can be slow on a
    busy machine.
    """

    def __init__(self, cluster: Cluster, every_s: float) -> None:
        self._cluster = cluster
        self.every_s = every_s
        self.count = 0
        """The number of completed kill-and-restart cycles."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while self.every_s:
            due = loop.time() + self.every_s - _AWAY_S
            await until(self._is_whole, PATIENCE_S, "all nodes to catch up", poll_s=0.2)
            await asyncio.sleep(due - loop.time())
            leader = await self._cluster.leader()
            self._cluster.kill(leader)
            await asyncio.sleep(_AWAY_S)
            self._cluster.start(leader)
            self.count += 1

    async def more(self, count: int) -> None:
        """Wait for `count` more kills. Return immediately if killing is disabled."""
        last = self.count + count

        async def are_over() -> bool:
            return self.count >= last

        if self.every_s:
            await until(are_over, count * (self.every_s + PATIENCE_S), f"{count} kills", poll_s=0.1)

    async def _is_whole(self) -> bool:
        found = await asyncio.gather(*map(self._cluster.status, self._cluster.nodes))
        nodes = [status for status in found if status is not None]
        last = max((node.commit_index for node in nodes), default=0)
        return len(nodes) == len(found) and all(last - node.applied_index < _LACKS_MAX for node in nodes)


@asynccontextmanager
async def killed_cluster(path: Path, every_s: float, gateways: int = 1) -> AsyncIterator[tuple[list[int], Kills]]:
    """Start the cluster, and yield the gateways' ports and the running `LeaderKiller`."""
    ports = free_ports(gateways)
    async with Cluster(path, arguments=("--with-parent",)) as cluster:
        with ExitStack() as ends:
            for port in ports:
                arguments = ("redis", "--listen", f"127.0.0.1:{port}", "--endpoints", cluster.endpoints)
                ends.enter_context(running(path, f"gateway-{port}", CLI_MODULE, *arguments))
            await asyncio.gather(*map(responding, ports))
            kills = Kills(cluster, every_s)
            killing = asyncio.create_task(kills.run())
            try:
                yield ports, kills
                if killing.done():
                    killing.result()
            finally:
                killing.cancel()
                await asyncio.wait([killing])


async def responding(port: int) -> None:
    """Wait until the server on `port` replies to PING."""
    await until(lambda: asyncio.to_thread(_responses, port), PATIENCE_S, f"a reply to PING on port {port}")


def _responses(port: int) -> bool:
    try:
        with redis.Redis(port=port) as client:
            return bool(client.ping())
    except redis.RedisError:
        return False
