"""The cluster that is measured: three nodes of the tests' rig, with default settings and fsync on."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Self

import kvstore
from bench.common.results import BenchError
from kvstore.protocol import versions
from tests.support.rig.cluster import Cluster
from tests.support.rig.process import wait_until

NODES = 3
# A node on this machine responds within milliseconds. After this time, something hangs.
_RESPONSE_S = 10.0
_PUTS_AT_ONCE = 500


class MeasuredCluster(Cluster):
    """`with MeasuredCluster(scratch) as cluster` starts the nodes, and waits for a leader.

    Use it outside an event loop. `url` is for our own requests. If the nodes ask for an access key, add one to it.
    """

    def __init__(self, path: Path, ports: Sequence[int] = (), arguments: Sequence[str] = ()) -> None:
        super().__init__(path, NODES, arguments=("--with-parent", *arguments), ports=ports)
        self.url = self.endpoints
        self.leader_address = ""

    def __enter__(self) -> Self:
        try:
            for name in self.nodes:
                self.start(name)
            # A new cluster takes requests of the newest version only when its leader has seen all members.
            self.leader_address = wait_until(
                "a leader", lambda: leader_of(self.url, versions.VERSION), self.nodes.values()
            )
        except BaseException:
            self.kill_all()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        """Stop the nodes cleanly, because the directories of an aged shop are used again."""
        try:
            for name in self.nodes:
                self.stop(name)
        finally:
            self.kill_all()

    @property
    def pids(self) -> Mapping[str, list[int]]:
        """The process ids by role."""
        pids = {node.client_address: node.pid for node in self.nodes.values()}
        return {"leader": [pids.pop(self.leader_address)], "followers": list(pids.values())}

    def check(self) -> None:
        """Raise an error if a node has ended or the leader has changed. Then the figures mix two situations."""
        for node in self.nodes.values():
            node.check()
        if (leader := leader_of(self.url)) != self.leader_address:
            raise BenchError(f"the leader changed from {self.leader_address} to {leader or 'none'} during the run")


def leader_of(url: str, version: int = 0) -> str:
    """Return the leader's address for clients. Empty if no node responds, or if the cluster has no leader or a version
    below `version`."""

    async def ask() -> str:
        async with kvstore.connect(url, timeout_s=_RESPONSE_S) as kv:
            status = await kv.status()
        return status.leader_client_address if status.leader and status.cluster_version >= version else ""

    try:
        return asyncio.run(ask())
    except kvstore.Unavailable:
        return ""


def prepare(url: str, records: Iterable[kvstore.Put]) -> None:
    """Write the records that a workload needs. Raises KvError."""
    puts = list(records)

    async def write() -> None:
        async with kvstore.connect(url, timeout_s=_RESPONSE_S) as kv:
            for at in range(0, len(puts), _PUTS_AT_ONCE):
                await kv.txn(success=puts[at : at + _PUTS_AT_ONCE])

    asyncio.run(write())
