"""Injects the four failures, and measures how long each stops the client from taking orders.

The client has recovered once `RECOVERY_ORDERS` orders have been acknowledged after the failure ends. All processes use
the same monotonic clock.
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

from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from tests.campaigns.chaos.meter import longest_gap
from tests.campaigns.hardships.program import ORDERS, STOCK
from tests.campaigns.hardships.resolver import write_names
from tests.campaigns.runner import Campaign, checking, option

INITIAL_STOCK = 1_000_000_000
# Enough to show sustained progress rather than a single success.
RECOVERY_ORDERS = 20


class Options(msgspec.Struct, frozen=True, kw_only=True):
    hold: Annotated[float, option("seconds to hold the idle connections, and to keep the disks full")] = 60.0
    connections: Annotated[int, option("the number of idle connections to each node")] = 1000


class Hardships(Campaign[Options]):
    title = "Four common operational failures"

    async def execute(self) -> None:
        hold_s = self.options.hold
        count = self.options.connections
        async with Testbed(self.path) as shop:
            for description, inject in (
                (f"ulimit -n 256, and {count:,} idle connections", partial(shop.hold_idle_connections, count, hold_s)),
                (f"disks full for {hold_s:g} s", partial(shop.fill_disks, hold_s)),
                ("all nodes restart at new addresses", shop.change_addresses),
                ("all nodes are lost, and restored from a backup", shop.restore),
            ):
                with checking(f"no recovery: {description}"):
                    started_at = time.monotonic()
                    await inject()
                    ended_at = time.monotonic()
                    await shop.program.wait_for_orders(RECOVERY_ORDERS)
                times = [at for _, at in shop.program.orders()]
                recovery_s = min(at for at in times if at > ended_at) - ended_at
                self.log(
                    f"{description}: recovered {recovery_s:.2f} s after the fault ended "
                    f"(longest gap between orders: {longest_gap(times, started_at, times[-1]):.1f} s)"
                )
            with checking("orders and stock are inconsistent"):
                self.log(
                    f"{await shop.audit():,} orders in the store, with no duplicates and no acknowledged order lost"
                )


class Program(Process):
    """The client process, which logs one line per acknowledged order."""

    def orders(self) -> list[tuple[int, float]]:
        """Return the number and time of each acknowledged order. Fail if the process has exited."""
        self.check()
        return [(int(number), float(at)) for number, at in re.findall(r"(?m)^(\d+) ([\d.]+)\n", self.log())]

    async def wait_for_orders(self, count: int) -> None:
        before = len(self.orders())

        async def has_enough_orders() -> bool:
            return len(self.orders()) >= before + count

        await until(has_enough_orders, PATIENCE_S, f"{count} more orders")


class Testbed:
    """A three-node cluster and the client that writes orders to it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._hosts_file = path / "names"
        self.cluster = Cluster(path, main="tests.campaigns.hardships.few_descriptors")
        self.program: Program
        self.backup_started_at = self.lost_at = float("inf")

    async def __aenter__(self) -> Testbed:
        async with AsyncExitStack() as cleanup:
            await cleanup.enter_async_context(self.cluster)
            async with self.cluster.client() as kv:
                await kv.put(STOCK, b"%d" % INITIAL_STOCK)
            self._publish_addresses()
            nodes = self.cluster.nodes.values()
            endpoints = ",".join(f"{node.name}.test:{node.client_address.split(':')[1]}" for node in nodes)
            command = python("tests.campaigns.hardships.program", endpoints, str(self._hosts_file))
            self.program = Program(self._path / "program.log", command).start()
            cleanup.callback(self.program.kill)
            await self.program.wait_for_orders(RECOVERY_ORDERS)
            cleanup.pop_all()
        return self

    async def __aexit__(self, *error: object) -> None:
        self.program.kill()
        await self.cluster.__aexit__(*error)  # type: ignore[arg-type]

    def _publish_addresses(self) -> None:
        nodes = self.cluster.nodes.values()
        write_names(self._hosts_file, {f"{node.name}.test": node.client_address.split(":")[0] for node in nodes})

    async def hold_idle_connections(self, count: int, hold_s: float) -> None:
        soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        descriptor_count = max(soft_limit, count * len(self.cluster.nodes) + 256)  # later tests inherit the limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(descriptor_count, hard_limit), hard_limit))
        with ExitStack() as stack:
            for node in self.cluster.nodes.values():
                host, port = node.client_address.split(":")
                for _ in range(count):
                    sock = stack.enter_context(socket.socket())
                    sock.setblocking(False)
                    sock.connect_ex((host, int(port)))
            await asyncio.sleep(hold_s)

    async def fill_disks(self, hold_s: float) -> None:
        for name in self.cluster.nodes:
            self.cluster.fill_disk(name)
        await asyncio.sleep(hold_s)
        for name in self.cluster.nodes:
            self.cluster.free_disk(name)

    async def change_addresses(self) -> None:
        """Kill all nodes, and restart them at new addresses with an updated --peers."""
        cluster = self.cluster
        for name in cluster.nodes:
            cluster.kill(name)
        for node in cluster.nodes.values():
            node.peer_address = node.peer_address.replace("127.0.0.1:", "127.0.0.2:")
            node.client_address = node.client_address.replace("127.0.0.1:", "127.0.0.2:")
        self._publish_addresses()
        for name in cluster.nodes:
            cluster.start(name)

    async def restore(self) -> None:
        cluster = self.cluster
        file = str(self._path / "shop.backup")
        self.backup_started_at = time.monotonic()
        await self._command("backup", file)
        await self.program.wait_for_orders(RECOVERY_ORDERS)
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

    async def audit(self) -> int:
        """Check that no acknowledged order is lost and that the stock matches. Return the number of orders.

        Orders acknowledged between the backup and the loss of the nodes are exempt, because the restore discards them.
        """
        acknowledged = {
            number for number, at in self.program.orders() if at < self.backup_started_at or at > self.lost_at
        }
        self.program.kill()
        async with self.cluster.client() as kv:
            stored = {int(record.key.removeprefix(ORDERS)) async for record in kv.scan(prefix=ORDERS)}
            stock = await kv.get(STOCK)
        assert not acknowledged - stored, f"{len(acknowledged - stored)} acknowledged orders are lost"
        assert stock is not None
        assert int(stock.value) == INITIAL_STOCK - len(stored), "the stock does not match the number of orders"
        return len(stored)
