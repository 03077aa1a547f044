"""The output of the demo: each step with its duration, for people; or all statistics as JSON, for programs."""

from __future__ import annotations

import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from msgspec import Struct
from rich.console import Console
from rich.markup import escape

_WAITING_CHARACTERS_MAX = 110  # the reason for a wait fits on one line


class Step(Struct):
    name: str
    duration_ms: float
    detail: str


class Statistics(Struct):
    """The output with `--json`. The times `kill_to_…` begin when the leader was killed."""

    passed: bool = False
    failure: str = ""
    steps: list[Step] = []
    killed: str = ""
    new_leader: str = ""
    kill_to_order_ms: float = 0.0
    kill_to_read_ms: float = 0.0
    kill_to_back_ms: float = 0.0
    addresses: list[str] = []
    """Pages to open in a browser after the demo."""
    commands: list[str] = []
    """Lines to paste into a shell after the demo, in this order."""


class Report:
    """Prints the steps as they are done, and collects the statistics."""

    def __init__(self, as_json: bool) -> None:
        self.statistics = Statistics()
        self._as_json = as_json
        # Only whole lines, and no movements of the cursor, because `make run` passes this output on line by line.
        self._console = Console(quiet=as_json, highlight=False, soft_wrap=True)

    def say(self, text: str = "") -> None:
        """Print a line with rich's markup. Escape any text that comes from elsewhere."""
        self._console.print(text)

    def plain(self, text: str) -> None:
        """Print a line without markup, so that people can copy it."""
        self._console.print(text, markup=False, highlight=False)

    def waiting(self, what: str) -> None:
        """Print what the demo is waiting for."""
        text = textwrap.shorten(f"waiting for {what}", _WAITING_CHARACTERS_MAX, placeholder=" …")
        self._console.print(f"  [dim]… {escape(text)}[/]")

    @contextmanager
    def step(self, name: str) -> Iterator[Step]:
        """Measure the `with` block, and print the step when it is done. The block may set `detail`."""
        step = Step(name, 0.0, "")
        started = time.perf_counter()
        yield step
        self.add(step, (time.perf_counter() - started) * 1000)

    def add(self, step: Step, duration_ms: float) -> None:
        """Print a step that is done."""
        step.duration_ms = round(duration_ms, 1)
        self.statistics.steps.append(step)
        number = len(self.statistics.steps)
        detail = f"  [dim]{escape(step.detail)}[/]" if step.detail else ""
        self._console.print(
            f"[green]✓[/] {number:>2}  {escape(step.name):<34} [bold]{_duration(duration_ms):>9}[/]{detail}"
        )

    def fail(self, name: str, why: str) -> None:
        """Print why the demo failed."""
        self.statistics.failure = f"{name}: {why}"
        self._console.print(f"[red]✗[/]     {escape(name)}: {escape(why)}")

    def end(self) -> None:
        """Print the statistics, if the output is JSON."""
        if self._as_json:
            print(msgspec.json.encode(self.statistics).decode(), flush=True)


def _duration(duration_ms: float) -> str:
    return f"{duration_ms / 1000:.2f} s" if duration_ms >= 1000 else f"{duration_ms:.1f} ms"
