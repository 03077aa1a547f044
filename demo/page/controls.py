"""The buttons of the page `/demo` in the shop of `make run`: kill a node, and start a flash sale.

The sale runs in a child process, `python -m demo flash-sale`. So its buyers do not slow the pages down, and only
the child reads the access key of the user service. Its standard input is a pipe, so it also ends if this process is
killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

import kvstore
from demo.page.local_cluster import DemoFailed, LocalCluster, dev_store
from demo.page.state import ControlRefused, Node, Sale
from services.shared.emails.mailers import EmailMessage, FileMailer

_SALE_KEY: Final = "users"  # the sale creates an account for staff

_decode_sale = msgspec.json.Decoder(Sale).decode


class DemoControls:
    """The buttons for the cluster that `kvstore dev` runs in `data_dir`. Any access key is enough for `store`.

    `sale_options` are further options of `python -m demo flash-sale`."""

    def __init__(
        self, store: kvstore.Client, data_dir: str, users_url: str, orders_url: str, sale_options: Sequence[str] = ()
    ) -> None:
        self._data_dir = data_dir
        self._cluster = LocalCluster(store, data_dir)
        self._sale_options = ("--users-url", users_url, "--orders-url", orders_url, *sale_options)
        self._killing = asyncio.Lock()
        self._sale: Sale | None = None
        self._selling: asyncio.Task[None] | None = None

    async def nodes(self) -> list[Node]:
        """Return the nodes that can be killed. There are none if the cluster has not started."""
        try:
            cluster = self._cluster.read()
        except DemoFailed:
            return []
        working = {
            name: Node(name, "leader" if status.role == "leader" else "follower", status.term)
            for name, status in (await self._cluster.working(cluster)).items()
        }
        return [working.get(node.name) or Node(node.name, "down") for node in cluster.nodes]

    async def kill(self, name: str) -> None:
        """Kill the process of a node with SIGKILL. Raises `ControlRefused`."""
        async with self._killing:  # otherwise two clicks could each count on the node that the other one kills
            try:
                cluster = self._cluster.read()
            except DemoFailed as error:
                raise ControlRefused("unknown_node") from error
            node = cluster.node(name)
            if node is None:
                raise ControlRefused("unknown_node")
            working = await self._cluster.working(cluster)
            if name not in working:
                raise ControlRefused("node_down")
            voters = {member.name for member in working[name].members if member.voter}
            if len(voters & (working.keys() - {name})) <= len(voters) // 2:
                raise ControlRefused("would_lose_quorum")
            try:
                self._cluster.kill(node)
            except DemoFailed as error:
                raise ControlRefused("node_down") from error

    async def start_sale(self, crowd_url: str = "") -> None:
        """Start a flash sale, and return at once. If `crowd_url` is the address of the pages, a crowd visits them
        first. Raises `ControlRefused`."""
        if self._sale is not None and not self._sale.is_over:
            raise ControlRefused("sale_running")
        self._sale = Sale()
        self._selling = asyncio.create_task(self._sell(crowd_url))

    async def sale(self) -> Sale | None:
        """Return the progress that the newest sale has told last, or None if there was no sale yet."""
        return self._sale

    async def emails(self, count: int) -> list[EmailMessage]:
        return await asyncio.to_thread(FileMailer(Path(self._data_dir) / "mail").newest, count)

    async def close(self) -> None:
        """Stop a sale that is running. The next sale archives its product."""
        if self._selling is not None:
            self._selling.cancel()
            await asyncio.wait([self._selling])

    async def _sell(self, crowd_url: str) -> None:
        """Run the child, and keep its progress. The sale is over only when the child has ended."""
        sale, failure = Sale(), "the sale was stopped"
        try:
            child = await self._start_child(crowd_url)
            try:
                assert child.stdout is not None, "started with a pipe"
                async for line in child.stdout:
                    if line.startswith(b"{"):  # any other line is from its log
                        sale = _decode_sale(line)
                        self._sale = self._sale if sale.is_over else sale
                failure = f"the buyers' process ended with code {await child.wait()}; the log of the pages says why"
            finally:
                await _end(child)
        except (DemoFailed, kvstore.StartupError, OSError, msgspec.MsgspecError) as error:
            failure = str(error)
        finally:
            self._sale = sale if sale.is_over else replace(sale, state="failed", failure=failure)

    async def _start_child(self, crowd_url: str) -> Process:
        """Raises `DemoFailed`, `kvstore.StartupError` and OSError."""
        url = dev_store(self._data_dir, of_users=True).url(_SALE_KEY)
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "demo", "flash-sale", "--with-parent", "--crowd-url", crowd_url, *self._sale_options,
            env=os.environ | {"KVSTORE_URL": url, "KVSTORE_USERS_URL": url}, stdin=PIPE, stdout=PIPE,
        )  # fmt: skip


async def _end(child: Process) -> None:
    """Kill the child if it still runs, and close its pipes. It has nothing to save."""
    if child.returncode is None:
        with contextlib.suppress(ProcessLookupError):  # it has ended in this moment
            child.kill()
    assert child.stdin is not None, "started with a pipe"
    child.stdin.close()
    await child.wait()
