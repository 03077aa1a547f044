"""Runs campaigns in sequence, each with a log and a time limit, and appends their results to the history."""

from __future__ import annotations

import fcntl
import os
import random
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from tests.campaigns.verify import NOT_RUN, history
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.history import RECORDED, STATE_DIR, Result, Run, git

INTERRUPTED: Final = 130
# Over twice the longest campaign, so that a busy machine does not cause a failure. A larger size gets more time.
_TIME_LIMIT_S: Final = 120 * 60.0
# How long an interrupted campaign gets to stop its processes and remove their files.
_GRACE_PERIOD_S: Final = 20.0
# Large enough that runs rarely share a seed, and small enough that a range of seeds still fits in 32 bits.
_SEED_MAX: Final = 10**9
_PROGRESS_INTERVAL_S: Final = 60.0
_TAIL_LINES: Final = 20


class Overrides(NamedTuple):
    """Command-line overrides of a campaign's defaults."""

    size: float | None = None  # defaults to the size of a full run
    seed: int | None = None  # defaults to a random seed per campaign
    options: str = ""  # appended to the command


def verify(root: Path, campaigns: Sequence[Campaign], overrides: Overrides) -> int:
    """Run the campaigns. Return `INTERRUPTED`, 1 if any failed, `NOT_RUN` if any could not run, or else 0."""
    (root / STATE_DIR / "logs").mkdir(parents=True, exist_ok=True)
    names: dict[Result, list[str]] = {}
    for index, campaign in enumerate(campaigns):
        title = f"[{index + 1}/{len(campaigns)}] {campaign.name}:"
        # Two runs of one campaign would share its files in build/.
        with (root / STATE_DIR / f"{campaign.name}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                print(title, "not run: already running in another `make verify`", flush=True)
                result: Result = "not run"
            else:
                result = _run(root, campaign, overrides, title, show_output=len(campaigns) == 1).result
        names.setdefault(result, []).append(campaign.name)
        if result == "unfinished":
            if len(campaigns) > 1:
                remaining = " ".join(pending.name for pending in campaigns[index:])
                print(f"To continue: make verify NAME={shlex.quote(remaining)}")
            break
    print("; ".join(f"{result}: {', '.join(group)}" for result, group in names.items()))
    return INTERRUPTED if "unfinished" in names else 1 if "failed" in names else NOT_RUN if "not run" in names else 0


def _run(root: Path, campaign: Campaign, overrides: Overrides, title: str, *, show_output: bool) -> Run:
    seed = random.SystemRandom().randint(1, _SEED_MAX) if overrides.seed is None else overrides.seed
    seed = seed if "{seed}" in campaign.command else None
    size = (overrides.size or campaign.size) if campaign.size else None
    scale = size / campaign.size if size else 1.0
    command = f"{campaign.command.format(size=f'{size or 0:.15g}', seed=seed)} {overrides.options}"
    (commit, is_modified), date, started_at = _checkout_state(root), datetime.now(UTC), time.monotonic()
    run = Run(
        campaign=campaign.name, commit=commit, is_modified=is_modified, date=date, seed=seed, size=size,
        options=overrides.options, is_full=scale >= 1.0 and not overrides.options,
        log=f"{STATE_DIR}/logs/{campaign.name}-{date:%Y%m%d-%H%M%S-%f}.log",
    )  # fmt: skip
    history.append(root, run)
    plan = f"a full run takes about {campaign.minutes} min; the log is {run.log}"
    print(title, plan if seed is None else f"seed {seed}; {plan}", flush=True)

    log = root / run.log
    log.touch()
    try:
        result, reason = _install_and_run(root, campaign, command, log, _TIME_LIMIT_S * max(1.0, scale), show_output)
    except KeyboardInterrupt:
        result = "unfinished"
        reason = "interrupted"
    is_modified = is_modified or _checkout_state(root) != (commit, False)
    duration_s = round(time.monotonic() - started_at)
    run = replace(run, is_modified=is_modified, duration_s=duration_s, result=result, reason=reason)
    history.append(root, run)

    if result == "failed" and not show_output:
        print(*_last_lines(log, _TAIL_LINES), sep="\n")
    print(title, f"{result}: {reason}" if reason else f"{result} after {run.duration_s} s", flush=True)
    if result == "failed":
        options = f" OPTIONS={shlex.quote(run.options)}" if run.options else ""
        print(f"    The log is kept in {run.log}\n    To replay: {run.replay}{options}", flush=True)
    elif result == "passed":
        log.unlink()
    return run


def _checkout_state(root: Path) -> tuple[str, bool]:
    """Return the current commit and whether the working tree is dirty, ignoring the results of campaigns."""
    generated = ":!docs/verified.md", ":!docs/develop/mutants.md", f":!{RECORDED}"
    changes = git(root, "status", "--porcelain", "--untracked-files=normal", "--", ".", *generated)
    return git(root, "rev-parse", "--short=8", "HEAD"), bool(changes)


def _install_and_run(
    root: Path, campaign: Campaign, command: str, log: Path, limit_s: float, show_output: bool
) -> tuple[Result, str]:
    """Install what the campaign needs and run its command. Return the result, and the reason if it did not pass."""
    if missing := [program for program in campaign.needs if not shutil.which(program)]:
        return "not run", f"{' and '.join(missing)} must be installed"
    if campaign.install:
        with (root / STATE_DIR / "install.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if _execute(root, campaign.install, log, _TIME_LIMIT_S, show_output) != 0:
                return "not run", "dependencies could not be installed"
    exit_code = _execute(root, command, log, limit_s, show_output)
    if exit_code == 0:
        return "passed", ""
    if exit_code == NOT_RUN and campaign.skip_reason:
        return "not run", campaign.skip_reason
    return "failed", "timed out" if exit_code is None else f"exit code {exit_code}"


def _execute(root: Path, command: str, log: Path, limit_s: float, show_output: bool) -> int | None:
    """Run a shell command, showing its output or its progress. Return its exit code, or None on timeout."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"}
    reaper = [sys.executable, "-I", "-S", Path(__file__).with_name("reaper.py"), str(_GRACE_PERIOD_S), command]
    started_at = reported_at = time.monotonic()
    with log.open("a") as output, log.open(errors="replace") as reader:
        reader.seek(0, os.SEEK_END)
        print(f"$ {command}", file=output, flush=True)
        process = subprocess.Popen(
            reaper, cwd=root, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output,
            start_new_session=True,
        )  # fmt: skip
        assert process.stdin is not None
        try:
            while process.returncode is None and time.monotonic() - started_at < limit_s:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.2)
                if show_output:
                    print(reader.read(), end="", flush=True)
                elif time.monotonic() - reported_at > _PROGRESS_INTERVAL_S:
                    reported_at = time.monotonic()
                    print(f"    {(reported_at - started_at) / 60:2.0f} min:", *_last_lines(log, 1), flush=True)
            return process.returncode
        finally:
            process.stdin.close()
            process.wait()


def _last_lines(log: Path, count: int) -> list[str]:
    return log.read_text(errors="replace").splitlines()[-count:]
