"""The append-only history of `make verify`, in JSON Lines format.

A run is recorded as unfinished when it starts, and recorded again when it ends, so even a killed run leaves a trace.
Each checkout has its own history. `--write-page` copies the runs that the page needs to a committed file of the same
format, which carries them to other checkouts.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

# Ignored by git, but outside build/ so that it survives `make clean`.
STATE_DIR: Final = Path(".verify")
HISTORY: Final = STATE_DIR / "history.jsonl"
RECORDED: Final = Path("tests/campaigns/verify/recorded.jsonl")

Result = Literal["passed", "failed", "unfinished", "not run"]


class Run(msgspec.Struct, frozen=True, kw_only=True):
    campaign: str
    commit: str
    is_modified: bool  # the working tree differed from the commit at the start or end of the run
    date: datetime  # start time
    seed: int | None  # None if the campaign takes no seed
    size: float | None  # in the campaign's unit; None if the campaign takes no size
    options: str  # appended to the campaign's command
    is_full: bool  # at least the default size, and no options, since those may skip checks
    duration_s: int = 0
    result: Result = "unfinished"
    reason: str = ""  # why it failed or was not run
    log: str  # path of the log, which is deleted if the run passes

    @property
    def replay(self) -> str:
        """The command that repeats this run, apart from its options."""
        size = "" if self.size is None else f" SIZE={self.size:.15g}"
        return f"make verify NAME={self.campaign}{size}" + ("" if self.seed is None else f" SEED={self.seed}")


def append(root: Path, run: Run) -> None:
    """Append a run in a single write, so that several processes can share the file."""
    with (root / HISTORY).open("a+b") as file:
        file.seek(0)
        is_torn = file.read()[-1:] not in (b"", b"\n")  # after a full disk or a power cut
        file.write(b"\n" * is_torn + msgspec.json.encode(run) + b"\n")


def record(root: Path, runs: Iterable[Run]) -> None:
    """Replace the committed runs. Omits their logs, which are local, and options, which may contain a private path."""
    public_runs = [replace(run, options="(omitted)" if run.options else "", log="") for run in runs]
    (root / RECORDED).write_bytes(msgspec.json.Encoder().encode_lines(public_runs))


def read(root: Path) -> list[Run]:
    """Return the committed runs and those of this checkout, each once, oldest first."""
    runs = [*_read_file(root, RECORDED), *_read_file(root, HISTORY)]
    return sorted({(run.campaign, run.date): run for run in runs}.values(), key=lambda run: run.date)


def _read_file(root: Path, name: Path) -> list[Run]:
    """Return the runs in a file. Exits with a message if a line is damaged, because it may record a failure."""
    runs = []
    path = root / name
    for number, line in enumerate(path.read_bytes().splitlines() if path.exists() else [], 1):
        try:
            runs += [msgspec.json.decode(line, type=Run)] if line else []
        except msgspec.DecodeError as error:
            sys.exit(f"{name}:{number} is damaged ({error}). Repair or delete that line, then try again")
    return runs


def git(root: Path, *arguments: str) -> str:
    command = ["git", "--no-optional-locks", *arguments]
    return subprocess.run(command, cwd=root, check=True, stdout=subprocess.PIPE, text=True).stdout.rstrip("\n")
