"""Checks how a client and its store behave in another process."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path

from bench.rig.patience import PATIENCE_S
from kvstore.system.env import SystemFiles


def is_unlocked(path: Path) -> bool:
    """Return whether another process could open the store."""
    release = SystemFiles().lock(str(path / "LOCK"))
    if release is not None:
        release()
    return release is not None


def run_in_child(work: Callable[[], object]) -> None:
    """Run `work` in a forked process, and assert that it succeeds in time."""
    child = os.fork()
    if child == 0:
        code = 1
        with contextlib.suppress(BaseException):
            timer = threading.Timer(PATIENCE_S, os._exit, (2,))
            timer.daemon = True
            timer.start()
            work()
            code = 0
        os._exit(code)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0, "the child failed (exit code 1) or timed out (2)"
