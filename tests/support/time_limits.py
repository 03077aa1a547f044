"""A pytest plugin that aborts hung tests and reports where they hang.

Setup, the test body, teardown and interpreter exit each have their own limit, so hangs are also caught after a failure
and while the event loop is closing. On timeout, the plugin prints the test's name, any earlier failure, and all task
and thread stacks to stderr. It then kills all child processes and exits with code 1.

The watchdog is a thread, because signals do not wake uvloop. If that thread cannot run either, `faulthandler` takes
over.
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

from bench.rig.patience import PATIENCE_S

# The slowest test takes a minute or two, or five times that on a slow or busy machine.
TEST_TIME_LIMIT_S = 900.0
# Longer than `PATIENCE_S`, so that a failed wait is reported with its own, more specific message.
TEARDOWN_TIME_LIMIT_S = 2.5 * PATIENCE_S
_POLL_INTERVAL_S = 0.5
_REPORT_TIMEOUT_S = 30.0  # grace period for the watchdog's report


def pytest_addoption(parser: pytest.Parser) -> None:
    help_text = "Override the time limit for each phase of a test."
    parser.addoption("--time-limit", type=float, metavar="SECONDS", help=help_text)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Watchdog(config.getoption("time_limit")))


class _Watchdog:
    def __init__(self, limit_s: float | None) -> None:
        self._limit_s = limit_s
        self._deadline_s = math.inf
        self._message = self._failure = ""
        self._stderr = os.dup(2)  # bypass pytest's output capture
        threading.Thread(target=self._watch, name="time limits", daemon=True).start()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        self._failure = ""
        with self._time_limit(f"The setup of {item.nodeid}", TEST_TIME_LIMIT_S):
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        with self._time_limit(item.nodeid, TEST_TIME_LIMIT_S):
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None]:
        with self._time_limit(f"The teardown of {item.nodeid}", TEARDOWN_TIME_LIMIT_S):
            return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failure = report.longreprtext

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self) -> Generator[None]:
        """Limit the teardown of the fixtures that remain after an interruption."""
        with self._time_limit("Session teardown", TEARDOWN_TIME_LIMIT_S):
            return (yield)

    def pytest_unconfigure(self) -> None:
        """Limit interpreter exit. The hook runs before Python joins any threads that tests have leaked."""
        threading._register_atexit(self._arm, "Interpreter shutdown", TEARDOWN_TIME_LIMIT_S)  # type: ignore[attr-defined]

    @contextmanager
    def _time_limit(self, phase: str, limit_s: float) -> Generator[None]:
        self._arm(phase, limit_s)
        try:
            yield
        finally:
            self._deadline_s = math.inf

    def _arm(self, phase: str, limit_s: float) -> None:
        limit_s = self._limit_s or limit_s
        self._message, self._deadline_s = f"{phase} took more than {limit_s:g} s", _monotonic() + limit_s

    def _watch(self) -> None:
        fallback_s = (self._limit_s or TEST_TIME_LIMIT_S) + _REPORT_TIMEOUT_S
        while _monotonic() < self._deadline_s:
            # Each call replaces a thread, which would be too slow for every phase of every test.
            faulthandler.dump_traceback_later(fallback_s, exit=True, file=self._stderr)
            _sleep(_POLL_INTERVAL_S)
        with open(self._stderr, "w", errors="backslashreplace", closefd=False) as out:
            print(f"\nTIME LIMIT: {self._message}.", file=out)
            if self._failure:
                print(f"Earlier failure:\n{self._failure}", file=out)
            for task in gc.get_objects():
                if type(task) is asyncio.Task and not task.done():
                    print(
                        f"Task {task.get_name()} (most recent call last):",
                        *_format_await_chain(task),
                        sep="\n",
                        file=out,
                    )
        faulthandler.dump_traceback(self._stderr)
        _kill_children(os.getpid())
        os._exit(1)


def _kill_children(parent: int) -> None:
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):  # the process has already exited
            if b"\nPPid:\t%d\n" % parent in status.read_bytes():
                _kill_children(child := int(status.parent.name))
                os.kill(child, signal.SIGKILL)


# Keep the originals, because tests may patch `time`.
_monotonic, _sleep = time.monotonic, time.sleep


def _format_await_chain(task: asyncio.Task[object]) -> Generator[str]:
    """Yield a line for each coroutine in a task's await chain. `Task.print_stack` shows only the outermost."""
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}'
        coroutine = getattr(coroutine, "cr_await", None)
