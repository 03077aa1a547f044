"""Supervises the processes of a shop that runs in a terminal.

One process writes to the terminal. The others log to `data/logs/NAME.log`, which is rotated to `NAME.log.1` on the next
run or when it is full. If a process exits unexpectedly, the tail of its log is printed. On shutdown, the services stop
first, then the backup, and finally the stores, which in-flight requests and jobs still need.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import IO, Final

from kvstore.unstable import make_private_directory, private_opener
from services.shared.local_shop import MAIN_STORE, STORE_VARIABLES
from services.shared.private_files import create_private_file

LOGS: Final = MAIN_STORE.directory / "logs"
_LOG_BYTES_MAX: Final = 20 * 2**20  # about 100,000 requests; keeps a shop's logs below 250 MiB in total
_TAIL_LINES: Final = 6  # log lines to print when a process exits unexpectedly
_STOP_TIMEOUT_S: Final = 30.0  # matches deploy/: allows 20 s for workers to stop, plus 8 s for the store
_POLL_INTERVAL_S: Final = 0.1
# Each start costs a second or two of CPU time, so an unthrottled crash loop would starve the other processes.
_BACKOFF_MIN_S = 0.5
_BACKOFF_MAX_S = 30.0


class _Process:
    """A shell command running in its own process group. If `log` is None, its output goes to the terminal."""

    def __init__(self, command: str, environment: Mapping[str, str], log: Path | None) -> None:
        self._command = command
        self._environment = environment
        self.log = log
        self._backoff_s = 0.0
        self._rotate_log(0)
        if log:
            create_private_file(log).close()
        self.start()

    def start(self) -> None:
        self.child = subprocess.Popen(  # noqa: S602  # trusted commands
            self._command, shell=True, env=self._environment, start_new_session=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        # If the supervisor is killed, the watchdog's stdin closes and it terminates the group. Otherwise the shop would
        # keep running unnoticed, without its lock.
        script = ["/bin/sh", "-c", f"read _; kill -s TERM -- -{self.child.pid}"]
        watchdog = subprocess.Popen(script, stdin=subprocess.PIPE, start_new_session=True)  # noqa: S603
        self._started_at = time.monotonic()
        self.restart_at_s: float | None = None
        self.last_lines: deque[str] = deque(maxlen=_TAIL_LINES)
        self.reader = Thread(target=self._forward_output, args=(self.child.stdout, watchdog), daemon=True)
        self.reader.start()

    def back_off(self) -> float:
        """Kill a dead process's remaining children, and schedule its restart. Return the delay in seconds."""
        self.send_signal(signal.SIGKILL)
        self.reader.join(_STOP_TIMEOUT_S)
        was_stable = time.monotonic() - self._started_at > _BACKOFF_MAX_S
        self._backoff_s = max(_BACKOFF_MIN_S, 0 if was_stable else min(2 * self._backoff_s, _BACKOFF_MAX_S))
        self.restart_at_s = time.monotonic() + self._backoff_s
        return self._backoff_s

    def send_signal(self, signum: signal.Signals) -> None:
        if self.reader.is_alive():  # otherwise the group has exited, and its id may have been reused
            with suppress(ProcessLookupError, PermissionError):  # macOS raises PermissionError for zombies
                os.killpg(self.child.pid, signum)

    def _forward_output(self, output: IO[bytes], watchdog: subprocess.Popen[bytes]) -> None:
        with output, watchdog:
            for line in output:
                self.last_lines.append(line.decode(errors="replace"))
                with suppress(OSError):  # if the disk is full, drop the line and keep running
                    self._rotate_log(_LOG_BYTES_MAX)
                    with open(
                        self.log or sys.stdout.fileno(), "ab", opener=private_opener, closefd=bool(self.log)
                    ) as file:
                        file.write(line)
            watchdog.kill()

    def _rotate_log(self, threshold_bytes: int) -> None:
        if self.log and self.log.exists() and self.log.stat().st_size >= threshold_bytes:
            self.log.chmod(0o600)
            self.log.replace(f"{self.log}.1")


