"""A Redis gateway process, whose clients run the raffle workload and create expiring keys."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Self, cast

import hiredis

from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S
from tests.campaigns.chaos.features.base import Feature
from tests.support.checkers.history import History
from tests.support.workloads.base import gather_all
from tests.support.workloads.redis.raffle import RaffleWorkload
from tests.support.workloads.redis.redis_calls import Gateways, find_failure


class Gateway(Feature):
    events = ("kill the gateway",)
    pause_s = 20.0

    async def start(self) -> None:
        (self._port,) = free_ports(1)
        self._process = self.create_program("gateway")
        await self.kill_gateway()
        prefix = b"raffle/%d/" % len(self.programs)
        self._raffles = RaffleWorkload(History(time.monotonic), cast(Gateways, self), prefix=prefix)
        await self._raffles.set_up(self.kv)

    async def kill_gateway(self) -> None:
        self._process.kill()
        self._process.launch("redis", "--listen", f"127.0.0.1:{self._port}")

    async def step(self) -> None:
        await gather_all(self._raffles.step(self.kv, worker, self.rng) for worker in range(2))
        key = b"list/%d" % self.rng.randrange(100)
        find_failure(await self.run((b"RPUSH", key, b"x"), (b"PEXPIRE", key, b"2000")))

    async def finish(self) -> None:
        await self._raffles.finish(self.kv)
        self._raffles.check()
        self.context.counts["Redis operations checked"] += len(self._raffles.history.entries)
        await self.close()

    # --- stand-ins for the workload's gateway pool, gateway and connection --------------------------------------------

    def for_client(self, kv: object) -> Self:
        return self

    @contextmanager
    def connected(self) -> Iterator[Self]:
        yield self

    async def run(self, *commands: tuple[bytes, ...]) -> list[Any]:
        """Send commands on a new connection. If it breaks, each missing reply is an "outcome unknown" error."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                try:
                    reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
                    break
                except ConnectionError:  # the gateway is starting
                    await asyncio.sleep(0.05)
            parser = hiredis.Reader()
            replies = []
            with closing(writer), suppress(ConnectionError):
                writer.write(b"".join(map(hiredis.pack_command, commands)))
                while len(replies) < len(commands) and (data := await reader.read(65536)):
                    parser.feed(data)
                    while (reply := parser.gets()) is not False:
                        replies.append(reply)
        return replies + [hiredis.ReplyError("ERR outcome unknown")] * (len(commands) - len(replies))
