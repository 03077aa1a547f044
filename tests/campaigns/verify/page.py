"""Reads and writes the table of docs/verified.md. The page is the only record of the runs."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from tests.campaigns.verify.code import Checkout
from tests.campaigns.verify.lines import Line

PAGE: Final = "docs/verified.md"
FOLDER: Final = "build/verify"  # logs and locks
PASSED, PARTIAL, FAILED, NOT_RUN = "passed", "only a part passed", "**FAILED**", "not run"
_HEAD: Final = "| line | result | current | size | commit | date (UTC) | took | code |\n" + "|---" * 8 + "|\n"


class Row(NamedTuple):
    """The last run of a line, as the cells of the table."""

    result: str = f"{NOT_RUN}: never started"
    current: str = ""  # "yes" if the code of the line still has the digest
    size: str = ""
    commit: str = ""
    date: str = ""
    took: str = ""
    digest: str = ""  # of the code that was tested; empty if there is none, or if it changed during the run

    @property
    def is_proof(self) -> bool:
        """True if a full run has passed with the present code."""
        return (self.result, self.current) == (PASSED, "yes")


def update(root: Path, lines: Sequence[Line], new: dict[str, Row]) -> dict[str, Row]:
    """Enter the new rows, and set the column `current` of all. Return the rows by the name of their line.

    A run that proves less (a partial run, or none) replaces neither a current proof nor a current failure.
    """
    with locked(root, "page"):
        page = root / PAGE
        before = page.read_text(encoding="utf-8")
        text, _, table = before.partition(_HEAD)
        cells = [[cell.strip() for cell in row.split("|")[1:-1]] for row in table.splitlines() if row]
        old = {name.strip("`"): Row(*rest) for name, *rest in cells}
        checkout, rows = Checkout(root), {}
        for line in lines:
            row = _judged(old.get(line.name, Row()), line, checkout)
            if (newer := new.get(line.name)) and (_decides(newer) or not (_decides(row) and row.current == "yes")):
                row = _judged(newer, line, checkout)
            rows[line.name] = row
        after = text + _HEAD + "".join(f"| `{name}` | {' | '.join(row)} |\n" for name, row in rows.items())
        if after != before:
            whole = root / FOLDER / "page.md"  # a kill must not leave half a page
            whole.write_text(after, encoding="utf-8")
            whole.replace(page)
        return rows


def _decides(row: Row) -> bool:
    return row.result.startswith((PASSED, FAILED))


def _judged(row: Row, line: Line, checkout: Checkout) -> Row:
    if row.result.startswith(NOT_RUN):
        return row
    return row._replace(current="yes" if row.digest == checkout.code_of(line).digest else "**no**")


@contextmanager
def locked(root: Path, name: str, *, waits: bool = True) -> Iterator[None]:
    """Hold the lock of this name in the checkout. Unless it `waits`, raise `BlockingIOError` if another has it."""
    (root / FOLDER).mkdir(parents=True, exist_ok=True)
    with (root / FOLDER / f"{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
        yield
