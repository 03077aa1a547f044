"""A forked process that runs one function with limits for time and memory, and leaves nothing behind."""

from __future__ import annotations

import os
import resource
import select
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

# A test with two services and their store needs about 300 MB. A fault that uses memory without end
# must not fill the machine.
MEMORY_BYTES_MAX = 3 << 30
RAISED = 70


class Child:
    """The process. When it has ended, `seconds` is its duration, and `code` the exit code that the function returned,
    `RAISED` if it raised, or None if it died. None with `is_over` means that it was stopped. Beyond the memory limit,
    `MemoryError` is raised in it."""

    def __init__(self, call: Callable[[], int], timeout_s: float, log: Path) -> None:
        self.code: int | None = None
        self.seconds = 0.0
        self._begun = time.monotonic()
        self._ends_at = self._begun + timeout_s
        self._folder = tempfile.mkdtemp(prefix="mutation-")
        sys.stdout.flush()
        self._pid = os.fork()
        if self._pid == 0:
            _run(call, self._folder, log)
        self._pidfd = os.pidfd_open(self._pid)

    def end(self) -> None:
        """Stop the process and all that it started, and remove its files."""
        try:
            os.killpg(self._pid, signal.SIGKILL)
        except ProcessLookupError:  # it has not made its process group yet, or the whole group has ended
            os.kill(self._pid, signal.SIGKILL)
        _, status = os.waitpid(self._pid, 0)
        os.close(self._pidfd)
        shutil.rmtree(self._folder, ignore_errors=True)
        self.seconds = time.monotonic() - self._begun
        if os.WIFEXITED(status):
            self.code = os.WEXITSTATUS(status)

    @property
    def left_s(self) -> float:
        return max(0.0, self._ends_at - time.monotonic())

    @property
    def is_over(self) -> bool:
        """Whether its time is over."""
        return self._begun + self.seconds >= self._ends_at

    def fileno(self) -> int:
        """Readable when the process has ended."""
        return self._pidfd


def wait_for_one(children: Sequence[Child]) -> Child:
    """Return the next child that has ended or whose time is over."""
    next_over = min(children, key=lambda child: child.left_s)
    ended, _, _ = select.select(children, (), (), next_over.left_s)
    child: Child = ended[0] if ended else next_over
    child.end()
    return child


def _run(call: Callable[[], int], folder: str, log: Path) -> NoReturn:
    code = RAISED
    try:
        os.setsid()
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C, and ends this process
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        os.dup2(output, 1)
        os.dup2(output, 2)
        tempfile.tempdir = os.environ["TMPDIR"] = os.environ["PYTEST_DEBUG_TEMPROOT"] = folder
        code = call()
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
