"""The demo's output: a list of timed steps, or the statistics as JSON."""

from __future__ import annotations

import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from msgspec import Struct
from rich.console import Console
from rich.markup import escape

_WAIT_MESSAGE_WIDTH = 110  # keeps a "waiting for" message on one line


class Step(Struct):
    name: str
    duration_ms: float
    detail: str


class Statistics(Struct):
    """The `--json` output. The `kill_to_…` durations are measured from when the leader was killed."""

    passed: bool = False
    failure: str = ""
    steps: list[Step] = []
    killed: str = ""
    new_leader: str = ""
    kill_to_order_ms: float = 0.0
    kill_to_read_ms: float = 0.0
    kill_to_back_ms: float = 0.0
    addresses: list[str] = []
    """URLs to open after the demo."""
    commands: list[str] = []
    """Shell commands to try after the demo, in order."""


class Report:
    """Prints steps as they complete, and collects statistics."""

    def __init__(self, as_json: bool) -> None:
        self.statistics = Statistics()
        self._as_json = as_json
        # `make run` forwards this output line by line, so avoid partial lines and cursor movement.
        self._console = Console(quiet=as_json, highlight=False, soft_wrap=True)

    def print_markup(self, text: str = "") -> None:
        """Print a line containing rich markup. The caller must escape external text."""
        self._console.print(text)

    def print_plain(self, text: str) -> None:
        """Print a line verbatim, so that it can be copied."""
        self._console.print(text, markup=False, highlight=False)

    def print_waiting(self, description: str) -> None:
        text = textwrap.shorten(f"waiting for {description}", _WAIT_MESSAGE_WIDTH, placeholder=" …")
        self._console.print(f"  [dim]… {escape(text)}[/]")

    @contextmanager
    def step(self, name: str) -> Iterator[Step]:
        """Time the `with` block and print the step when it completes. The block may set `detail`."""
        step = Step(name, 0.0, "")
        started_at = time.perf_counter()
        yield step
        self.add(step, (time.perf_counter() - started_at) * 1000)

    def add(self, step: Step, duration_ms: float) -> None:
        step.duration_ms = round(duration_ms, 1)
        self.statistics.steps.append(step)
        number = len(self.statistics.steps)
        detail = f"  [dim]{escape(step.detail)}[/]" if step.detail else ""
        self._console.print(
            f"[green]✓[/] {number:>2}  {escape(step.name):<34} [bold]{_format_duration(duration_ms):>9}[/]{detail}"
        )

    def fail(self, name: str, reason: str) -> None:
        self.statistics.failure = f"{name}: {reason}"
        self._console.print(f"[red]✗[/]     {escape(name)}: {escape(reason)}")

    def end(self) -> None:
        if self._as_json:
            print(msgspec.json.encode(self.statistics).decode(), flush=True)


def _format_duration(duration_ms: float) -> str:
    return f"{duration_ms / 1000:.2f} s" if duration_ms >= 1000 else f"{duration_ms:.1f} ms"
