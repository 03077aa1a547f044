"""The four hardships. Measures for each how long the program took no orders.

A hardship begins, lasts, and ends. The program has recovered when `ORDERS_AFTER` more orders have been acknowledged
than at the end of the hardship. All processes share the clock of the measured times.
"""

from __future__ import annotations

import asyncio
import re
import resource
import shutil
import socket
import time
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec

from tests.campaigns.chaos.meter import longest_gap
from tests.campaigns.hardships.names import write_names
from tests.campaigns.hardships.program import ORDERS, STOCK
from tests.campaigns.runner import Campaign, checking, option
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import Cluster, run_command, until
from tests.support.rig.process import Process, python

STOCKED = 1_000_000_000
# Enough to see that the program goes on, and that the first order was not the last.
ORDERS_AFTER = 20


class Options(msgspec.Struct, frozen=True, kw_only=True):
    hold: Annotated[float, option("how many seconds the connections stay, and the disk is full")] = 60.0
    connections: Annotated[int, option("the number of idle connections to each node")] = 1000


class Hardships(Campaign[Options]):
    title = "Four hardships of an ordinary machine"

    async def play(self) -> None:
        hold_s, count = self.options.hold, self.options.connections
        async with Setting(self.path) as shop:
            for what, trouble in (
                (f"ulimit -n 256, and {count:,} idle connections", partial(shop.idle_connections, count, hold_s)),
                (f"a disk that is full for {hold_s:g} s", partial(shop.full_disk, hold_s)),
                ("all nodes come back at other addresses", shop.new_addresses),
                ("all nodes are lost, and restored from a backup", shop.restore),
            ):
                with checking(f"not healed: {what}"):
                    struck = time.monotonic()
                    await trouble()
                    ended = time.monotonic()
                    await shop.program.takes_more(ORDERS_AFTER)
                times = [at for _, at in shop.program.orders()]
                self.say(
                    f"{what}: healed {min(at for at in times if at > ended) - ended:.2f} s after the trouble ended "
                    f"(longest time without an order: {longest_gap(times, struck, times[-1]):.1f} s)"
                )
            with checking("the books are right"):
                self.say(f"{await shop.audit():,} orders in the store, each once; no acknowledged one is missing")


class Program(Process):
    """The program that takes orders. Its log has a line for each."""

    def orders(self) -> list[tuple[int, float]]:
        """Return the numbers of the acknowledged orders with their times. Fails if the program has ended."""
        self.check()
        return [(int(number), float(at)) for number, at in re.findall(r"(?m)^(\d+) ([\d.]+)\n", self.log())]

    async def takes_more(self, count: int) -> None:
        """Wait until `count` more orders are acknowledged."""
        before = len(self.orders())

        async def taken() -> bool:
            return len(self.orders()) >= before + count

        await until(taken, PATIENCE_S, f"{count} more orders")


class Setting:
    """A cluster of three nodes, and the program that takes its orders."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._names = path / "names"
        self.cluster = Cluster(path, main="tests.campaigns.hardships.few_descriptors")
        self.program: Program
        self.backup_began_at = self.lost_at = float("inf")

    async def __aenter__(self) -> Setting:
        async with AsyncExitStack() as unless_started:
            await unless_started.enter_async_context(self.cluster)
            async with self.cluster.client() as kv:
                await kv.put(STOCK, b"%d" % STOCKED)
            self._say_where()
            nodes = self.cluster.nodes.values()
            endpoints = ",".join(f"{node.name}.test:{node.client_address.split(':')[1]}" for node in nodes)
            command = python("tests.campaigns.hardships.program", endpoints, str(self._names))
            self.program = Program(self._path / "program.log", command).start()
            unless_started.callback(self.program.kill)
            await self.program.takes_more(ORDERS_AFTER)
            unless_started.pop_all()
        return self

    async def __aexit__(self, *error: object) -> None:
        self.program.kill()
        await self.cluster.__aexit__(*error)  # type: ignore[arg-type]

    def _say_where(self) -> None:
        nodes = self.cluster.nodes.values()
        write_names(self._names, {f"{node.name}.test": node.client_address.split(":")[0] for node in nodes})

    # --- the hardships ------------------------------------------------------------------------------------------------

    async def idle_connections(self, count: int, hold_s: float) -> None:
        """Open `count` connections to each node, send nothing, and close them after `hold_s`."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        needed = count * len(self.cluster.nodes) + 256
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(needed, hard), hard))
        with ExitStack() as opened:
            for node in self.cluster.nodes.values():
                host, port = node.client_address.split(":")
                for _ in range(count):
                    idle = opened.enter_context(socket.socket())
                    idle.setblocking(False)
                    idle.connect_ex((host, int(port)))
            await asyncio.sleep(hold_s)

    async def full_disk(self, hold_s: float) -> None:
        """For `hold_s`, no file of any node can grow."""
        for name in self.cluster.nodes:
            self.cluster.fill_disk(name)
        await asyncio.sleep(hold_s)
        for name in self.cluster.nodes:
            self.cluster.free_disk(name)

    async def new_addresses(self) -> None:
        """Stop all nodes, and start them at other addresses, with --peers for the new ones."""
        cluster = self.cluster
        for name in cluster.nodes:
            cluster.kill(name)
        for node in cluster.nodes.values():
            node.peer_address = node.peer_address.replace("127.0.0.1:", "127.0.0.2:")
            node.client_address = node.client_address.replace("127.0.0.1:", "127.0.0.2:")
        self._say_where()
        for name in cluster.nodes:
            cluster.start(name)

    async def restore(self) -> None:
        """Take a backup. Some orders later, lose all nodes with their directories, and restore them."""
        cluster, file = self.cluster, str(self._path / "shop.backup")
        self.backup_began_at = time.monotonic()
        await self._command("backup", file)
        await self.program.takes_more(ORDERS_AFTER)
        for name, node in cluster.nodes.items():
            cluster.kill(name)
            shutil.rmtree(node.data_dir)
        self.lost_at = time.monotonic()
        for name, node in cluster.nodes.items():
            await self._command(
                "restore", file, "--name", name, "--data-dir", str(node.data_dir), "--peers", cluster.peers
            )
            cluster.initialised.add(name)
        for name in cluster.nodes:
            cluster.start(name)

    async def _command(self, *arguments: str) -> None:
        environment = {"KVSTORE_ENDPOINTS": self.cluster.endpoints}
        code, _, error = await run_command(*arguments, environment=environment)
        assert code == 0, error

    # --- the books ----------------------------------------------------------------------------------------------------

    async def audit(self) -> int:
        """Check that each acknowledged order is there, and that the stock went down by one for each order.
        Return the number of orders.

        A restore takes the store back to its backup. So orders acknowledged between the backup and the
        restore are not expected.
        """
        acknowledged = {
            number for number, at in self.program.orders() if at < self.backup_began_at or at > self.lost_at
        }
        self.program.kill()
        async with self.cluster.client() as kv:
            held = {int(record.key.removeprefix(ORDERS)) async for record in kv.scan(prefix=ORDERS)}
            stock = await kv.get(STOCK)
        assert not acknowledged - held, f"{len(acknowledged - held)} acknowledged orders are lost"
        assert stock is not None
        assert int(stock.value) == STOCKED - len(held), "an order was taken twice, or its cup was not"
        return len(held)
