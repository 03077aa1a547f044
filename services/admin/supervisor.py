"""Runs the processes of a shop on this machine, for `make run` and `make shop`.

The output of one process goes to the terminal. The output of each other process goes to `data/logs/NAME.log`, which is
replaced at each start. If a process ends by itself, all others are stopped, and the last lines of its log are shown.
The stores are stopped last, because running requests and jobs need them.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from honcho.manager import SYSTEM_PRINTER_NAME, Manager
from honcho.printer import Message

from services.shared.local_shop import FIRST
from services.shared.private_files import make_private_directory, new_file

LOGS: Final = FIRST.directory / "logs"
_LINES_SHOWN: Final = 6  # the last lines of the log of a process that ended by itself
_STOPPED: Final = re.compile(r"(\S+) stopped \(rc=(-?\d+)\)")  # honcho only says it in this message
_STOP_S: Final = 30.0  # as in deploy/: a worker takes up to 20 s, and then a store up to 8 s


class _Manager(Manager):  # type: ignore[misc]
    """Stops the processes whose names end with `store` after all others. honcho alone would stop all at once, and kill
    them after five seconds."""

    _kill_at: float | None = None

    def terminate(self) -> None:
        if self._kill_at is None:
            self._kill_at = time.monotonic() + _STOP_S
            for process in self._users_of_stores():
                self._procmgr.terminate(process["pid"])

    def kill(self) -> None:
        """Do nothing: `_all_stopped` keeps the time."""

    def _users_of_stores(self) -> list[dict[str, int]]:
        return [one for name, one in self._processes.items() if "returncode" not in one and not name.endswith("store")]

    def _all_stopped(self) -> bool:  # honcho calls this ten times a second
        if self._kill_at is not None and time.monotonic() > self._kill_at:
            super().kill()
        elif self._kill_at is not None and not self._users_of_stores():
            super().terminate()
        return bool(super()._all_stopped())


class Output:
    """Takes each line from honcho. Writes those of the process `shown` to the terminal, and all others to the logs."""

    width = 0  # honcho sets it, but nothing here needs it

    def __init__(self, names: Iterable[str], shown: str) -> None:
        make_private_directory(LOGS)
        self._logs = {name: new_file(LOGS / f"{name}.log") for name in names if name != shown}
        self._shown = shown
        self.first_ended = ""

    def write(self, message: Message) -> None:
        if message.name == SYSTEM_PRINTER_NAME:
            ended = _STOPPED.match(message.data)
            self.first_ended = self.first_ended or (ended[1] if ended else "")
        elif message.name == self._shown:
            sys.stdout.buffer.write(message.data)
            sys.stdout.buffer.flush()
        else:
            with suppress(OSError):  # if the disk is full, the line is lost, but nothing stops
                self._logs[message.name].write(message.data)


def supervise(processes: Mapping[str, str], variables: Mapping[str, str], shown: str, home: Path = Path()) -> int:
    """Run shell commands, which are by name, until Ctrl-C or until one of them ends. Return the exit code: 0 after
    Ctrl-C. `home` is the working directory as the user would name it."""
    output = Output(processes, shown)
    manager = _Manager(output)
    environment = {**variables, "PYTHONUNBUFFERED": "1"}
    for name in ("KVSTORE_URL", "KVSTORE_ENDPOINTS", "KVSTORE_USERS_URL", "KVSTORE_CLUSTER_FILE"):
        environment.pop(name, None)  # they are meant for another program
    if sys.stdout.isatty() and not os.environ.get("NO_COLOR"):
        environment["FORCE_COLOR"] = "1"  # the process writes to a pipe, but its output reaches a terminal
    for name, command in processes.items():
        manager.add_process(name, command, env=environment)
    manager.loop()
    if manager.returncode in (130, 143):
        return 0
    if output.first_ended != shown:  # that one has already said why it failed
        log = LOGS / f"{output.first_ended}.log"
        with log.open(errors="replace") as lines:
            last = deque(lines, _LINES_SHOWN)
        ended = f"The process {output.first_ended} ended by itself, so all others were stopped."
        print(f"\n{ended} Last lines of {home / log}:\n", file=sys.stderr)
        print("".join(last), file=sys.stderr)
    return int(manager.returncode or 1)
