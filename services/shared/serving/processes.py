"""Supervises multiple worker processes on one port.

Workers listen with SO_REUSEPORT, so the kernel distributes connections. They share only the store and their metrics
files. The parent restarts workers that die, and stops them all on SIGTERM or SIGINT.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import tempfile
import time
from typing import Final

import structlog
from prometheus_client.multiprocess import mark_process_dead

from services.shared.serving.runner import SHUTDOWN_GRACE_S
from services.shared.serving.serve import CannotServe, ServeOptions, listen_error
from services.shared.telemetry.metrics import MULTIPROC_DIR_VARIABLE

# Prevents a tight crash loop.
_RESTART_DELAY_S: Final = 1.0
_KILL_AFTER_S: Final = SHUTDOWN_GRACE_S + 5.0

log = structlog.get_logger("services")


def run_workers(count: int, serving: ServeOptions) -> int:
    """Run the current command in `count` processes until a signal stops them. Raises `CannotServe`.

    Return 0, or the exit code of a worker that failed to start.
    """
    serving.check()
    if serving.port == 0:
        raise CannotServe("startup_failed", "multiple workers need a fixed port: set --port")
    _check_port_free(serving.host, serving.port)
    if serving.metrics_port is not None:
        _check_port_free(serving.metrics_host, serving.metrics_port)
    command = [sys.executable, *sys.orig_argv[1:], "--workers=1", "--shared-port"]
    with tempfile.TemporaryDirectory(prefix="services-metrics-") as directory:
        return asyncio.run(_Supervisor(command, count, directory).run())


def _check_port_free(host: str, port: int) -> None:
    """Fail if the port is in use. With SO_REUSEPORT, two services would otherwise silently share connections."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            raise listen_error(error, host, port) from None


class _Supervisor:
    def __init__(self, command: list[str], count: int, directory: str) -> None:
        self._command = command
        self._count = count
        self._environment = {**os.environ, MULTIPROC_DIR_VARIABLE: directory}
        self._directory = directory
        self._processes: set[asyncio.subprocess.Process] = set()
        self._stopping = asyncio.Event()
        self._exit_code = 0

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, self._stop)
        tasks = [asyncio.create_task(self._supervise_worker()) for _ in range(self._count)]
        await self._stopping.wait()
        _, pending = await asyncio.wait(tasks, timeout=_KILL_AFTER_S)
        if pending:
            for process in self._processes:
                process.kill()
            await asyncio.wait(pending)
        for task in tasks:
            task.result()
        return self._exit_code

    def _stop(self) -> None:
        self._stopping.set()
        for process in self._processes:
            process.send_signal(signal.SIGTERM)

    async def _supervise_worker(self) -> None:
        is_first = True
        while not self._stopping.is_set():
            started_at_s = time.monotonic()
            # A new session shields the worker from the terminal's Ctrl-C. The stdin pipe lets it detect that the parent
            # has died.
            process = await asyncio.create_subprocess_exec(
                *self._command, env=self._environment, start_new_session=True, stdin=asyncio.subprocess.PIPE
            )
            self._processes.add(process)
            if self._stopping.is_set():
                process.send_signal(signal.SIGTERM)
            code = await process.wait()
            self._processes.discard(process)
            mark_process_dead(process.pid, self._directory)  # type: ignore[no-untyped-call]
            if self._stopping.is_set():
                break
            if is_first and code == 1 and time.monotonic() - started_at_s < SHUTDOWN_GRACE_S:
                self._exit_code = code  # the worker has reported a startup error, and a restart would fail too
                self._stop()
                break
            is_first = False
            log.error("worker died", pid=process.pid, code=code)
            try:
                async with asyncio.timeout(_RESTART_DELAY_S):
                    await self._stopping.wait()
            except TimeoutError:
                continue