def exit_if_ports_in_use(ports: Iterable[int]) -> None:
    """Exit before anything starts, so that no process sends its access key to another shop or rotates its logs."""
    for port in ports:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                sys.exit(f"Port {port} is in use. Stop the shop or other program that listens there, and try again.")


def process_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a process of a local shop, which must never connect to another store."""
    environment = {**variables, "PYTHONUNBUFFERED": "1"}
    for name in STORE_VARIABLES:
        environment.pop(name, None)
    return environment


def supervise(
    commands: Mapping[str, str],
    variables: Mapping[str, str],
    foreground: str,
    display_dir: Path = Path(),
    auto_restart: bool = False,
    gate: str = "",
) -> int:
    """Run the named shell commands until Ctrl-C or until one exits, and return the exit code (0 after Ctrl-C).

    `foreground` names the command that writes to the terminal. `display_dir` is the working directory to show in
    messages.

    With `auto_restart`, the foreground command signals a successful startup by exiting with 0. From then on, a process
    that exits is restarted with exponential backoff while the others keep running.

    The commands after `gate` start only once it has exited with 0. It also writes to the terminal.
    """
    environment = process_environment(variables)
    if sys.stdout.isatty() and not os.environ.get("NO_COLOR"):
        environment["FORCE_COLOR"] = "1"  # the process writes to a pipe, but its output reaches a terminal
    signals: list[int] = []
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signum != signal.SIGHUP or signal.getsignal(signum) != signal.SIG_IGN:  # respect `nohup`
            signal.signal(signum, lambda received, _: signals.append(received))
    make_private_directory(LOGS)
    processes: dict[str, _Process] = {}

    def report_exit(name: str, consequence: str) -> None:
        if log := processes[name].log:  # the foreground process has already printed its error
            message = f"The process {name} exited unexpectedly, {consequence}. Last lines of {display_dir / log}:"
            with suppress(OSError):  # the terminal may be gone
                print(f"\n{message}\n\n{''.join(processes[name].last_lines)}", file=sys.stderr)

    unstarted = iter(commands.items())

    def start_up_to_gate() -> None:
        for name, command in unstarted:
            log = None if name in (foreground, gate) else LOGS / f"{name}.log"
            processes[name] = _Process(command, environment, log)
            if name == gate:
                return

    try:
        start_up_to_gate()
        while not signals:
            for name in [name for name, process in processes.items() if process.child.poll() is not None]:
                exited_process = processes[name]
                if name == gate and exited_process.child.returncode == 0:
                    del processes[gate]
                    start_up_to_gate()
                    continue
                if not auto_restart or gate in processes or processes[foreground].child.returncode != 0:
                    _stop(processes)
                    report_exit(name, "so all others were stopped")
                    return exited_process.child.returncode or 1
                if name != foreground and exited_process.restart_at_s is None:
                    report_exit(name, f"and will restart in {exited_process.back_off():g} s")
                elif exited_process.restart_at_s is not None and time.monotonic() >= exited_process.restart_at_s:
                    exited_process.start()
            time.sleep(_POLL_INTERVAL_S)
        return 0
    finally:
        _stop(processes)


def _stop(processes: Mapping[str, _Process]) -> None:
    deadline_s = time.monotonic() + _STOP_TIMEOUT_S
    stores = [process for name, process in processes.items() if name.endswith("store")]
    backups = [process for name, process in processes.items() if name == "backup"]
    services = [process for process in processes.values() if process not in stores + backups]
    for group in (services, backups, stores):
        for process in group:
            process.send_signal(signal.SIGTERM)
        for process in group:
            process.reader.join(deadline_s - time.monotonic())  # the shell may exit before its command does
            process.send_signal(signal.SIGKILL)
            process.child.kill()
            process.child.wait()
