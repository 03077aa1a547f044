"""A child process with a log file: a node, a service, a peer of a benchmark, or any other program.

    with Process(tmp_path / "gateway.log", python("kvstore.cli.main", "redis")) as gateway:
        gateway.wait_for_log("listening")
        assert gateway.stop() == 0

If the block fails, the end of the log is printed. A process that still runs at the end of the block is killed.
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

from tests.support.environment import working_directory
from tests.support.patience import PATIENCE_S
from tests.support.rig.forks import Fork, can_fork

_T = TypeVar("_T")
_POLL_S = 0.02  # short compared with every start, which takes 0.3 s and more
_LOG_LINES_SHOWN = 40


class ProcessError(AssertionError):
    """A process has ended by itself, or has not done in time what it should. The message has the end of its log."""


def python(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module with our own interpreter."""
    return [sys.executable, "-m", module, *arguments]


def limited(command: list[str], descriptors_max: int) -> list[str]:
    """Return `command` as it would run after `ulimit -n`. 0: no limit of its own."""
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
    """A program that can be started several times. Each start uses the attributes as they are at that moment.

    - `environment` is added to ours. A value of None removes a variable.
    - `directory` is the working directory. The default is `working_directory()`, outside the checkout.
    - `descriptors_max`: how many files it may open; 0 means as many as we may.
    - `process` is None before the start, and after `reap`, `stop` or `kill`.
    """

    has_own_session = True  # so Ctrl-C reaches only us, and we stop the processes in order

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
        self._log_from = 0

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            print(self.describe(), file=sys.stderr)
        self.kill()

    # --- start and end ------------------------------------------------------------------------------------------------

    def start(self) -> Self:
        """Start the process, without waiting until it is ready."""
        assert not self.running, f"{self.name} runs already"
        self.reap()
        outside = working_directory()  # this also sets PYTHONPATH, so it comes before the environment is read
        environment = {**os.environ, **self.environment}
        with self.log_path.open("ab") as log:
            self._log_from = log.tell()
            self.process = launch(
                limited(self.command, self.descriptors_max),
                cwd=self.directory or outside,
                env={name: value for name, value in environment.items() if value is not None},
                # The pipe closes when we end, even if we are killed. A program with `--with-parent` then ends as well.
                stdin=subprocess.PIPE,
                stdout=log.fileno(),
                stderr=log.fileno(),
                start_new_session=self.has_own_session,
                user=self._user,
            )
        return self

    def signal(self, number: int) -> None:
        assert self.process is not None, f"{self.name} was not started"
        self.process.send_signal(number)

    def reap(self, within_s: float = PATIENCE_S) -> int | None:
        """Wait for the process to end. Return its exit code (negative: the signal), or None if there is no process.
        Raises ProcessError if it does not end in time."""
        process = self.process
        if process is None:
            return None
        try:
            code = process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise ProcessError(f"{self.name} did not end within {within_s:g} s\n{self.describe()}") from None
        assert process.stdin is not None
        process.stdin.close()
        self.process = None
        return code

    def stop(self, number: int = SIGTERM) -> int | None:
        """Send a signal if the process runs, and `reap` it. If that fails, the process is killed."""
        process = self.process
        if process is None:
            return None
        process.send_signal(number)
        try:
            return self.reap()
        finally:
            process.kill()  # does nothing if it has ended

    def kill(self) -> None:
        """Send SIGKILL if the process runs, and wait until it is gone."""
        self.stop(SIGKILL)

    async def terminate(self) -> int | None:
        """Do what `stop` does, without blocking the event loop."""
        return await asyncio.to_thread(self.stop)

    # --- its state ----------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        process = self.process  # `terminate` may reap it in another thread
        return process is not None and process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code of a process that has ended and is not reaped yet. Otherwise None."""
        return None if self.process is None else self.process.poll()

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.name} was not started"
        return self.process.pid

    def check(self) -> None:
        """Raise ProcessError unless the process runs."""
        if not self.running:
            raise ProcessError(f"{self.name} ended with code {self.exit_code}\n{self.describe()}")

    def log(self) -> str:
        """Return the output of all starts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def has_logged(self, text: str, times: int = 1) -> bool:
        """Return whether the output since the last start has this text. Raises ProcessError if it has ended."""
        self.check()
        with self.log_path.open("rb") as log:
            log.seek(self._log_from)
            return log.read().count(text.encode()) >= times

    def wait_for_log(self, text: str, times: int = 1) -> None:
        wait_until(f"{self.name} to log {text!r}", lambda: self.has_logged(text, times), [self])

    def wait_for_port(self, port: int, within_s: float = PATIENCE_S) -> None:
        """Wait until something listens on this loopback port. Raises ProcessError."""
        wait_until(f"{self.name} to listen", lambda: _accepts(port), [self], within_s)

    def describe(self) -> str:
        """Return a heading and the end of the log."""
        heading = f"--- {self.name}: {'running' if self.running else 'not running'}"
        return "\n".join([heading, *self.log().splitlines()[-_LOG_LINES_SHOWN:]])


def wait_until(
    what: str, look: Callable[[], _T | None], processes: Iterable[Process] = (), within_s: float = PATIENCE_S
) -> _T:
    """Block until `look` returns a true value, and return it. Raises ProcessError if one of the processes ends first,
    or if the time is over."""
    deadline, watched = time.monotonic() + within_s, list(processes)
    while True:
        for process in watched:
            process.check()
        if found := look():
            return found
        if time.monotonic() > deadline:
            raise ProcessError("\n".join([f"waited {within_s:g} s for {what}", *map(Process.describe, watched)]))
        time.sleep(_POLL_S)


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(("127.0.0.1", port)) == 0
