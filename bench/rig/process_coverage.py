"""Measures branch coverage in every Python process of `make coverage`.

That target has its own virtual environment, in which a `.pth` file calls `start`. Unlike an environment variable, the
file also reaches processes that are started with a custom environment. It imports this module through a link named
`_HOOK`, because importing `tests` would clear the settings of those processes.

A process saves its data when it exits. Most tests end by killing their nodes, so the rig calls `save` before it kills a
process. coverage.py's `sigterm` option would miss SIGKILL, and would disable the queue client's own SIGTERM handler.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import time
from pathlib import Path
from typing import Final, Protocol

_ROOT: Final = Path(__file__).resolve().parents[2]
_DATA: Final = _ROOT / "build/coverage/data"
_SAVE_SIGNAL: Final = signal.SIGURG  # ignored by default, so it cannot harm a process that is not measured
_SAVE_S_MAX: Final = 3.0  # a process that a test has frozen never responds
_HOOK: Final = "coverage_hook"


class _Child(Protocol):
    @property
    def pid(self) -> int: ...

    def poll(self) -> int | None: ...

    def send_signal(self, number: int, /) -> None: ...


@functools.cache  # Python may read a `.pth` file twice
def start() -> None:
    """Measure this process and its forks, unless it runs as a user who cannot write the results."""
    if not os.access(_DATA, os.W_OK):
        return
    import coverage

    measurement = coverage.Coverage(
        data_file=_DATA / "coverage",
        config_file=_ROOT / "pyproject.toml",
        source_dirs=[str(_ROOT / package) for package in ("kvstore", "services")],
        auto_data=True,
        # From 3.14 on, the default is sys.monitoring, which is much faster. Naming greenlets would disable it.
        concurrency=None if sys.version_info >= (3, 14) else ["thread", "greenlet"],
    )
    measurement.start()

    def save_on_request(*_: object) -> None:
        measurement.save()
        _report_ready()

    signal.signal(_SAVE_SIGNAL, save_on_request)
    os.register_at_fork(after_in_child=_report_ready)
    _report_ready()


def save(process: _Child) -> None:
    """Ask a child process to save its data, and wait until it has. Do nothing if it is not measured.

    Do not call this before SIGTERM. uvloop delivers a signal twice if it arrives while another is being handled, and a
    second SIGTERM aborts a graceful shutdown.
    """
    if _HOOK not in sys.modules or not (ready_file := _ready_file(process.pid)).exists():
        return
    ready_file.unlink(missing_ok=True)
    process.send_signal(_SAVE_SIGNAL)
    deadline = time.monotonic() + _SAVE_S_MAX
    while not ready_file.exists() and process.poll() is None and time.monotonic() < deadline:
        time.sleep(0.005)


def _ready_file(pid: int) -> Path:
    """Return the file that exists while a measured process has no pending request to save."""
    return _DATA / f"ready-{pid}"


def _report_ready() -> None:
    _ready_file(os.getpid()).touch()
