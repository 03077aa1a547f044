"""A cluster of real processes whose peer and client traffic all goes through the proxy.

Each node listens on its own ports but advertises the proxy's. The harness's own requests (`status`, `leader`,
`converged`) bypass the proxy, so they reach a node even while it is partitioned.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import TracebackType

from bench.rig.cluster import CLI_MODULE, Cluster, Main, NodeProcess, free_ports, until
from bench.rig.patience import PATIENCE_S
from tests.campaigns.chaos.network import Network
from tests.campaigns.chaos.proxy import Listener


class ProxiedCluster(Cluster):
    def __init__(
        self,
        path: Path,
        nodes: int = 3,
        *,
        seed: int = 0,
        main: Main = CLI_MODULE,
        arguments: tuple[str, ...] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(path, nodes, main=main, arguments=arguments, environment=environment)
        self.network = Network(seed)
        self._listeners: dict[str, tuple[int, int]] = {}
        self._name_counter = itertools.count(1)
        for name in self.nodes:
            self._allocate_ports(name)

    async def __aenter__(self) -> ProxiedCluster:
        await self.network.__aenter__()
        try:
            for name in self.nodes:
                await self._open_listeners(name)
            await super().__aenter__()
        except BaseException:
            await self.network.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(exc_type, error, trace)
        await self.network.__aexit__(exc_type, error, trace)

    @property
    def endpoints(self) -> str:
        return ",".join(self._listener_addresses(name)[1] for name in self.nodes)

    @property
    def peers(self) -> str:
        return self.peers_of(self._initial)

    def peers_of(self, names: Iterable[str]) -> str:
        return ",".join(f"{name}={'/'.join(self._listener_addresses(name))}" for name in names)

    def serve_arguments(self, name: str) -> list[str]:
        return [*super().serve_arguments(name), *self._address_options(name)]

    def _address_options(self, name: str) -> list[str]:
        """Return a node's listen and advertise options, which override earlier ones on the command line."""
        node = self.nodes[name]
        peer, client = self._listener_addresses(name)
        return [
            "--listen", node.peer_address, "--client-listen", node.client_address,
            "--advertise", peer, "--client-advertise", client, "--with-parent",
        ]  # fmt: skip

    def _listener_addresses(self, name: str) -> tuple[str, str]:
        peer, client = self._listeners[name]
        return f"127.0.0.1:{peer}", f"127.0.0.1:{client}"

    def _allocate_ports(self, name: str) -> None:
        peer, client = free_ports(2)
        self._listeners[name] = (peer, client)

    async def _open_listeners(self, name: str) -> None:
        await self._open_ports(name, self._listeners[name], ports_of(self.nodes[name]))

    async def _open_ports(self, name: str, listeners: tuple[int, int], targets: tuple[int, int]) -> None:
        """Forward a peer port and a client port to those of the node `name`."""
        await self.network.open(Listener(name, listeners[0], targets[0], for_peers=True))
        await self.network.open(Listener(name, listeners[1], targets[1], for_peers=False))

    async def join_via_proxy(self, name: str, *options: str) -> NodeProcess:
        endpoints = self.endpoints
        if name not in self.nodes:
            peer_port, client_port = free_ports(2)
            self.nodes[name] = NodeProcess(name, self.path, peer_port, client_port)
            self._allocate_ports(name)
            await self._open_listeners(name)
        node = self.nodes[name]
        arguments = [
            "join", "--name", name, "--data-dir", str(node.data_dir), "--endpoints", endpoints, "--timeout", "10",
            *self._address_options(name), *self.arguments, *options,
        ]  # fmt: skip
        node.run(self._main, arguments, self._environment)
        return node

    def wipe(self, name: str) -> None:
        node = self.nodes[name]
        assert not node.running, f"{name} is still running"
        shutil.rmtree(node.data_dir)

    def forget(self, name: str) -> None:
        """Forget a node that has left the cluster. Its proxy listeners stay open."""
        node = self.nodes[name]
        assert not node.running, f"{name} is still running"
        node.reap()
        del self.nodes[name]

    def fresh_name(self) -> str:
        return f"m{next(self._name_counter)}"

    async def wait_for_exit(self, name: str, within_s: float = PATIENCE_S) -> int:
        node = self.nodes[name]

        async def has_exited() -> bool:
            return not node.running

        await until(has_exited, within_s, f"{name} to exit")
        code = node.reap()
        assert code is not None
        return code

    async def terminate(self, name: str, within_s: float = PATIENCE_S) -> int:
        self.nodes[name].signal(signal.SIGTERM)
        return await self.wait_for_exit(name, within_s)

    async def wait_until_healthy(self, within_s: float = PATIENCE_S) -> str:
        """Wait until every node is a voter, follows the same leader and has caught up. Return the leader's name."""
        leader_name = ""

        async def is_healthy() -> bool:
            nonlocal leader_name
            responses = await asyncio.gather(*(self.status(name) for name in self.nodes))
            statuses = [response for response in responses if response is not None]
            leaders = [status for status in statuses if status.role == "leader"]
            if len(statuses) < len(self.nodes) or len(leaders) != 1:
                return False
            (leader,) = leaders
            if {(status.leader, status.term) for status in statuses} != {(leader.name, leader.term)}:
                return False
            if {member.name for member in leader.members if member.voter} != set(self.nodes):
                return False
            leader_name = leader.name
            # Wait for lagging nodes too, because the next fault may leave the quorum depending on them.
            return all(leader.commit_index - status.applied_index < _LAG_ENTRIES_MAX for status in statuses)

        await until(is_healthy, within_s, "all nodes to follow one leader and catch up", poll_s=0.05)
        return leader_name

    async def copy_disks(self) -> None:
        """Copy all data directories at the same instant, like a snapshot of virtual machines."""
        for name in self.nodes:
            self.pause(name)
        for name, node in self.nodes.items():
            await asyncio.to_thread(os.waitid, os.P_PID, node.pid, os.WSTOPPED | os.WNOWAIT)
            await asyncio.to_thread(shutil.copytree, node.data_dir, self.path / f"{name}.copy")
        for name in self.nodes:
            self.resume(name)

    def roll_back_disks(self) -> None:
        self.kill_all()
        for name, node in self.nodes.items():
            self.wipe(name)
            (self.path / f"{name}.copy").rename(node.data_dir)
            self.start(name)

    def count_compared_scrubs(self) -> int:
        """Count the scrubs that at least two current nodes completed at the same log index."""
        scrubs = Counter(index for node in self.nodes.values() for index in set(_SCRUB_LOG_LINE.findall(node.log())))
        return sum(nodes > 1 for nodes in scrubs.values())

    def disk_bytes(self) -> int:
        size_bytes = 0
        for node in self.nodes.values():
            for directory, _, files in os.walk(node.data_dir):
                for file in files:
                    with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
                        size_bytes += (Path(directory) / file).lstat().st_size
        return size_bytes


# Each entry batches the requests that arrived while the previous one was in flight, so this is well under a second of
# lag.
_LAG_ENTRIES_MAX = 200
_SCRUB_LOG_LINE = re.compile(r'"index": (\d+),.*"scrub has hashed all records"')


def ports_of(node: NodeProcess) -> tuple[int, int]:
    return port_of(node.peer_address), port_of(node.client_address)


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])
