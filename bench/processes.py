"""Servers as child processes. Their output goes to a file, and only processes that were started here are stopped."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from bench.results import BenchError

CHECKOUT = Path(__file__).resolve().parent.parent
_T = TypeVar("_T")
# How long a server may take to end before it is killed. Its data is thrown away, so killing does no harm.
STOP_S = 10.0
# The pause between two checks of a condition. It is short compared with every start (0.3 s and more).
_POLL_S = 0.02


class Server:
    """One child process. Its output goes to `log`. If it fails, the error quotes the end of the output."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        *,
        user: str | None = None,
        stop_signal: signal.Signals = signal.SIGTERM,
        environment: dict[str, str] | None = None,
        directory: Path | None = None,
    ) -> None:
        self.name = name
        self._log = log
        self._stop_signal = stop_signal
        with open(log, "ab") as output:
            self._process: subprocess.Popen[bytes] = subprocess.Popen(
                command,
                # This pipe closes when we end, even if we are killed. A server that watches it then ends as well.
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                cwd=directory,
                # With a session of its own, it does not get our Ctrl-C. We stop all servers in order.
                start_new_session=True,
                **({"user": user, "group": user, "extra_groups": []} if user else {}),  # type: ignore[call-overload]
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def check(self) -> None:
        """Raise BenchError if the process has ended."""
        code = self._process.poll()
        if code is not None:
            raise BenchError(f"{self.name} ended with code {code}; the end of its output:\n{self.output_tail()}")

    def ended(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return self._process.poll()

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def output_tail(self) -> str:
        return "\n".join(self.output().splitlines()[-15:])

    def kill(self) -> None:
        """End the process at once, and wait for that."""
        self._process.kill()
        self.stop()

    def stop(self) -> None:
        """Ask the process to end, wait, and kill it if it does not. May be called twice."""
        if self._process.poll() is None:
            self._process.send_signal(self._stop_signal)
            try:
                self._process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()


def wait_until(what: str, look: Callable[[], _T | None], servers: Sequence[Server] = (), timeout_s: float = 30.0) -> _T:
    """Return the first result of `look` that is not None. Raises BenchError if a server ends or the time is over."""
    deadline = time.monotonic() + timeout_s
    while True:
        for server in servers:
            server.check()
        found = look()
        if found is not None:
            return found
        if time.monotonic() > deadline:
            tails = "".join(f"\n--- {server.name}:\n{server.output_tail()}" for server in servers)
            raise BenchError(f"waited {timeout_s:.0f} s for {what}{tails}")
        time.sleep(_POLL_S)


def free_ports(count: int) -> list[int]:
    """Return loopback ports that are not in use now."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [int(one.getsockname()[1]) for one in sockets]
    finally:
        for one in sockets:
            one.close()


def accepts(port: int) -> bool:
    """Return whether something listens on this loopback port."""
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def require(peer: str, program: str, directories: Sequence[str] = ()) -> str:
    """Return the full path of a peer's program. Raises BenchError if it is not installed."""
    for candidate in (program, *(f"{directory}/{program}" for directory in directories)):
        path = shutil.which(candidate)
        if path is not None:
            return path
    raise BenchError(
        f"peer {peer} is missing: there is no `{program}` on this machine. Install the peers: make bench-deps"
    )


def run_tool(command: Sequence[str], *, environment: dict[str, str] | None = None, timeout_s: float) -> str:
    """Run a program to its end and return its standard output. Raises BenchError if it fails."""
    try:
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        raise BenchError(f"{command[0]} did not end within {timeout_s:.0f} s") from None
    if done.returncode != 0:
        raise BenchError(
            f"{' '.join(command)} ended with code {done.returncode}:\n{done.stdout[-800:]}{done.stderr[-800:]}"
        )
    return done.stdout
