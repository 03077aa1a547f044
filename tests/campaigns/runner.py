"""The base class for campaigns that run real processes: `chaos`, `chaos_shop`, `hardships` and `drill`.

To write one, subclass `Campaign` and call `sys.exit(Storm.parse(Options).main())` from the package's `__main__.py`:

    class Options(msgspec.Struct, frozen=True):
        kills: Annotated[int, option("number of node kills")] = 3

    class Storm(Campaign[Options]):
        title = "A storm"

        async def play(self) -> None:
            async with Cluster(self.path) as cluster:
                ...
                self.log("no more kills")
                with checking("replicas differ"):
                    await cluster.converged()

The base class provides the command line, a working directory, progress output, the report and the exit code. Ctrl-C and
SIGTERM cancel `execute`, so start each process in an `async with` that kills it.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import shlex
import shutil
import signal
import sys
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from contextlib import chdir, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Generic, Self, TypeVar

import msgspec
import uvloop
from rich.console import Console
from rich.live import Live
from rich.text import Text

from bench.rig.environment import working_directory
from tests.support.checkers.verdict import Inconsistent

T = TypeVar("T")
OptionsT = TypeVar("OptionsT", bound=msgspec.Struct)


class Violation(Exception):
    """Raised when an invariant is violated. `rule` names the invariant."""

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"{rule}: {message}")
        self.rule = rule
        self.message = message


class Criterion(msgspec.Struct, frozen=True):
    """A pass criterion of a campaign, with the measured value and whether it was met."""

    text: str
    measured: str
    kept: bool


def option(text: str) -> msgspec.Meta:
    """Return an annotation that exposes an options field on the command line, with `text` as its help."""
    return msgspec.Meta(description=text)


class Campaign(ABC, Generic[OptionsT]):
    """Tests call `run` once and inspect `violations`. Command-line entry points call `main`."""

    title: ClassVar[str]

    def __init__(self, options: OptionsT, out: Path) -> None:
        self.options = options
        self.out = out.resolve()
        self.path = self.out / "files"
        """The directory for the data and logs of all processes."""
        self.command = ""
        self.violations: list[Violation] = []
        self.started_at = time.monotonic()
        """The time from which `now` counts. `execute` may reset it once its processes are ready."""
        self._start_date = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
        self._log_lines: list[str] = []
        self._console = Console(highlight=False, markup=False, emoji=False, soft_wrap=True)

    # --- hooks for subclasses -----------------------------------------------------------------------------------------

    @abstractmethod
    async def execute(self) -> None:
        """Start the processes, inject faults and verify. Any exception ends the campaign with a violation."""

    def status(self) -> str:
        """Return the status line. This is called from another thread, so it must not modify state."""
        return ""

    def pass_criteria(self) -> list[Criterion]:
        """Return the pass criteria, even if `execute` ended early. The campaign fails unless all are met."""
        return []

    def statistics(self) -> object:
        """Return the measurements for `report.json`."""
        return None

    def details(self) -> list[str]:
        """Return the lines to append to `report.md`."""
        return ["## What happened", "", "```", *self._log_lines, "```"]

    # --- helpers for subclasses ---------------------------------------------------------------------------------------

    def now(self) -> float:
        return time.monotonic() - self.started_at

    def log(self, text: str) -> None:
        self._log_lines.append(f"{format_duration(self.now()):>6}  {text}")
        self._console.print(self._log_lines[-1])

    def add_violation(self, rule: str, message: str) -> None:
        """Record a violation without stopping the campaign."""
        self.violations.append(Violation(rule, message))

    @contextmanager
    def collecting(self, rule: str) -> Iterator[None]:
        """Suppress any exception in the block and record it as a violation (see `checking`)."""
        try:
            with checking(rule):
                yield
        except Violation as violation:
            self.violations.append(violation)

    @classmethod
    def parse(cls, options: type[OptionsT], arguments: Sequence[str] | None = None) -> Self:
        """Build a campaign from the command line. Exit with code 2 on a usage error."""
        package = cls.__module__.rpartition(".")[0]
        parser = argparse.ArgumentParser(
            f"python -m {package}", description=cls.title, formatter_class=argparse.ArgumentDefaultsHelpFormatter
        )
        for field in msgspec.structs.fields(options):
            for meta in getattr(field.type, "__metadata__", ()):
                flag = f"--{field.name.replace('_', '-')}"
                if field.default is False:
                    parser.add_argument(flag, action="store_true", help=meta.description)
                else:
                    parser.add_argument(flag, type=type(field.default), default=field.default, help=meta.description)
        out = Path("build", package.removeprefix("tests.campaigns.").replace("_", "-"))
        parser.add_argument("--out", type=Path, default=out, help="directory for the report")
        arguments = sys.argv[1:] if arguments is None else arguments
        values = vars(parser.parse_args(arguments))
        try:
            campaign = cls(msgspec.convert(values, options), values["out"])
        except msgspec.ValidationError as error:
            parser.error(str(error))
        campaign.command = f"{parser.prog} {shlex.join(arguments)}".strip()
        return campaign

    async def run(self) -> None:
        """Run `execute` with `path` emptied, collecting violations in `violations` instead of raising them."""
        shutil.rmtree(self.path, ignore_errors=True)
        self.path.mkdir(parents=True)
        with chdir(working_directory()), self.collecting("the campaign was aborted"):
            await self.execute()

    @property
    def passed(self) -> bool:
        return not self.violations and all(criterion.kept for criterion in self.pass_criteria())

    def main(self) -> int:
        """Run the campaign and write its report. Return 0 on success, 1 on failure, or 130 if interrupted.

        The processes' data and logs are deleted only on success.
        """
        console = self._console
        for name in ("report.md", "report.json"):  # a stale report could be mistaken for this run's
            (self.out / name).unlink(missing_ok=True)
        try:
            with Live(console=console, get_renderable=self._status_line, transient=True):
                uvloop.run(self._run_until_signal())
        except asyncio.CancelledError:
            console.print("interrupted: no report")
            return 130
        for criterion in self.pass_criteria():
            console.print(f"{'kept' if criterion.kept else 'NOT KEPT'}: {criterion.text}: {criterion.measured}")
        for violation in self.violations:
            console.print(f"VIOLATION {violation}", style="bold red")
        self.write_report()
        console.print(f"{self._verdict()} Report: {self.out / 'report.md'}")
        if not self.passed:
            console.print(f"Process data and logs are kept in {self.path}")
            return 1
        shutil.rmtree(self.path)
        return 0

    async def _run_until_signal(self) -> None:
        task = asyncio.create_task(self.run())
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
        await task

    def _status_line(self) -> Text:
        return Text(
            f"{format_duration(self.now()):>6}  {self.status()}", style="bold", no_wrap=True, overflow="ellipsis"
        )

    def _verdict(self) -> str:
        missed = sum(not criterion.kept for criterion in self.pass_criteria())
        return "PASSED." if self.passed else f"FAILED: {len(self.violations)} violations, {missed} unmet criteria."

    def markdown(self) -> str:
        lines = [f"# {self.title}", "", f"**{self._verdict()}** {self._start_date}; {_describe_machine()}.", ""]
        lines += [f"    {self.command}", ""]
        for violation in self.violations:
            lines += ["```", str(violation), "```", ""]
        if rows := [
            (criterion.text, criterion.measured, "yes" if criterion.kept else "**no**")
            for criterion in self.pass_criteria()
        ]:
            lines += table("Pass criteria", "criterion | measured | kept", rows)
        return "\n".join([*lines, *self.details(), ""])

    def write_report(self) -> None:
        report = {
            "command": self.command,
            "options": self.options,
            "started": self._start_date,
            "machine": _describe_machine(),
            "violations": list(map(str, self.violations)),
            "pass_criteria": self.pass_criteria(),
            "statistics": self.statistics(),
        }
        (self.out / "report.json").write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=1))
        (self.out / "report.md").write_text(self.markdown())


@contextmanager
def checking(rule: str) -> Iterator[None]:
    """Convert any exception in the block to a `Violation` of `rule`, unless it already names a rule."""
    try:
        yield
    except Violation:
        raise
    except Inconsistent as error:
        raise Violation(f"history: {error.rule}", error.message) from error
    except Exception as error:
        has_message = isinstance(error, AssertionError) and error.args
        raise Violation(rule, str(error) if has_message else "".join(traceback.format_exception(error))) from error


async def run_concurrently(*work: Awaitable[object], background: Iterable[Awaitable[object]] = ()) -> None:
    """Await all of `work` concurrently while the non-terminating `background` tasks run.

    The first exception from any task is propagated. No task outlives this call.
    """
    background_tasks = [asyncio.ensure_future(job) for job in background]
    tasks = [asyncio.ensure_future(job) for job in work]
    futures: list[asyncio.Future[Any]] = [*background_tasks, asyncio.gather(*tasks)]
    try:
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        next(future for future in futures if future.done()).result()
    finally:
        for task in (*background_tasks, *tasks):
            task.cancel()
        await asyncio.gather(*futures, *tasks, return_exceptions=True)


def shuffled_rounds(rng: Random, counts: dict[T, int]) -> Iterator[T]:
    """Yield events forever, in shuffled rounds that contain each event `counts[event]` times."""
    assert any(counts.values()), "at least one event must have a positive count"
    while True:
        events = [event for event, count in counts.items() for _ in range(count)]
        rng.shuffle(events)
        yield from events


def table(title: str, header: str, rows: Iterable[Iterable[object]], text: str = "") -> list[str]:
    """Return the lines of a Markdown section containing `text` and a table. `header` looks like "code | times"."""
    body = [f"| {' | '.join(map(str, row))} |" for row in rows]
    separator = "|---" * (header.count("|") + 1) + "|"
    return [f"## {title}", "", *([text, ""] if text else []), f"| {header} |", separator, *body, ""]


def format_duration(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02d}"


def _describe_machine() -> str:
    return f"{os.cpu_count()} cores, {platform.system()} {platform.release()}, Python {platform.python_version()}"
