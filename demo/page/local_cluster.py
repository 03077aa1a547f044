"""Inspects the demo's local cluster and kills its nodes.

`kvstore dev` writes its nodes' PIDs to `cluster.json`. Because PIDs are reused, the demo kills a process only after
checking that the file describes the running cluster and that the process's command line is kvstore's.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
from msgspec import Struct

import kvstore
from demo.page.state import ControlRefused
from kvstore import unstable
from services.shared.local_shop import CLUSTER_FILE, USERS_STORE, LocalStore

_STATUS_TIMEOUT_S = 1.0  # ample for a local node


class DevNode(Struct, frozen=True):
    name: str
    pid: int | None
    client_address: str
    starts: int

    @property
    def is_supervised(self) -> bool:
        """Whether `kvstore dev` runs this node. Otherwise somebody joined it by hand."""
        return self.starts > 0


class DevCluster(Struct, frozen=True):
    """The part of `cluster.json` that the demo needs."""

    cluster_id: str
    nodes: tuple[DevNode, ...]

    def node(self, name: str) -> DevNode | None:
        return next((node for node in self.nodes if node.name == name), None)


class DemoFailed(Exception):
    """The demo cannot continue."""


def dev_store(data_dir: str, *, for_users: bool = False) -> LocalStore:
    """Return the store that `kvstore dev` runs in `data_dir`. Raises `DemoFailed`.

    With `for_users`, return the user service's separate store if there is one.
    """
    directory = _absolute(data_dir)
    if for_users and (directory / USERS_STORE).exists():
        directory /= USERS_STORE
    return LocalStore(
        directory, ",".join(node.client_address for node in _read_cluster_file(directory / CLUSTER_FILE).nodes)
    )


def _absolute(data_dir: str) -> Path:
    return Path(os.path.expanduser(data_dir)).absolute()


def _read_cluster_file(path: Path) -> DevCluster:
    try:
        return msgspec.json.decode(path.read_bytes(), type=DevCluster)
    except OSError as error:
        advice = "Start the store with `make run`, or with `kvstore dev` in this data directory"
        raise DemoFailed(f"{path}: {error.strerror}. {advice}") from None
    except msgspec.MsgspecError as error:
        raise DemoFailed(f"{path} was not written by `kvstore dev`: {error}") from None


class LocalCluster:
    def __init__(self, store: kvstore.Client, data_dir: str) -> None:
        self._store = store
        self._path = _absolute(data_dir) / CLUSTER_FILE

    def read(self) -> DevCluster:
        return _read_cluster_file(self._path)

    async def status(self, node: DevNode) -> unstable.NodeStatus:
        return await self._store.status(node.client_address, timeout=_STATUS_TIMEOUT_S)

    async def ready(self) -> DevCluster:
        """Return the cluster once every supervised node knows a leader. Raises `DemoFailed` or `KvError`."""
        cluster = self.read()
        for node in (node for node in cluster.nodes if node.is_supervised):
            if not _is_kvstore_process(node.pid):
                raise DemoFailed(f"{node.name} is not running")
            status = await self.status(node)
            if status.cluster_id != cluster.cluster_id:
                raise DemoFailed(f"{self._path} does not describe the cluster at {node.client_address}")
            if not status.leader:
                raise DemoFailed(f"{node.name} has no leader yet")
        return cluster

    async def leader(self) -> DevNode:
        cluster = self.read()
        for node in cluster.nodes:
            try:
                status = await self.status(node)
            except kvstore.Unavailable:
                continue  # possibly the node that was killed
            if status.role == "leader":
                return node
        raise DemoFailed("the cluster currently has no leader")

    async def healthy_nodes(self, cluster: DevCluster) -> dict[str, unstable.NodeStatus]:
        """Return the status, by name, of each node that is running, belongs to this cluster and can write."""

        async def probe(node: DevNode) -> unstable.NodeStatus | None:
            try:
                may_be_running = _is_kvstore_process(node.pid) or not node.is_supervised
                status = await self.status(node) if may_be_running else None
            except kvstore.KvError:
                return None
            is_ours = status is not None and (status.cluster_id, status.name) == (cluster.cluster_id, node.name)
            return status if is_ours else None

        statuses = await asyncio.gather(*map(probe, cluster.nodes))
        return {status.name: status for status in statuses if status is not None and not status.storage_error}

    async def kill(self, name: str) -> DevNode:
        """Send SIGKILL to a node and return it, if the others keep a quorum. Raises `ControlRefused`."""
        try:
            cluster = self.read()
        except DemoFailed as error:
            raise ControlRefused("unknown_node") from error
        node = cluster.node(name)
        if node is None or not node.is_supervised:
            raise ControlRefused("unknown_node")
        healthy_nodes = await self.healthy_nodes(cluster)
        if name not in healthy_nodes or node.pid is None or not _is_kvstore_process(node.pid):
            raise ControlRefused("node_down")
        voters = {member.name for member in healthy_nodes[name].members if member.voter}
        if len(voters & (healthy_nodes.keys() - {name})) <= len(voters) // 2:
            raise ControlRefused("would_lose_quorum")
        try:
            os.kill(node.pid, signal.SIGKILL)
        except OSError as error:
            raise ControlRefused("node_down") from error
        return node

    async def check_caught_up(self, killed: DevNode) -> tuple[DevNode, int]:
        """Return the restarted node and its applied index.

        Raises `DemoFailed` or `KvError` if it has not caught up with the leader yet.
        """
        restarted = self.read().node(killed.name)
        if restarted is None or restarted.pid == killed.pid or not _is_kvstore_process(restarted.pid):
            raise DemoFailed("its process has not restarted yet")
        commit_index = (await self.status(await self.leader())).commit_index
        applied_index = (await self.status(restarted)).applied_index
        if applied_index < commit_index:
            raise DemoFailed(f"{killed.name} has applied {applied_index} of {commit_index} entries")
        return restarted, applied_index


def _is_kvstore_process(pid: int | None) -> bool:
    if pid is None:
        return False
    try:
        if sys.platform == "linux":  # minimal Linux images lack `ps`, and macOS lacks /proc
            argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        else:
            command = ["/bin/ps", "-ww", "-o", "args=", "-p", str(pid)]
            argv = subprocess.run(command, capture_output=True, check=False).stdout.split()  # noqa: S603
    except OSError:
        return False
    # Match `kvstore serve` or `python -m kvstore… serve`, ignoring later arguments.
    return any(os.path.basename(arg).split(b".")[0] == b"kvstore" for arg in argv[:4])
