"""The state behind the `/demo` page: the cluster, the flash sale and the emails.

The sale runs in a child process (`python -m demo flash-sale`), so that its buyers do not slow down the storefront and
only the child reads the user service's access key. The child exits when its stdin pipe closes, so it cannot outlive
this process.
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

import kvstore
from demo.page.local_cluster import DemoFailed, LocalCluster, dev_store
from demo.page.state import ControlRefused, Sale
from services.shared.emails.mailers import EmailMessage, FileMailer

_SALE_ACCESS_KEY: Final = "users"  # the sale needs to create a staff account
_SALE_RETRY_TIMEOUT_S: Final = 600  # buyers wait while the visitor explores a cluster without a majority

_decode_sale = msgspec.json.Decoder(Sale).decode


class DemoControls:
    """Controls for the cluster that `kvstore dev` runs in `data_dir`.

    `store` may use any access key. `sale_options` are extra options for `python -m demo flash-sale`.
    """

    def __init__(
        self, store: kvstore.Client, data_dir: str, users_url: str, orders_url: str, sale_options: Sequence[str] = ()
    ) -> None:
        self._data_dir = data_dir
        self.cluster = LocalCluster(store, data_dir)
        self._sale_options = ("--users-url", users_url, "--orders-url", orders_url, *sale_options)
        self._sale: Sale | None = None
        self._sale_task: asyncio.Task[None] | None = None

    async def start_sale(self, crowd_url: str = "") -> None:
        """Start a flash sale in the background. Raises `ControlRefused`.

        If `crowd_url` is given, the storefront at that URL is flooded with visitors first.
        """
        has_leader = any(node.state == "leader" for node in await self.cluster.describe())
        if self._sale is not None and not self._sale.is_over:
            raise ControlRefused("sale_running")
        if not has_leader:
            raise ControlRefused("no_leader")
        self._sale = Sale()
        self._sale_task = asyncio.create_task(self._run_sale(crowd_url))

    async def sale(self) -> Sale | None:
        return self._sale

    async def emails(self, count: int) -> list[EmailMessage]:
        return await asyncio.to_thread(FileMailer(Path(self._data_dir) / "mail").newest, count)

    async def close(self) -> None:
        """Stop any running sale. Its product is archived by the next sale."""
        if self._sale_task is not None:
            self._sale_task.cancel()
            await asyncio.wait([self._sale_task])

    async def _run_sale(self, crowd_url: str) -> None:
        """Run the child and track its progress. The final state is published only after the child exits."""
        sale = Sale()
        failure = "the sale was stopped"
        try:
            child = await self._start_child(crowd_url)
            try:
                assert child.stdout is not None, "expected stdout to be a pipe"
                async for line in child.stdout:
                    if line.startswith(b"{"):  # other lines are log output
                        sale = _decode_sale(line)
                        self._sale = self._sale if sale.is_over else sale
                failure = f"the sale process exited with code {await child.wait()}; see the storefront's log"
            finally:
                await _kill_child(child)
        except (DemoFailed, kvstore.StartupError, OSError, msgspec.MsgspecError) as error:
            failure = str(error)
        finally:
            self._sale = sale if sale.is_over else sale.aborted(failure)

    async def _start_child(self, crowd_url: str) -> Process:
        url = dev_store(self._data_dir, for_users=True).url(_SALE_ACCESS_KEY)
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "demo", "flash-sale", "--with-parent", "--crowd-url", crowd_url, *self._sale_options,
            "--retry-timeout", str(_SALE_RETRY_TIMEOUT_S),
            env=os.environ | {"KVSTORE_URL": url, "KVSTORE_USERS_URL": url}, stdin=PIPE, stdout=PIPE,
        )  # fmt: skip


async def _kill_child(child: Process) -> None:
    if child.returncode is None:
        with contextlib.suppress(ProcessLookupError):  # it has just exited
            child.kill()
    assert child.stdin is not None, "expected stdin to be a pipe"
    child.stdin.close()
    await child.wait()
