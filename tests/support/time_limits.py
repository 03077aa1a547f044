"""A pytest plugin that ends a test that hangs, and says where it hangs.

The setup, the body and the teardown of a test have a limit each, and so has the end of the process. So a limit also
holds after a test has failed, and while its event loop is closed. When a limit has passed, standard error gets the name
of the test, its failure if it had one, and the stacks of all tasks and threads. Then the process ends with exit code 1,
and so do the processes that it has started.

A thread does this, because a signal does not wake uvloop. If that thread cannot run either, `faulthandler` takes over.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import math
import os
import signal
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE_S

# The longest test computes for a minute or two, and needs five times as long on a slow or busy machine.
TEST_S = 900.0
# A teardown only stops things. If it waits for a condition, `tests/support/patience.py` names that before this limit.
TEARDOWN_S = 2.5 * PATIENCE_S
_POLL_S = 0.5
_REPORT_S = 30.0  # the time that the thread has for its report


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "Seconds for each part of a test, instead of the usual limits."
    parser.addoption("--time-limit", type=float, metavar="SECONDS", help=text)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Watchdog(config.getoption("time_limit")))


class _Watchdog:
    def __init__(self, limit_s: float | None) -> None:
        self._limit_s = limit_s
        self._deadline_s = math.inf
        self._what = self._failure = ""
        self._stderr = os.dup(2)  # while a test runs, pytest captures the usual one
        threading.Thread(target=self._watch, name="time limits", daemon=True).start()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        self._failure = ""
        with self._limited(f"The setup of {item.nodeid}", TEST_S):
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        with self._limited(item.nodeid, TEST_S):
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None]:
        with self._limited(f"The teardown of {item.nodeid}", TEARDOWN_S):
            return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failure = report.longreprtext

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self) -> Generator[None]:
        """After an interruption, this is where the remaining fixtures end."""
        with self._limited("The end of the session", TEARDOWN_S):
            return (yield)

    def pytest_unconfigure(self) -> None:
        """Python waits at its end for all threads that a test has left. These functions run before it waits."""
        threading._register_atexit(self._begin, "The end of the process", TEARDOWN_S)  # type: ignore[attr-defined]

    @contextmanager
    def _limited(self, what: str, limit_s: float) -> Generator[None]:
        self._begin(what, limit_s)
        try:
            yield
        finally:
            self._deadline_s = math.inf
            faulthandler.cancel_dump_traceback_later()

    def _begin(self, what: str, limit_s: float) -> None:
        limit_s = self._limit_s or limit_s
        self._what, self._deadline_s = f"{what} took more than {limit_s:g} s", _monotonic() + limit_s
        faulthandler.dump_traceback_later(limit_s + _REPORT_S, exit=True, file=self._stderr)

    def _watch(self) -> None:
        while _monotonic() < self._deadline_s:
            _sleep(_POLL_S)
        with open(self._stderr, "w", errors="backslashreplace", closefd=False) as out:
            print(f"\nTIME LIMIT: {self._what}.", file=out)
            if self._failure:
                print(f"It had failed before:\n{self._failure}", file=out)
            for task in gc.get_objects():
                if type(task) is asyncio.Task and not task.done():
                    print(f"Task {task.get_name()} (most recent call last):", *_awaits(task), sep="\n", file=out)
        faulthandler.dump_traceback(self._stderr)
        _kill_children(os.getpid())
        os._exit(1)


def _kill_children(parent: int) -> None:
    """Kill all processes below this one. Otherwise the nodes of a test would run for ever."""
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):  # it has ended meanwhile
            if b"\nPPid:\t%d\n" % parent in status.read_bytes():
                _kill_children(child := int(status.parent.name))
                os.kill(child, signal.SIGKILL)


# Tests may replace the functions of `time`.
_monotonic, _sleep = time.monotonic, time.sleep


def _awaits(task: asyncio.Task[object]) -> Generator[str]:
    """Yield a line for each coroutine that a task waits in. (`Task.print_stack` shows only the outermost.)"""
    waiting: object = task.get_coro()
    while (frame := getattr(waiting, "cr_frame", None)) is not None:
        yield f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}'
        waiting = getattr(waiting, "cr_await", None)
