"""Runs lines one after the other, each with a log and a time limit, and enters their results into the page."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from tests.campaigns.verify import NOT_RUN, page
from tests.campaigns.verify.code import Checkout
from tests.campaigns.verify.lines import Line
from tests.campaigns.verify.page import Row

# For a run of the usual size. A larger one gets more time, in proportion.
LIMIT_S: Final = 30 * 60.0
# After a stop, a campaign has this long to end its processes and remove their files.
GRACE_S: Final = 20.0
_PROGRESS_EVERY_S: Final = 60.0
_LINES_SHOWN: Final = 20


class Run(NamedTuple):
    """The choices of the caller."""

    names: Sequence[str] = ()  # empty: all lines that have no current proof
    size: float | None = None  # None: that of a full run
    seed: int = 1
    options: str = ""  # added to the command. They may leave things out, so such a run is never a full one
    limit_s: float = LIMIT_S
    grace_s: float = GRACE_S


def verify(root: Path, lines: Sequence[Line], run: Run) -> int:
    """Run the chosen lines. Return 1 if one has failed, else `NOT_RUN` if one was not run, else 0.

    After `KeyboardInterrupt`, all processes have ended, and the row of the running line is as it was before.
    """
    by_name = {line.name: line for line in lines}
    chosen = [by_name[name] for name in run.names or by_name]
    results = []
    for number, line in enumerate(chosen, 1):
        title = f"[{number}/{len(chosen)}] {line.name}:"
        with ExitStack() as stack:
            try:
                stack.enter_context(page.locked(root, f"line-{line.name}", waits=False))
            except BlockingIOError:
                print(title, "another `make verify` is running it", flush=True)
                results.append(page.NOT_RUN)
                continue
            if not run.names and page.update(root, lines, {})[line.name].is_proof:
                print(title, "has passed with this code", flush=True)
                continue
            log = Path(page.FOLDER, f"{line.name}.log")
            print(title, f"a full run takes about {line.minutes} min; the log is {log}", flush=True)
            row = _run(root, line, run, root / log)
            page.update(root, lines, {line.name: row})
            if row.result.startswith(page.FAILED) and len(run.names) != 1:
                print(*_last_lines(root / log, _LINES_SHOWN), sep="\n")
            print(title, "; ".join(filter(None, (row.result, row.size, row.commit, row.took))), flush=True)
            results.append(row.result.partition(":")[0])
    return 1 if page.FAILED in results else NOT_RUN if page.NOT_RUN in results else 0


def _run(root: Path, line: Line, run: Run, log: Path) -> Row:
    log.write_bytes(b"")
    date = datetime.now(UTC).strftime("%Y-%m-%d %H:%M")
    if missing := [program for program in line.needs if not shutil.which(program)]:
        return Row(f"{page.NOT_RUN}: {' and '.join(missing)} must be installed", date=date)
    if line.install:
        with page.locked(root, "install"):
            if _execute(root, line.install, run, log) != 0:
                return Row(f"{page.NOT_RUN}: its packages could not be installed", date=date)
    size = line.size if run.size is None or not line.size else run.size
    values = {"size": f"{size:.15g}", "seed": run.seed}
    share = size / line.size if line.size else 1.0
    checkout = Checkout(root)
    code, began_s = checkout.code_of(line), time.monotonic()
    limit_s = run.limit_s * max(1.0, share)
    exit_code = _execute(root, f"{line.command.format(**values)} {run.options}", run._replace(limit_s=limit_s), log)
    minutes, seconds = divmod(round(time.monotonic() - began_s), 60)
    if exit_code == NOT_RUN and line.unless:
        return Row(f"{page.NOT_RUN}: {line.unless}", date=date)
    if exit_code == 0:
        result = page.PASSED if share >= 1.0 and not run.options else page.PARTIAL
    else:
        result = f"{page.FAILED}: {'over the time limit' if exit_code is None else f'exit code {exit_code}'}"
    # The options themselves stay out of the page, because they may name a path of this machine.
    says = line.says.format(**values) + f" (a full run has {line.size})" * (share < 1.0)
    says += ", changed by options" * bool(run.options)
    commit, digest = checkout.commit if code.is_committed else f"{checkout.commit} with changes", code.digest
    after = Checkout(root).code_of(line)
    if (after.digest, after.written_ns) != (code.digest, code.written_ns):
        commit, digest = "none: the code changed during the run", ""
    return Row(result, "", says, commit, date, f"{minutes}:{seconds:02}", digest)


def _execute(root: Path, command: str, run: Run, log: Path) -> int | None:
    """Run a shell command, and show its progress. Return its exit code, or None if its time is over."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"}
    keeper = [sys.executable, "-I", "-S", Path(__file__).with_name("keeper.py"), str(run.grace_s), command]
    began_s = shown_s = time.monotonic()
    with log.open("a") as output, log.open(errors="replace") as written:
        written.seek(0, os.SEEK_END)
        print(f"$ {command}", file=output, flush=True)
        process = subprocess.Popen(
            keeper, cwd=root, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output,
            start_new_session=True,
        )  # fmt: skip
        assert process.stdin is not None
        try:
            while process.returncode is None and time.monotonic() - began_s < run.limit_s:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.2)
                if len(run.names) == 1:
                    print(written.read(), end="", flush=True)
                elif time.monotonic() - shown_s > _PROGRESS_EVERY_S:
                    shown_s = time.monotonic()
                    print(f"    {(shown_s - began_s) / 60:2.0f} min:", *_last_lines(log, 1), flush=True)
            return process.returncode
        finally:
            process.stdin.close()
            process.wait()


def _last_lines(log: Path, count: int) -> list[str]:
    return log.read_text(errors="replace").splitlines()[-count:]
