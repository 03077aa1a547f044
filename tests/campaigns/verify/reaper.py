"""Runs a shell command and leaves none of its processes behind: `python reaper.py GRACE_S COMMAND`. Linux only.

When standard input closes, which also happens if the caller is killed, the command receives SIGINT and has `GRACE_S`
seconds to clean up. As a subreaper, this process adopts orphans even from other sessions, and kills them all before
exiting with the command's exit code.
"""

from __future__ import annotations

import ctypes
import math
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_POLL_INTERVAL_S = 0.02


def main(grace_s: float, command: str) -> int:
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")
    signal.signal(signal.SIGINT, signal.default_int_handler)  # the shell would inherit an ignored signal
    shell = subprocess.Popen(["sh", "-c", command], stdin=subprocess.DEVNULL, start_new_session=True)
    code = 1
    kill_at = math.inf
    watched = [sys.stdin]
    while True:
        try:
            exited_pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return code
        if exited_pid == shell.pid:
            code = shell.returncode = os.waitstatus_to_exitcode(status)
            kill_at = 0.0 if watched else kill_at
        elif not exited_pid and time.monotonic() > kill_at:
            _kill_children()
        elif not exited_pid and select.select(watched, [], [], _POLL_INTERVAL_S)[0]:
            kill_at = time.monotonic() + grace_s
            watched = []
            os.killpg(shell.pid, signal.SIGINT)


def _kill_children() -> None:
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has just exited
            if int((directory / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                os.kill(int(directory.name), signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), sys.argv[2]))
