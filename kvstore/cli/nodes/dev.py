"""The supervisor behind `kvstore dev`, which runs a local cluster for development and failure testing.

It starts one child process per node, prefixes each line of output with the node's name, and optionally restarts dead
nodes. It publishes process ids and addresses in `DATA/cluster.json`, which is replaced atomically on every change. A
lock on `DATA/dev.lock` keeps a second supervisor out of the directory.

Each child runs in its own session, so that Ctrl-C reaches only the supervisor. It also watches a pipe from the
supervisor, so that it exits even if the supervisor is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote

from msgspec import Struct

import kvstore
from kvstore.cli.shared.text import STARTUP, OutputLost, check_output, echo
from kvstore.client.transport.url import URL_VARIABLES
from kvstore.protocol import defaults
from kvstore.protocol.errors import KvError, StartupError
from kvstore.server.identity import read_meta_if_exists
from kvstore.system.env import SystemFiles
from kvstore.system.files.private import check_private, private_opener

HOST = "127.0.0.1"
CLIENT_PORT_OFFSET = defaults.CLIENT_PORT - defaults.PEER_PORT
HTTP_PORT_OFFSET = 30
# A clean shutdown waits up to 2 s each to transfer leadership, drain and close.
STOP_TIMEOUT_S = 8.0
# Longer lines are split.
_LINE_BYTES_MAX = 64 * 1024
_LEADER_POLL_INTERVAL_S = 0.1


class DevOptions(Struct, frozen=True, kw_only=True):
    nodes: int
    data_dir: str
    base_port: int
    restart_after_s: float | None
    log_level: str
    admin_key: str = ""
    """Path of the file containing the initial admin key, if any."""


class _Node:
    """A supervised node. `process` is None while it is not running."""

    def __init__(self, name: str, peer_port: int, data_dir: Path) -> None:
        self.name = name
        self.peer_address = f"{HOST}:{peer_port}"
        self.client_address = f"{HOST}:{peer_port + CLIENT_PORT_OFFSET}"
        self.http_address = f"{HOST}:{peer_port + HTTP_PORT_OFFSET}"
        self.data_dir = data_dir / name
        self.process: Process | None = None
        self.start_count = 0
        self.last_error = ""
        """The last error that the child printed."""


class Supervisor:
    def __init__(self, options: DevOptions) -> None:
        self._options = options
        self._path = Path(options.data_dir)
        self._token = ""
        self._nodes = [
            _Node(f"n{number}", options.base_port + number - 1, self._path) for number in range(1, options.nodes + 1)
        ]
        self._stopping = asyncio.Event()
        self._exit_code = 0
        self._failed_node: _Node | None = None
        self._width = max(len(node.name) for node in self._nodes)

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
        for node in self._nodes:
            with contextlib.suppress(StartupError):  # the node itself reports a damaged directory
                if (
                    meta := read_meta_if_exists(SystemFiles(), str(node.data_dir))
                ) is not None and meta.is_bootstrapped:
                    return meta.cluster_id
        return ""

    async def run(self) -> int:
        """Run until signalled or until all nodes have exited, and return the exit code. Raises `StartupError`."""
        release = self._lock()
        try:
            return await self._run()
        finally:
            release()

    def _lock(self) -> Callable[[], None]:
        """Lock the data directory, and return a function that unlocks it."""
        path = self._path / "dev.lock"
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
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, self._on_signal)
        node_tasks = [asyncio.create_task(self._supervise(node)) for node in self._nodes]
        announce_task = asyncio.create_task(self._announce())
        try:
            all_exited = asyncio.gather(*node_tasks)
            stop_task = asyncio.create_task(self._stopping.wait())
            waiters: list[asyncio.Future[Any]] = [all_exited, stop_task]
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            self._stopping.set()
            await all_exited
        finally:
            announce_task.cancel()
            await asyncio.wait([announce_task])
            (self._path / "cluster.json").unlink(missing_ok=True)
        self._log("all nodes have exited")
        if self._failed_node is not None:  # repeat the error, which later output has buried
            error = self._failed_node.last_error
            hint = ": use --base-port" if error.startswith("[address_in_use]") else ""
            self._log(f"{self._failed_node.name} failed to start: {error}{hint}")
        return self._exit_code

    async def _supervise(self, node: _Node) -> None:
        while not self._stopping.is_set():
            code = await self._run_once(node)
            if self._stopping.is_set():
                return
            self._log(f"{node.name} stopped: {_describe_exit(code)}")
            if code == 0:
                return  # stopped deliberately, or removed from the cluster
            if code == STARTUP and node.start_count == 1:
                # Retrying would not help: a port is in use, for example, or the data belongs to another cluster.
                self._exit_code = STARTUP
                self._failed_node = self._failed_node or node
                self._stopping.set()
                return
            if self._options.restart_after_s is None or code == STARTUP:
                self._exit_code = 1
                return
            self._log(f"restarting {node.name} in {self._options.restart_after_s:g} s")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), self._options.restart_after_s)

    async def _run_once(self, node: _Node) -> int:
        """Run a node and return its exit code, or the negated signal number if it was killed."""
        process = node.process = await asyncio.create_subprocess_exec(
            *self._command(node),
            stdin=PIPE,
            stdout=PIPE,
            stderr=STDOUT,
            env={**os.environ, "KVSTORE_CLUSTER_TOKEN": self._token},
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

    def _command(self, node: _Node) -> list[str]:
        peers = ",".join(f"{other.name}={other.peer_address}/{other.client_address}" for other in self._nodes)
        admin_key = ("--admin-key", self._options.admin_key) if self._options.admin_key else ()
        return [
            sys.executable, "-m", "kvstore.cli.main", "serve",
            "--name", node.name, "--data-dir", str(node.data_dir), "--peers", peers,
            "--http-listen", node.http_address,
            "--log-format", "console", "--log-level", self._options.log_level, "--with-parent", *admin_key,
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
            await asyncio.sleep(_LEADER_POLL_INTERVAL_S)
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
                await asyncio.sleep(_LEADER_POLL_INTERVAL_S)
        self._log(f"{len(self._nodes)} nodes, leader {status.leader}; data in {self._path}")
        self._log("to connect from another terminal, run:")
        self._write(f"export {URL_VARIABLES[0]}={shlex.quote(self.url)}")

    def _write_cluster_file(self) -> None:
        if not self.cluster_id:
            return
        document = {
            "cluster_id": self.cluster_id,
            "endpoints": self.endpoints,
            "supervisor_pid": os.getpid(),
            "nodes": [
                {
                    "name": node.name,
                    "pid": node.process.pid if node.process is not None else None,
                    "peer_address": node.peer_address,
                    "client_address": node.client_address,
                    "data_dir": str(node.data_dir),
                    "starts": node.start_count,
                }
                for node in self._nodes
            ],
        }
        SystemFiles().replace(str(self._path / "cluster.json"), json.dumps(document, indent=2).encode() + b"\n")

    def _on_signal(self) -> None:
        if self._stopping.is_set():
            self._log("stopping immediately")
            for node in self._nodes:
                if node.process is not None:
                    with contextlib.suppress(ProcessLookupError):
                        node.process.kill()
        else:
            self._log("stopping; press Ctrl-C again to stop immediately")
            self._exit_code = 0
            self._stopping.set()

    def _log(self, text: str) -> None:
        self._print("dev", text)

    def _print(self, name: str, text: str) -> None:
        self._write(f"{name:<{self._width}} | {text}")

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
