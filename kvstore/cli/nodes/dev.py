"""The supervisor behind `kvstore dev`, which runs a local cluster for development and failure testing.

It starts one child process per member (`dev_members.py`), prefixes each line of output with the node's name, and
optionally restarts dead nodes. It publishes process ids and addresses in `DATA/cluster.json`, which is replaced
atomically on every change. A lock on `DATA/dev.lock` keeps a second supervisor out of the directory.

With `--restart-after`, a node stays down while the file `DATA/nK.stopped` exists. The supervisor creates it for a node
that was stopped deliberately or cannot start, and the demo creates it before it kills a node.

Each child runs in its own session, so that Ctrl-C reaches only the supervisor. It also watches a pipe from the
supervisor, so that it exits even if the supervisor is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import msgspec
from msgspec import Struct

import kvstore
from kvstore.cli.nodes.dev_members import (
    Membership,
    cluster_id_of,
    join_request,
    joining_names,
    node_names,
    port_offset,
)
from kvstore.cli.shared.dev_cluster import CLUSTER_FILE, LOCK_FILE, DevCluster, DevNode, is_locked
from kvstore.cli.shared.output import STARTUP, OutputLost, check_output, echo
from kvstore.client.transport.url import URL_VARIABLES
from kvstore.protocol import defaults
from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.env import SystemFiles
from kvstore.system.files.private import check_private, private_opener

HOST = "127.0.0.1"
CLIENT_PORT_OFFSET = defaults.CLIENT_PORT - defaults.PEER_PORT
HTTP_PORT_OFFSET = 30
# A clean shutdown waits up to 2 s each to transfer leadership, drain and close.
STOP_TIMEOUT_S = 8.0
# Longer lines are split.
_LINE_BYTES_MAX = 64 * 1024
_POLL_INTERVAL_S = 0.1
# A join that resumes after a restart must wait for the other nodes to start.
_JOIN_TIMEOUT_S = 60
# honcho kills all processes 5 s after Ctrl-C, and the nodes need part of that time.
_CLIENTS_STOP_TIMEOUT_S = 3.0


class DevOptions(Struct, frozen=True, kw_only=True):
    nodes: int
    data_dir: str
    base_port: int
    restart_after_s: float | None
    log_level: str
    admin_key: str = ""
    """Path of the file containing the initial admin key, if any."""
    is_fixed: bool = False
    """Whether to run exactly `nodes` nodes, and refuse joins and leaves."""
    clients_lock: str = ""
    """Path of a file that clients keep locked until they have stopped, if any."""


class _Node:
    """A supervised node. `process` is None while it is not running."""

    def __init__(self, name: str, base_port: int, data_dir: Path) -> None:
        peer_port = base_port + port_offset(name)
        self.name = name
        self.peer_address = f"{HOST}:{peer_port}"
        self.client_address = f"{HOST}:{peer_port + CLIENT_PORT_OFFSET}"
        self.http_address = f"{HOST}:{peer_port + HTTP_PORT_OFFSET}"
        self.data_dir = data_dir / name
        self.stop_file = data_dir / f"{name}.stopped"
        self.is_joining = join_request(data_dir, name).exists()
        self.process: Process | None = None
        self.start_count = 0
        self.last_error = ""
        """The last error that the child printed."""


class Supervisor:
    def __init__(self, options: DevOptions) -> None:
        self._options = options
        self._path = Path(options.data_dir)
        self._token = ""
        self._membership = Membership()
        self._nodes: list[_Node] = []
        self._stopping = asyncio.Event()
        self._exit_code = 0
        self._failed_node: _Node | None = None
        self._join_errors: dict[str, str] = {}

    @property
    def endpoints(self) -> str:
        return ",".join(node.client_address for node in self._nodes)

    @property
    def url(self) -> str:
        """The cluster URL, including the path of the initial admin key if there is one."""
        key = self._options.admin_key
        return f"kvstore://{self.endpoints}?secret_file={quote(key)}" if key else self.endpoints

    @property
    def cluster_id(self) -> str:
        """The cluster id stored in the data directories. Empty until the cluster is bootstrapped."""
        return next(filter(None, (cluster_id_of(node.data_dir) for node in self._nodes)), "")

    async def run(self) -> int:
        """Run until signalled or until all nodes have exited, and return the exit code. Raises `StartupError`."""
        release = self._lock()
        try:
            return await self._run()
        finally:
            release()

    def _lock(self) -> Callable[[], None]:
        """Lock the data directory, and return a function that unlocks it."""
        path = self._path / LOCK_FILE
        try:
            SystemFiles().make_dirs(str(self._path))
            release = SystemFiles().lock(str(path))
        except OSError as error:
            raise StartupError(f"cannot use the data directory {self._path}: {error}") from error
        if release is None:
            raise StartupError(
                f"another `kvstore dev` is running in {self._path}: use it, stop it, or choose a different --data-dir "
                "and --base-port",
                code="data_dir_in_use",
            )
        return release

    async def _run(self) -> int:
        self._token = _load_or_create_token(self._path / "token")
        self._nodes = [_Node(name, self._options.base_port, self._path) for name in self._initial_names()]
        (self._path / CLUSTER_FILE).unlink(missing_ok=True)  # left by a supervisor that was killed
        signalled = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, self._on_signal, signalled)
        helper_tasks = [asyncio.create_task(self._announce()), asyncio.create_task(self._stop_after(signalled))]
        try:
            await self._supervise_all()
        finally:
            for task in helper_tasks:
                task.cancel()
            await asyncio.wait(helper_tasks)
            (self._path / CLUSTER_FILE).unlink(missing_ok=True)
        self._log("all nodes have exited")
        if self._failed_node is not None:  # repeat the error, which later output has buried
            error = self._failed_node.last_error
            hint = ": use --base-port" if error.startswith("[address_in_use]") else ""
            self._log(f"{self._failed_node.name} failed to start: {error}{hint}")
        return self._exit_code

    def _initial_names(self) -> list[str]:
        """Return the names of the nodes to start. Raises `StartupError` if they cannot form one cluster."""
        cluster_ids = {name: cluster_id_of(self._path / name) for name in node_names(self._path)}
        is_new = not any((self._path / name / "META").exists() for name in cluster_ids)
        if is_new or self._options.is_fixed:
            return [f"n{number}" for number in range(1, self._options.nodes + 1)]
        self._membership.refresh(self._path / name for name in cluster_ids)
        members = self._membership.members
        names = [name for name in cluster_ids if name in members or not members]
        if not names:
            raise StartupError(f"{self._path} lacks the directories of its members: put back {', '.join(members)}")
        if len({cluster_ids[name] for name in names} - {""}) > 1:
            clusters = ", ".join(f"{name} to {cluster_ids[name] or 'none'}" for name in names)
            raise StartupError(
                f"the directories in {self._path} belong to different clusters ({clusters}): move away all but those "
                "of one cluster. After `kvstore recover`, keep only the recovered node",
                code="data_dir_mismatch",
            )
        if self._membership.cluster_id == cluster_ids[names[0]]:  # after `recover`, the saved members are outdated
            for name in sorted(members.keys() - names):
                self._log(
                    f"{name} is a member, but has no directory here. Start it yourself, or remove it with "
                    f"`kvstore leave {name} --dev {shlex.quote(str(self._path))}`"
                )
        return names

    async def _supervise_all(self) -> None:
        """Run the nodes, including those that join later, until all have exited."""
        self._finish_joins()
        tasks = {asyncio.create_task(self._supervise(node)) for node in self._nodes}
        while tasks:
            finished, tasks = await asyncio.wait(tasks, timeout=_POLL_INTERVAL_S)
            for task in finished:
                task.result()
            if self._options.is_fixed or self._stopping.is_set():
                continue
            self._follow_membership()
            if node := self._next_to_join():
                self._nodes.append(node)
                tasks.add(asyncio.create_task(self._supervise(node)))

    def _follow_membership(self) -> None:
        previous = self._membership.members
        self._membership.refresh(node.data_dir for node in self._nodes)
        members = self._membership.members
        if members == previous:
            return
        for node in tuple(self._nodes):
            if node.name not in members and (node.name in previous or not node.is_joining):
                self._log(f"{node.name} has left the cluster; you may delete {node.data_dir}")
                self._nodes.remove(node)
                if node.is_joining:
                    self._fail_join(node, "it was removed")
        self._write_cluster_file()
        self._finish_joins()

    def _finish_joins(self) -> None:
        for node in self._nodes:
            member = self._membership.members.get(node.name)
            if node.is_joining and member is not None and member.voter:
                node.is_joining = False
                join_request(self._path, node.name).unlink(missing_ok=True)

    def _next_to_join(self) -> _Node | None:
        """Return a node whose join was requested. Nodes join one at a time, as Raft requires."""
        if any(node.is_joining for node in self._nodes):
            return None
        return next((_Node(name, self._options.base_port, self._path) for name in joining_names(self._path)), None)

    def _fail_join(self, node: _Node, reason: str) -> None:
        """Report the failure to the command that may be waiting for this node."""
        self._join_errors = {node.name: reason}
        self._write_cluster_file()
        node.is_joining = False
        join_request(self._path, node.name).unlink(missing_ok=True)

    async def _supervise(self, node: _Node) -> None:
        node.stop_file.unlink(missing_ok=True)  # left by an earlier run
        while node in self._nodes and not self._stopping.is_set():
            code = await self._run_once(node)
            if node not in self._nodes or self._stopping.is_set():
                return
            self._log(f"{node.name} stopped: {_describe_exit(code)}")
            self._follow_membership()
            will_restart = code < 0 and self._options.restart_after_s is not None
            if node.is_joining and not will_restart:
                if node.name not in self._membership.members:
                    self._nodes.remove(node)
                self._fail_join(node, node.last_error or _describe_exit(code))
            elif code == STARTUP and node.start_count == 1:
                # Retrying would not help: a port is in use, for example, or the data belongs to another cluster.
                self._exit_code = STARTUP
                self._failed_node = self._failed_node or node
                self._stopping.set()
                return
            elif code == 0:
                pass  # stopped deliberately, or removed from the cluster
            elif self._options.restart_after_s is None or code == STARTUP:
                self._exit_code = 1
            elif not node.stop_file.exists():
                self._log(f"restarting {node.name} in {self._options.restart_after_s:g} s")
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), self._options.restart_after_s)
                continue
            # A fixed cluster exits instead, because the shop's own supervisor then restarts it.
            if self._options.restart_after_s is None or self._options.is_fixed or node not in self._nodes:
                return
            await self._wait_while_stopped(node)

    async def _wait_while_stopped(self, node: _Node) -> None:
        os.close(private_opener(str(node.stop_file), os.O_WRONLY | os.O_CREAT))
        self._log(f"to start {node.name} again, delete {node.stop_file}")
        while node.stop_file.exists() and node in self._nodes and not self._stopping.is_set():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        node.stop_file.unlink(missing_ok=True)

    async def _run_once(self, node: _Node) -> int:
        """Run a node and return its exit code, or the negated signal number if it was killed."""
        process = node.process = await asyncio.create_subprocess_exec(
            *self._command(node),
            stdin=PIPE,
            stdout=PIPE,
            stderr=STDOUT,
            env={**os.environ, "KVSTORE_CLUSTER_TOKEN": self._token_for(node)},
            start_new_session=True,
        )
        node.start_count += 1
        self._write_cluster_file()
        output_task = asyncio.create_task(self._forward_output(node, process))
        exit_task = asyncio.create_task(process.wait())
        stop_task = asyncio.create_task(self._stopping.wait())
        await asyncio.wait([exit_task, stop_task], return_when=asyncio.FIRST_COMPLETED)
        stop_task.cancel()
        if not exit_task.done():
            await self._stop(node.name, process)
        await asyncio.wait([output_task, exit_task])
        output_task.result()
        node.process = None
        if not self._stopping.is_set():
            self._write_cluster_file()
        return exit_task.result()

    async def _stop(self, name: str, process: Process) -> None:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
        except TimeoutError:
            self._log(f"{name} did not stop within {STOP_TIMEOUT_S:g} s: killed")
            with contextlib.suppress(ProcessLookupError):
                process.kill()

    def _token_for(self, node: _Node) -> str:
        """Return the cluster token, or "" for a member, because the token matches only the initial members."""
        return self._token if self._options.is_fixed or not cluster_id_of(node.data_dir) else ""

    def _command(self, node: _Node) -> list[str]:
        if node.is_joining:
            command = ["join", "--endpoints", self.url, "--timeout", str(_JOIN_TIMEOUT_S)]
        else:
            peers = (f"{other.name}={other.peer_address}/{other.client_address}" for other in self._nodes)
            command = ["serve", "--peers", ",".join(peers)]
            command += ["--admin-key", self._options.admin_key] if self._options.admin_key else []
        return [
            sys.executable, "-m", "kvstore.cli.main", *command, "--name", node.name, "--data-dir", str(node.data_dir),
            "--listen", node.peer_address, "--client-listen", node.client_address, "--http-listen", node.http_address,
            "--log-format", "console", "--log-level", self._options.log_level, "--with-parent",
        ]  # fmt: skip

    async def _forward_output(self, node: _Node, process: Process) -> None:
        assert process.stdout is not None, "stdout must be a pipe"
        rest = b""
        while chunk := await process.stdout.read(_LINE_BYTES_MAX):
            *lines, rest = (rest + chunk).split(b"\n")
            if len(rest) > _LINE_BYTES_MAX:
                lines = [*lines, rest]
                rest = b""
            for line in lines:
                self._forward_line(node, line)
        if rest:
            self._forward_line(node, rest)

    def _forward_line(self, node: _Node, line: bytes) -> None:
        text = line.decode(errors="replace")
        if text.startswith("error ["):
            node.last_error = text.removeprefix("error ")
        self._print(node.name, text)

    async def _announce(self) -> None:
        """Print connection instructions once the cluster is ready, ignoring any other cluster on the same ports."""
        while not self.cluster_id:  # noqa: ASYNC110  # written by the child processes
            await asyncio.sleep(_POLL_INTERVAL_S)
        self._write_cluster_file()
        async with kvstore.connect(self.url, timeout_s=2.0, cluster_id=self.cluster_id) as client:
            while True:
                try:
                    status = await client.status()
                    if status.leader:
                        break
                except KvError as error:
                    if error.code == "unauthenticated":
                        self._log(f"{len(self._nodes)} nodes; data in {self._path}")
                        self._log(f"this cluster requires an access key: set {URL_VARIABLES[0]} to a key's URL")
                        return
                    # Not ready: no node is listening, there is no leader, or another cluster holds the ports.
                await asyncio.sleep(_POLL_INTERVAL_S)
        self._log(f"{len(self._nodes)} nodes, leader {status.leader}; data in {self._path}")
        self._log("to connect from another terminal, run:")
        self._write(f"export {URL_VARIABLES[0]}={shlex.quote(self.url)}")

    def _write_cluster_file(self) -> None:
        if not self.cluster_id:
            return
        nodes = {
            node.name: DevNode(
                node.name,
                node.process.pid if node.process is not None else None,
                node.peer_address,
                node.client_address,
                str(node.data_dir),
                node.start_count,
            )
            for node in self._nodes
        }
        for name, member in self._membership.members.items():
            nodes.setdefault(name, DevNode(name, None, member.peer_address, member.client_address, "", 0))
        cluster = DevCluster(
            cluster_id=self.cluster_id,
            endpoints=self.endpoints,
            url=self.url,
            supervisor_pid=os.getpid(),
            nodes=tuple(nodes.values()),
            is_fixed=self._options.is_fixed,
            join_errors=self._join_errors,
        )
        SystemFiles().replace(str(self._path / CLUSTER_FILE), msgspec.json.format(msgspec.json.encode(cluster)) + b"\n")

    def _on_signal(self, signalled: asyncio.Event) -> None:
        if signalled.is_set() or self._stopping.is_set():
            self._log("stopping immediately")
            self._stopping.set()
            for node in self._nodes:
                if node.process is not None:
                    with contextlib.suppress(ProcessLookupError):
                        node.process.kill()
        else:
            self._log("stopping; press Ctrl-C again to stop immediately")
            self._exit_code = 0
            signalled.set()

    async def _stop_after(self, signalled: asyncio.Event) -> None:
        """Stop after a signal, once the clients that received the same signal no longer need the cluster."""
        await signalled.wait()
        with contextlib.suppress(OSError):  # a timeout, or an unusable file, must not keep the cluster running
            async with asyncio.timeout(_CLIENTS_STOP_TIMEOUT_S):
                while self._options.clients_lock and is_locked(Path(self._options.clients_lock)):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        self._stopping.set()

    def _log(self, text: str) -> None:
        self._print("dev", text)

    def _print(self, name: str, text: str) -> None:
        self._write(f"{name:<3} | {text}")

    def _write(self, line: str) -> None:
        # Drop output that cannot be written, because the cluster must survive a full disk.
        with contextlib.suppress(OutputLost):
            echo(line)
            check_output()


def run_dev(options: DevOptions) -> int:
    return asyncio.run(Supervisor(options).run())


def _load_or_create_token(path: Path) -> str:
    """Return the cluster token, generating it on first use. Raises `StartupError` if its file is not private."""
    try:
        with open(path, "x", opener=private_opener) as file:
            token = secrets.token_hex(16)
            file.write(token + "\n")
            return token
    except FileExistsError:
        check_private(str(path))
        return path.read_text().strip()


def _describe_exit(code: int) -> str:
    return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
