"""The causes of this release's failures, which a person writes in failures.toml."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final

import msgspec

from tests.campaigns.verify.history import Run

FAILURES: Final = Path("tests/campaigns/verify/failures.toml")


class Failure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A distinct failure, which may have affected several runs."""

    runs: Annotated[list[str], msgspec.Meta(min_length=1)]  # the `label` of each
    cause: str = ""
    fix: str = ""


class Period(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The time since the previous release, and the failures that have an entry."""

    previous_release: str
    released_at: Annotated[datetime, msgspec.Meta(tz=True)]
    failures: list[Failure] = []

    def select(self, runs: Sequence[Run]) -> list[Run]:
        """Return the runs that count for this period."""
        return [run for run in runs if run.date >= self.released_at and run.result != "not run"]

    def unlisted_failures(self, runs: Sequence[Run]) -> list[Failure]:
        """Return a failure without a cause for each failed run of this period that no entry lists."""
        listed = {label for failure in self.failures for label in failure.runs}
        failed = dict.fromkeys(run.label for run in self.select(runs) if run.result == "failed")
        return [Failure([label]) for label in failed if label not in listed]


def read(root: Path, runs: Sequence[Run]) -> Period:
    """Return the file's contents. Exits with a message if it is invalid, or lists an unknown or passed run."""
    try:
        period = msgspec.toml.decode((root / FAILURES).read_bytes(), type=Period)
    except msgspec.DecodeError as error:
        sys.exit(f"{FAILURES} is invalid ({error}). Correct it, then try again")
    known = {run.label for run in period.select(runs) if run.result != "passed"}
    for failure in period.failures:
        if unknown := [label for label in failure.runs if label not in known]:
            sys.exit(
                f"{FAILURES} lists {unknown[0]!r}, which is not a failed or unfinished run since release"
                f" {period.previous_release}. Correct or delete it, then try again"
            )
    return period


def append(root: Path, failures: Sequence[Failure]) -> None:
    """Add an entry for each failure, for a person to fill in."""
    with (root / FAILURES).open("a", encoding="utf-8") as file:
        for failure in failures:
            labels = msgspec.json.encode(failure.runs).decode()
            file.write(f'\n[[failures]]\nruns = {labels}\ncause = ""\nfix = ""\n')
