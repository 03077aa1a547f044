"""`make run`: starts all processes of the Procfile, one of which is the demo.

The store serves only clients with an access key. Each process makes the file of its own key (`private_files.py`), and
the demo creates the keys in the store.

The output of the demo goes to the terminal. The output of each other process goes to `data/logs/NAME.log`, which is
replaced at each start. If a process ends by itself, all others are stopped, and the last lines of its log are shown.
"""

from __future__ import annotations

import os
import re
import sys
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

from honcho.environ import parse_procfile
from honcho.manager import SYSTEM_PRINTER_NAME, Manager
from honcho.printer import Message

from services.shared.private_files import ACCESS, ADMIN, access_key, make_private_directory, new_file

LOGS: Final = Path("data/logs")
REDIS: Final = "redis"  # the access key of `kvstore redis`
DEMO: Final = "demo"  # its name in the Procfile
_LINES_SHOWN: Final = 6  # the last lines of the log of a process that ended by itself
_STOPPED: Final = re.compile(r"(\S+) stopped \(rc=(-?\d+)\)")  # honcho only says it in this message


class Output:
    """Takes each line from honcho. Writes those of the demo to the terminal, and all others to the logs."""

    width = 0  # honcho sets it, but nothing here needs it

    def __init__(self, names: list[str]) -> None:
        make_private_directory(LOGS)
        self._logs = {name: new_file(LOGS / f"{name}.log") for name in names if name != DEMO}
        self.first_ended = ""

    def write(self, message: Message) -> None:
        if message.name == SYSTEM_PRINTER_NAME:
            ended = _STOPPED.match(message.data)
            self.first_ended = self.first_ended or (ended[1] if ended else "")
        elif message.name == DEMO:
            sys.stdout.buffer.write(message.data)
            sys.stdout.buffer.flush()
        else:
            with suppress(OSError):  # if the disk is full, the line is lost, but nothing stops
                self._logs[message.name].write(message.data)


def main() -> int:
    """Run all processes until Ctrl-C, or until one of them ends. Returns the exit code: 0 after Ctrl-C."""
    processes = parse_procfile(Path("Procfile").read_text()).processes
    output = Output(list(processes))
    manager = Manager(output)
    access_key(ACCESS, ADMIN)  # the store begins with this key
    access_key(ACCESS, REDIS)  # `kvstore redis` reads the file, but does not make it
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    for name in ("KVSTORE_URL", "KVSTORE_ENDPOINTS"):
        environment.pop(name, None)  # from a terminal in which somebody has pasted the lines of the demo
    if sys.stdout.isatty() and not os.environ.get("NO_COLOR"):
        environment["FORCE_COLOR"] = "1"  # the demo writes to a pipe, but its output reaches a terminal
    for name, command in processes.items():
        manager.add_process(name, command, env=environment)
    manager.loop()
    if manager.returncode in (130, 143):
        print("\nStopped. `make run` continues with the same data. `rm -r data` deletes it.")
        return 0
    if output.first_ended != DEMO:  # the demo has already said why it failed
        log = LOGS / f"{output.first_ended}.log"
        with log.open(errors="replace") as lines:
            last = deque(lines, _LINES_SHOWN)
        print(
            f"\nThe process {output.first_ended} ended by itself, so all others were stopped. Last lines of {log}:\n",
            file=sys.stderr,
        )
        print("".join(last), file=sys.stderr)
    return int(manager.returncode or 1)


if __name__ == "__main__":
    sys.exit(main())
