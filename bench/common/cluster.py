"""The cluster under test: three nodes with default settings and fsync enabled."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Self

import kvstore
from bench.common.results import BenchError
from bench.rig.cluster import Cluster
from bench.rig.process import wait_until
from kvstore.protocol import versions

NODES = 3
# A local node normally responds within milliseconds.
_TIMEOUT_S = 10.0
_PUTS_PER_TXN = 500


class MeasuredCluster(Cluster):
    """A context manager that starts the nodes and waits for a leader. Use it outside an event loop.

    Status requests go to `url`, which must include an access key if the cluster requires one.
    """

    def __init__(self, path: Path, ports: Sequence[int] = (), arguments: Sequence[str] = ()) -> None:
        super().__init__(path, NODES, arguments=("--with-parent", *arguments), ports=ports)
        self.url = self.endpoints
        self.leader_address = ""

    def __enter__(self) -> Self:
        try:
            for name in self.nodes:
                self.start(name)
            # A new cluster reaches the latest cluster version only after its leader has heard from all members.
            self.leader_address = wait_until(
                "a leader", lambda: find_leader(self.url, versions.VERSION), self.nodes.values()
            )
        except BaseException:
            self.kill_all()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        """Stop the nodes cleanly, because an aged shop's data directories are reused."""
        try:
            for name in self.nodes:
                self.stop(name)
        finally:
            self.kill_all()

    @property
    def pids(self) -> Mapping[str, list[int]]:
        pids = {node.client_address: node.pid for node in self.nodes.values()}
        return {"leader": [pids.pop(self.leader_address)], "followers": list(pids.values())}

    def check(self) -> None:
        """Raise an error if a node has exited or the leader has changed, which would invalidate the results."""
        for node in self.nodes.values():
            node.check()
        if (leader := find_leader(self.url)) != self.leader_address:
            raise BenchError(f"the leader changed from {self.leader_address} to {leader or 'none'} during the run")


def find_leader(url: str, version: int = 0) -> str:
    """Return the leader's client address, or "" if there is none or the cluster version is below `version`."""

    async def query() -> str:
        async with kvstore.connect(url, timeout_s=_TIMEOUT_S) as kv:
            status = await kv.status()
        return status.leader_client_address if status.leader and status.cluster_version >= version else ""

    try:
        return asyncio.run(query())
    except kvstore.Unavailable:
        return ""


def populate(url: str, records: Iterable[kvstore.Put]) -> None:
    puts = list(records)

    async def write() -> None:
        async with kvstore.connect(url, timeout_s=_TIMEOUT_S) as kv:
            for start in range(0, len(puts), _PUTS_PER_TXN):
                await kv.txn(success=puts[start : start + _PUTS_PER_TXN])

    asyncio.run(write())
