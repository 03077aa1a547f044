from __future__ import annotations

import asyncio
import copy
import signal
from pathlib import Path
from typing import Self

from bench.rig.cluster import Cluster, NodeProcess
from bench.rig.patience import until
from tests.support.read_errors import ReadErrors, preload_environment

_PROGRAM = "tests.cluster.programs.short_log"


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class ForkedNode(NodeProcess):
    """A node or other `kvstore` command that records its data directory's contents each time it starts."""

    def start(self) -> Self:
        self.files_at_start, self._output_offset = read_files(self.data_dir), len(self.log())
        self.environment["KVSTORE_CLUSTER_FILE"] = "none"
        return super().start()

    def signal(self, number: int) -> None:
        if self.running:
            super().signal(number)

    async def shut_down(self, *, killed: bool = True) -> None:
        """Stop the node and wait for it, without blocking the other cases."""
        stopping, self.process = copy.copy(self), None  # so that the supervisor does not restart it
        await asyncio.to_thread(stopping.stop, signal.SIGKILL if killed else signal.SIGTERM)

    def output(self) -> str:
        """Return the output since the latest start."""
        return self.log()[self._output_offset :]


class ForkedCluster(Cluster):
    """A cluster with its own loopback address, so that no other test takes its ports between cases."""

    nodes: dict[str, ForkedNode]

    def __init__(self, path: Path, size: int, host: str, *arguments: str) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self.read_errors = ReadErrors(path)
        super().__init__(path, size, main=_PROGRAM, arguments=arguments, environment=self.read_errors.environment)
        for number, name in enumerate(self.nodes):
            node = self.nodes[name] = ForkedNode(name, path, 0, 0)
            node.peer_address, node.client_address = f"{host}:{9711 + number}", f"{host}:{9721 + number}"

    async def shut_down(self, *, killed: bool = True) -> None:
        await asyncio.gather(*(node.shut_down(killed=killed) for node in self.nodes.values()))

    async def command(self, *arguments: str | Path) -> tuple[int | None, str]:
        process = ForkedNode("operator", self.path, 0, 0)
        process.run(_PROGRAM, list(map(str, arguments)), preload_environment())
        try:
            await until(lambda: not process.running)
            return process.exit_code, process.output()
        finally:
            process.kill()

    def rejoin(self, name: str) -> None:
        self.initialised.add(name)
        arguments = ["join", *self.serve_arguments(name)[1:], "--endpoints", self.endpoints, "--timeout", "30"]
        self.nodes[name].run(_PROGRAM, arguments, self._environment)
