"""Inspects the demo's local cluster and kills and starts its nodes.

`kvstore dev` writes its nodes' PIDs to `cluster.json`. Because PIDs are reused, the demo kills a process only after
checking that the file describes the running cluster and that the process's command line is kvstore's.

`kvstore dev` restarts a killed node after a few seconds, unless the file `nK.stopped` exists.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
from msgspec import Struct

import kvstore
from demo.page.state import ControlRefused, Node, NodeState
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
        advice = "Start the demo, or run `kvstore dev` in this data directory"
        raise DemoFailed(f"{path}: {error.strerror}. {advice}") from None
    except msgspec.MsgspecError as error:
        raise DemoFailed(f"{path} was not written by `kvstore dev`: {error}") from None


class LocalCluster:
    def __init__(self, store: kvstore.Client, data_dir: str) -> None:
        self._store = store
        self._path = _absolute(data_dir) / CLUSTER_FILE
        self._scenario_lock = self._path.with_name("scenario.lock")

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
                may_respond = not node.is_supervised or (_is_kvstore_process(node.pid) and not _is_paused(node.pid))
                status = await self.status(node) if may_respond else None
            except kvstore.KvError:
                return None
            is_ours = status is not None and (status.cluster_id, status.name) == (cluster.cluster_id, node.name)
            return status if is_ours else None

        statuses = await asyncio.gather(*map(probe, cluster.nodes))
        return {status.name: status for status in statuses if status is not None and not status.storage_error}

    async def describe(self) -> list[Node]:
        """Return the members and any joining node, or an empty list if `kvstore dev` is not running."""
        try:
            cluster = self.read()
        except DemoFailed:
            return []
        statuses = await self.healthy_nodes(cluster)
        newest = max(statuses.values(), key=lambda status: (status.term, status.last_index), default=None)
        members = {member.name: member.voter for member in newest.members} if newest else {}
        voters = {name for name, is_voter in members.items() if is_voter}
        leader = _confirmed_leader(statuses, voters)

        def state_of(node: DevNode) -> NodeState:
            is_joining = self._path.with_name(f"{node.name}.joining").exists() and node.name not in voters
            if node.is_supervised and not _is_kvstore_process(node.pid):
                return "stopped" if self._stop_file(node).exists() else "restarting"
            if node.name not in statuses and _is_paused(node.pid):
                return "paused"
            if is_joining:
                return "joining"
            if node.name not in statuses:
                return "unavailable"
            if node.name not in voters:
                return "learner"
            return "leader" if node.name == leader else "follower" if leader else "leaderless"

        nodes = []
        for node in cluster.nodes:
            term = statuses[node.name].term if node.name in statuses else 0
            nodes.append(Node(node.name, state_of(node), term, node.name in voters, node.is_supervised))
        # The file lists a node for a moment after it has left.
        return [node for node in nodes if node.name in members or node.state != "learner"]

    async def kill(self, name: str) -> DevNode:
        """Send SIGKILL to a node and return it, if the others keep a quorum. Raises `ControlRefused`."""
        cluster, node = self._find_supervised(name)
        healthy_nodes = await self.healthy_nodes(cluster)
        if name not in healthy_nodes:
            raise ControlRefused("node_down")
        voters = {member.name for member in healthy_nodes[name].members if member.voter}
        if len(voters & (healthy_nodes.keys() - {name})) <= len(voters) // 2:
            raise ControlRefused("would_lose_quorum")
        _send_signal(node, signal.SIGKILL)
        return node

    def stop(self, name: str) -> None:
        """Send SIGKILL to a node, and keep it down until `start`, even without a quorum. Raises `ControlRefused`."""
        _, node = self._find_supervised(name)
        if self.is_reserved():
            raise ControlRefused("still_loading")
        if self._stop_file(node).exists() or not _is_kvstore_process(node.pid):
            raise ControlRefused("node_down")
        self._stop_file(node).touch(0o600)
        _send_signal(node, signal.SIGKILL)

    def start(self, name: str) -> None:
        """Start a stopped node, or resume a paused one. Raises `ControlRefused`."""
        _, node = self._find_supervised(name)
        if self._stop_file(node).exists():
            self._stop_file(node).unlink(missing_ok=True)
        elif _is_paused(node.pid):
            _send_signal(node, signal.SIGCONT)
        else:
            raise ControlRefused("node_not_stopped")

    @contextmanager
    def reserved(self) -> Iterator[None]:
        """Make `stop` refuse in all processes, because the demo exits if its scenario loses the majority."""
        with open(self._scenario_lock, "wb", opener=unstable.private_opener) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def is_reserved(self) -> bool:
        try:
            with self._scenario_lock.open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, FileNotFoundError) as error:
            return isinstance(error, BlockingIOError)
        return False

    def _find_supervised(self, name: str) -> tuple[DevCluster, DevNode]:
        try:
            cluster = self.read()
        except DemoFailed as error:
            raise ControlRefused("unknown_node") from error
        node = cluster.node(name)
        if node is None or not node.is_supervised:
            raise ControlRefused("unknown_node")
        return cluster, node

    def _stop_file(self, node: DevNode) -> Path:
        return self._path.with_name(f"{node.name}.stopped")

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


def _confirmed_leader(statuses: dict[str, unstable.NodeStatus], voters: set[str]) -> str:
    """Return the leader that a majority follows, or "". A leader takes a second to notice that it has lost them."""
    followed = [status.leader for name, status in statuses.items() if name in voters]
    leaders = (name for name, status in statuses.items() if status.role == "leader")
    return next((name for name in leaders if followed.count(name) > len(voters) // 2), "")


def _send_signal(node: DevNode, signum: signal.Signals) -> None:
    if node.pid is None or not _is_kvstore_process(node.pid):
        raise ControlRefused("node_down")
    try:
        os.kill(node.pid, signum)
    except OSError as error:
        raise ControlRefused("node_down") from error


def _inspect_process(pid: int | None, proc_file: str, ps_column: str) -> bytes:
    """Return a property of a process, or b"" if it has exited."""
    if pid is None:
        return b""
    try:
        if sys.platform == "linux":  # minimal Linux images lack `ps`, and macOS lacks /proc
            output = Path(f"/proc/{pid}/{proc_file}").read_bytes()
        else:
            command = ["/bin/ps", "-ww", "-o", f"{ps_column}=", "-p", str(pid)]
            output = subprocess.run(command, capture_output=True, check=False).stdout  # noqa: S603
    except OSError:
        return b""
    return output


def _is_paused(pid: int | None) -> bool:
    # In /proc, the state follows the parenthesised name.
    return _inspect_process(pid, "stat", "state").rpartition(b")")[2].lstrip().startswith(b"T")


def _is_kvstore_process(pid: int | None) -> bool:
    argv = _inspect_process(pid, "cmdline", "args").split(b"\0" if sys.platform == "linux" else None)
    # Match `kvstore serve` or `python -m kvstore… serve`, ignoring later arguments.
    return any(os.path.basename(arg).split(b".")[0] == b"kvstore" for arg in argv[:4])
