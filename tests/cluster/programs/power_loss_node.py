"""Processes for which SIGKILL simulates a power loss. Tests use `start_process` and `kill_together`.

A node process runs the real `run_node` on `PowerLossFiles`. An embedded store reports its contents and then writes
until it is killed, reporting each write before the attempt and again after the acknowledgement.
"""

from __future__ import annotations

import asyncio
import base64
import gc
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random, SystemRandom

import msgspec
import uvloop
from msgspec import Struct

from bench.rig.forks import Fork
from bench.rig.patience import PATIENCE_S
from bench.rig.process import python
from kvstore.cli.nodes.serve import SWITCH_INTERVAL_S, run_node
from kvstore.cli.shared import GC_THRESHOLDS
from kvstore.cli.shared.logs import server_log
from kvstore.embedded import EmbeddedClient
from kvstore.server.options import ServerOptions
from kvstore.system.env import Environment, File, Files, LoopScheduler, SystemClock, TcpNetwork
from tests.cluster.histories import random_write, read_all
from tests.cluster.programs.small_limits import use_small_limits
from tests.support.fakes.power_loss import PowerLossFile, PowerLossFiles

ROOT = Path(__file__).parents[3]
EMBEDDED_WRITERS = 8


class Disk(Struct, frozen=True, kw_only=True):
    """Settings for a simulated disk. Each sync takes `sync_s` seconds before its data becomes durable."""

    sync_does_nothing: bool = False
    sync_s: float = 0.0
    small_limits: bool = True


class StartNode(Struct, frozen=True, tag=True):
    options: ServerOptions
    disk: Disk


class StartEmbedded(Struct, frozen=True, tag=True):
    """`name` becomes part of the written keys, so it must differ for every run on the same store."""

    path: str
    name: str
    disk: Disk


def start_process(command: StartNode | StartEmbedded, log_path: Path, report_fd: int | None = None) -> Fork:
    """Start a process that logs to `log_path`. An embedded store writes its reports to `report_fd`."""
    arguments = python(__name__, msgspec.json.encode(command).decode())
    with log_path.open("ab") as log, open(os.devnull, "rb") as devnull:
        stdout = log.fileno() if report_fd is None else report_fd
        return Fork(arguments, cwd=ROOT, env=os.environ, stdin=devnull.fileno(), stdout=stdout, stderr=log.fileno())


def kill_together(processes: Sequence[Fork]) -> None:
    """Kill the processes in order and wait for them. Raise AssertionError if any had already exited."""
    # Send the signals back to back, so that the last node has no time to finish a sync.
    for pid in [process.pid for process in processes if process.poll() is None]:
        os.kill(pid, signal.SIGKILL)
    codes = [process.wait(PATIENCE_S) for process in processes]
    assert codes == [-signal.SIGKILL] * len(processes), "a process exited before it was killed"


def main() -> None:
    command = msgspec.json.decode(sys.argv[1], type=StartNode | StartEmbedded)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    if command.disk.small_limits:
        use_small_limits()
    files = _create_files(command.disk)
    if isinstance(command, StartNode):
        uvloop.run(_serve(command.options, files))
    else:
        uvloop.run(_write_embedded(command, files, sys.stdout.fileno()))


class _SlowFile(PowerLossFile):
    def sync(self) -> None:
        time.sleep(self._files.sync_s)  # type: ignore[attr-defined]
        super().sync()


class _SlowFiles(PowerLossFiles):
    """Files with slow syncs, which a power loss is likely to interrupt."""

    def __init__(self, sync_s: float) -> None:
        super().__init__()
        self.sync_s = sync_s

    def open(self, path: str, create: bool = False) -> File:
        file = super().open(path, create)
        assert isinstance(file, PowerLossFile)
        return _SlowFile(self, file._inode)


def _create_files(disk: Disk) -> Files:
    if disk.sync_does_nothing:
        return PowerLossFiles(sync_does_nothing=True)
    return _SlowFiles(disk.sync_s) if disk.sync_s else PowerLossFiles()


async def _serve(options: ServerOptions, files: Files) -> None:
    def environment(loop: asyncio.AbstractEventLoop) -> Environment:
        return Environment(SystemClock(), SystemRandom(), LoopScheduler(loop), TcpNetwork(loop), files)

    log = server_log(options.name, "json", "info")
    await run_node(options, log, environment_factory=environment)


class _PowerLossEmbedded(EmbeddedClient):
    def __init__(self, path: str, files: Files) -> None:
        super().__init__(path, timeout_s=5.0, quota_bytes=0)
        self._power_loss_files = files

    def _make_files(self) -> Files:
        return self._power_loss_files


class Report(Struct, frozen=True, array_like=True):
    """One line of an embedded store's report.

    `kind` is the name of a `History` method, "record" for a record found at startup, or "ready" once all of those have
    been reported.
    """

    kind: str
    key: bytes = b""
    value: bytes = b""
    total: int = 0

    def encode(self) -> bytes:
        return base64.b64encode(msgspec.msgpack.encode(self)) + b"\n"

    @staticmethod
    def parse(line: bytes) -> Report:
        return msgspec.msgpack.decode(base64.b64decode(line), type=Report)


class _Reporter:
    """A `History` that reports to a pipe. Each line is written atomically, so a kill cannot truncate it."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def report(self, report: Report) -> None:
        line = report.encode()
        written = os.write(self._fd, line)
        assert written == len(line), "pipe writes of up to 4 KiB should be atomic"

    def try_put(self, key: bytes, value: bytes) -> None:
        self.report(Report("try_put", key, value))

    def put(self, key: bytes, value: bytes) -> None:
        self.report(Report("put", key, value))

    def try_add(self, counter: bytes) -> None:
        self.report(Report("try_add", counter))

    def add(self, counter: bytes, total: int) -> None:
        self.report(Report("add", counter, b"", total))


async def _write_embedded(command: StartEmbedded, files: Files, fd: int) -> None:
    reporter = _Reporter(fd)
    async with _PowerLossEmbedded(command.path, files) as kv:
        for key, value in (await read_all(kv)).items():
            reporter.report(Report("record", key, value))
        reporter.report(Report("ready"))

        async def writer(name: bytes) -> None:
            rng = Random(name)
            number = 0
            while True:
                assert await random_write(kv, reporter, name, number, rng), (
                    "an embedded store should always be available"
                )
                number += 1

        names = [f"{command.name}.{number}".encode() for number in range(EMBEDDED_WRITERS)]
        await asyncio.gather(*(writer(name) for name in names))


if __name__ == "__main__":
    main()
