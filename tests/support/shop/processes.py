"""Runs a service, a worker or a command in its own process, as in production."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import aiohttp

from tests.support.environment import work_folder
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import free_ports, limited, until


class Process:
    """`python -m services …` as a context manager, which can be entered several times. `descriptors_max` can be set
    before: the number of files that the process may open, or 0 for as many as this process."""

    def __init__(self, log_path: Path, *arguments: str, module: str = "services", inside: Sequence[str] = ()) -> None:
        """`inside` is a command that runs another one elsewhere, such as `ip netns exec NAME`."""
        self.log_path = log_path
        self._command = [*inside, sys.executable, "-m", module, *arguments]
        self.environment: Mapping[str, str] = {}
        self.descriptors_max = 0
        self.directory = work_folder()  # if it has another version of the program, the next start runs that
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        """Start the process, without waiting until it is ready."""
        assert not self.running, f"{self.log_path.stem} runs already"
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                limited(self._command, self.descriptors_max),
                cwd=self.directory,
                env={
                    **os.environ,
                    "KVSTORE_CLUSTER_FILE": str(self.log_path.with_name("cluster-id")),
                    **self.environment,
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    async def ready(self) -> None:
        """Wait until the process does its work. Raises AssertionError."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        self.start()
        try:
            await self.ready()
        except BaseException:
            await self.__aexit__(*sys.exc_info())
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            print(f"--- {self.log_path.name}\n{self.log()[-4000:]}", file=sys.stderr)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL if the process runs, and wait until it is gone."""
        assert self.process is not None
        if self.running:
            self.process.kill()
        self.process.wait(PATIENCE_S)

    async def stop(self) -> int:
        """Send SIGTERM and wait. Return the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return await asyncio.to_thread(self.process.wait, PATIENCE_S)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")


class ServiceProcess(Process):
    """`async with ServiceProcess("orders", endpoints, tmp_path) as orders: ... orders.url`"""

    def __init__(
        self,
        service: str,
        endpoints: str | None,
        path: Path,
        *arguments: str,
        wait_for: str = "/readyz",
        port: int | None = None,
    ) -> None:
        """`endpoints` None: a service without a store. The port stays the same when the service is entered again."""
        self._wait_for = wait_for
        self.port = free_ports(1)[0] if port is None else port
        self.url = f"http://127.0.0.1:{self.port}"
        # The default is the port of `make run`. To connect the two services, give another --orders-url.
        of_users = (
            ["--no-second-factor", f"--mail-directory={path / 'mail'}", "--orders-url="] if service == "users" else []
        )
        store = [] if endpoints is None else ["--endpoints", endpoints]
        log_path = path / f"{service}-{self.port}.log"
        super().__init__(log_path, service, "--port", str(self.port), *store, *of_users, *arguments)

    async def ready(self) -> None:
        async with aiohttp.ClientSession() as session:
            await until(lambda: self._is_ready(session), PATIENCE_S, f"{self.url} {self._wait_for}")

    async def _is_ready(self, session: aiohttp.ClientSession) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, f"it ended with {self.process.returncode}"
        try:
            async with session.get(f"{self.url}{self._wait_for}") as answer:
                return answer.status == 200
        except (aiohttp.ClientError, OSError):
            return False


async def command(*arguments: str, stdin: str = "", **environment: str) -> tuple[int, str]:
    """Run `python -m services …` to its end. Return (exit code, all output)."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "services", *arguments, cwd=work_folder(), env={**os.environ, **environment},
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        async with asyncio.timeout(PATIENCE_S):
            out, _ = await process.communicate(stdin.encode())
    except TimeoutError:
        process.kill()
        await process.wait()
        raise
    assert process.returncode is not None
    return process.returncode, out.decode()


class WorkerProcess(Process):
    """`async with WorkerProcess(endpoints, tmp_path, "--psp-url", psp.url):`"""

    def __init__(self, endpoints: str, path: Path, *arguments: str, name: str = "worker") -> None:
        super().__init__(path / f"{name}.log", "worker", "--endpoints", endpoints, *arguments)
        self._log_from = 0

    def start(self) -> None:
        self._log_from = self.log_path.stat().st_size if self.log_path.exists() else 0
        super().start()

    async def ready(self) -> None:
        async def says_so() -> bool:
            assert self.running, "the worker has ended"
            with self.log_path.open("rb") as log:  # the log of a long run is long
                log.seek(self._log_from)
                return b'"working"' in log.read()

        await until(says_so, PATIENCE_S, "the worker begins")
