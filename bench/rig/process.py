"""A child process with a log file, such as a node, a service or a benchmark peer.

    with Process(tmp_path / "gateway.log", python("kvstore.cli.main", "redis")) as gateway:
        gateway.wait_for_log("listening")
        assert gateway.stop() == 0

Leaving the block kills the process if it is still running. On an exception, the tail of its log is printed.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from signal import SIGKILL, SIGTERM
from typing import Any, Self, TypeVar

from bench.rig import process_coverage
from bench.rig.environment import working_directory
from bench.rig.forks import Fork, can_fork
from bench.rig.patience import PATIENCE_S

_T = TypeVar("_T")
_POLL_INTERVAL_S = 0.02  # short relative to start-up, which takes at least 0.3 s
_LOG_TAIL_LINES = 40


class ProcessError(AssertionError):
    """A process exited unexpectedly or timed out. The message includes the tail of its log."""


def python(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", module, *arguments]


def with_file_limit(command: list[str], descriptors_max: int) -> list[str]:
    return ["sh", "-c", 'ulimit -n "$0"; exec "$@"', str(descriptors_max), *command] if descriptors_max else command


def launch(
    command: Sequence[str], *, cwd: Path, user: str | None = None, start_new_session: bool = True, **options: Any
) -> subprocess.Popen[bytes] | Fork:
    """Start a command, by forking if possible. `options` are the environment and the streams, as for `Fork`."""
    if user is None and start_new_session and can_fork(command, cwd):
        return Fork(command, cwd=cwd, **options)
    if user is not None:
        options |= {"user": user, "group": user, "extra_groups": []}
    return subprocess.Popen(command, cwd=cwd, start_new_session=start_new_session, **options)


class Process:
    """A restartable child process. Changes to its attributes take effect on the next start.

    - `environment` extends the inherited environment. A value of None removes a variable.
    - `directory` defaults to `working_directory()`, which is outside the checkout.
    - `descriptors_max` limits the number of open files. 0 inherits the limit.
    - `process` is None before `start`, and after `reap`, `stop` or `kill`.
    """

    has_own_session = True  # shield children from Ctrl-C, so that we can stop them in order

    def __init__(
        self,
        log_path: Path,
        command: Sequence[str] = (),
        *,
        environment: Mapping[str, str | None] | None = None,
        directory: Path | None = None,
        user: str | None = None,
    ) -> None:
        self.name = log_path.stem
        self.log_path = log_path
        self.command = list(command)
        self.environment = dict(environment or {})
        self.directory = directory
        self.descriptors_max = 0
        self.process: subprocess.Popen[bytes] | Fork | None = None
        self._user = user
        self._log_offset = 0

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            print(self.describe(), file=sys.stderr)
        self.kill()

    def start(self) -> Self:
        """Start the process, without waiting until it is ready."""
        assert not self.running, f"{self.name} is already running"
        self.reap()
        default_directory = working_directory()  # sets PYTHONPATH, so call it before reading the environment
        environment = {**os.environ, **self.environment}
        with self.log_path.open("ab") as log:
            self._log_offset = log.tell()
            self.process = launch(
                with_file_limit(self.command, self.descriptors_max),
                cwd=self.directory or default_directory,
                env={name: value for name, value in environment.items() if value is not None},
                # The pipe closes even if we are killed, which stops programs run with `--with-parent`.
                stdin=subprocess.PIPE,
                stdout=log.fileno(),
                stderr=log.fileno(),
                start_new_session=self.has_own_session,
                user=self._user,
            )
        return self

    def signal(self, number: int) -> None:
        assert self.process is not None, f"{self.name} was not started"
        if number == SIGKILL:
            process_coverage.save(self.process)
        self.process.send_signal(number)

    def reap(self, within_s: float = PATIENCE_S) -> int | None:
        """Wait for the process to exit and return its exit code, or None if there is no process.

        A negative code is the signal that killed it. Raise ProcessError on timeout.
        """
        process = self.process
        if process is None:
            return None
        try:
            code = process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise ProcessError(f"{self.name} did not exit within {within_s:g} s\n{self.describe()}") from None
        assert process.stdin is not None
        process.stdin.close()
        self.process = None
        return code

    def stop(self, number: int = SIGTERM) -> int | None:
        """Signal the process and `reap` it, killing it if that fails."""
        process = self.process
        if process is None:
            return None
        if number == SIGKILL:
            process_coverage.save(process)
        process.send_signal(number)
        try:
            return self.reap()
        finally:
            process.kill()  # a no-op if it has exited

    def kill(self) -> None:
        self.stop(SIGKILL)

    async def terminate(self) -> int | None:
        return await asyncio.to_thread(self.stop)

    @property
    def running(self) -> bool:
        process = self.process  # `terminate` may reap it in another thread
        return process is not None and process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code if the process has exited but has not been reaped, or else None."""
        return None if self.process is None else self.process.poll()

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.name} was not started"
        return self.process.pid

    def check(self) -> None:
        if not self.running:
            raise ProcessError(f"{self.name} exited with code {self.exit_code}\n{self.describe()}")

    def log(self) -> str:
        """Return the output of all runs."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def has_logged(self, text: str, times: int = 1) -> bool:
        """Return whether the current run has logged `text` at least `times` times. Raise ProcessError if it exited."""
        self.check()
        with self.log_path.open("rb") as log:
            log.seek(self._log_offset)
            return log.read().count(text.encode()) >= times

    def wait_for_log(self, text: str, times: int = 1) -> None:
        wait_until(f"{self.name} to log {text!r}", lambda: self.has_logged(text, times), [self])

    def wait_for_port(self, port: int, within_s: float = PATIENCE_S) -> None:
        wait_until(f"{self.name} to listen", lambda: _is_listening(port), [self], within_s)

    def describe(self) -> str:
        heading = f"--- {self.name}: {'running' if self.running else 'not running'}"
        return "\n".join([heading, *self.log().splitlines()[-_LOG_TAIL_LINES:]])


def wait_until(
    description: str,
    condition: Callable[[], _T | None],
    processes: Iterable[Process] = (),
    within_s: float = PATIENCE_S,
) -> _T:
    """Block until `condition` returns a truthy value, and return that value.

    Raise ProcessError on timeout, or if one of `processes` exits first.
    """
    deadline = time.monotonic() + within_s
    watched = list(processes)
    while True:
        for process in watched:
            process.check()
        if result := condition():
            return result
        if time.monotonic() > deadline:
            raise ProcessError("\n".join([f"waited {within_s:g} s for {description}", *map(Process.describe, watched)]))
        time.sleep(_POLL_INTERVAL_S)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(("127.0.0.1", port)) == 0
