"""Real nodes that are forked from a preloaded process, because importing kvstore costs more CPU than a whole case."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import signal
import threading
from pathlib import Path
from typing import Any, Self

from kvstore.cli import main as command
from tests.cluster.programs.small_limits import use_small_limits
from tests.support.patience import until
from tests.support.rig.cluster import COMMAND, Cluster, NodeProcess
from tests.support.rig.read_errors import ReadErrors

_FORKS = multiprocessing.get_context("forkserver")
_COMMANDS = ("nodes.commands", "nodes.serve", "nodes.join", "backup", "cluster")
_FORKS.set_forkserver_preload([__name__, "uvloop", *(f"kvstore.cli.{module}" for module in _COMMANDS)])


def _run(arguments: list[str], environment: dict[str, str], log_path: Path) -> None:
    def exit_with_campaign() -> None:
        multiprocessing.parent_process().join()
        os._exit(1)

    os.setsid()
    gc.freeze()  # a collection would copy all inherited pages
    threading.Thread(target=exit_with_campaign, daemon=True).start()
    os.environ.update(environment, KVSTORE_CLUSTER_FILE="none")
    with log_path.open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    use_small_limits()
    raise SystemExit(command.run(arguments))


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class ForkedNode(NodeProcess):
    """A node or another `kvstore` command, which remembers the files that it found at its latest start."""

    _fork: Any = None

    def start(self) -> Self:
        self.files_at_start, self._output_from = read_files(self.data_dir), len(self.log())
        arguments = self.command[self.command.index(COMMAND) + 1 :]
        self._fork = _FORKS.Process(target=_run, args=(arguments, self.environment, self.log_path))
        self._fork.start()
        return self

    def signal(self, number: int) -> None:
        if self.running:
            os.kill(self._fork.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self._fork = None

    async def shut_down(self, *, killed: bool = True) -> None:
        """Stop the node and wait for it, without blocking the other cases."""
        self.signal(signal.SIGKILL if killed else signal.SIGTERM)
        fork, self._fork = self._fork, None  # hidden from the supervisor
        if fork is not None:
            try:
                await until(lambda: not fork.is_alive())
            finally:
                fork.kill()

    @property
    def running(self) -> bool:
        return self._fork is not None and self._fork.is_alive()

    @property
    def exit_code(self) -> int | None:
        return self._fork and self._fork.exitcode

    def output(self) -> str:
        """Return the output since the latest start."""
        return self.log()[self._output_from :]


class ForkedCluster(Cluster):
    """A cluster on a loopback address of its own, so that no other test takes its ports between two cases."""

    nodes: dict[str, ForkedNode]

    def __init__(self, path: Path, size: int, host: str, *arguments: str) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self.read_errors = ReadErrors(path)
        super().__init__(path, size, arguments=arguments, environment=self.read_errors.environment)
        for number, name in enumerate(self.nodes):
            node = self.nodes[name] = ForkedNode(name, path, 0, 0)
            node.peer_address, node.client_address = f"{host}:{9711 + number}", f"{host}:{9721 + number}"

    async def shut_down(self, *, killed: bool = True) -> None:
        await asyncio.gather(*(node.shut_down(killed=killed) for node in self.nodes.values()))

    async def command(self, *arguments: str | Path) -> tuple[int | None, str]:
        """Run a `kvstore` command, and return its exit code and output."""
        process = ForkedNode("operator", self.path, 0, 0)
        process.run(COMMAND, list(map(str, arguments)), {})
        try:
            await until(lambda: not process.running)
            return process.exit_code, process.output()
        finally:
            process.kill()

    def rejoin(self, name: str) -> None:
        self.knowing.add(name)
        arguments = ["join", *self.serve_arguments(name)[1:], "--endpoints", self.endpoints, "--timeout", "30"]
        self.nodes[name].run(COMMAND, arguments, self._environment)
