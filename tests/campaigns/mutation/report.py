"""The output of a run: progress, each surviving fault, and the sums by module."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable

from rich import box
from rich.console import Console
from rich.table import Table

from tests.campaigns.mutation.accepted import name_of
from tests.campaigns.mutation.session import Result, Verdict

CAUGHT_SHARE_MIN = 0.9
_LINE_EVERY_S = 15.0
_NOTICED = (Verdict.CAUGHT, Verdict.TIMEOUT)


class Display:
    def __init__(self, console: Console, accepted: dict[tuple[str, str, str], str]) -> None:
        """`accepted`: the reasons of faults that may survive."""
        self._console = console
        self._accepted = accepted
        self._count = self._done = self._noticed = 0
        self._begun = self._shown_at = time.monotonic()

    def measures(self, file: str, number: int, count: int) -> None:
        self._console.print(f"{number}/{count} measuring which lines the tests run: {file}", highlight=False)

    def begin(self, count: int, possible: int) -> None:
        self._count = count
        self._begun = self._shown_at = time.monotonic()
        self._console.print(f"{count} faults of {possible} possible ones", highlight=False)

    def result(self, result: Result) -> None:
        self._done += 1
        self._noticed += result.verdict in _NOTICED
        if result.verdict in (Verdict.SURVIVED, Verdict.UNREACHED) and name_of(result.mutant) not in self._accepted:
            self._console.print(told(result), markup=False, highlight=False, soft_wrap=True)
        if time.monotonic() - self._shown_at >= _LINE_EVERY_S:
            self._shown_at = time.monotonic()
            left_s = (self._shown_at - self._begun) * (self._count - self._done) / self._done
            line = f"{self._done}/{self._count} tried, {self._noticed} caught, about {left_s / 60:.0f} min left"
            self._console.print(line, highlight=False)


def told(result: Result) -> str:
    """Return a surviving fault as a readable change."""
    mutant = result.mutant
    how = f"no test of {result.tests} fails" if result.tests else "no test runs this line"
    more = f", {result.left_out} more run the line" if result.left_out else ""
    return (
        f"SURVIVED  {mutant.module}:{mutant.start[0]} {mutant.function}  ({how}{more})\n"
        f"    - {mutant.was}\n    + {mutant.becomes}"
    )


def print_sums(console: Console, results: Iterable[Result], accepted: dict[tuple[str, str, str], str]) -> bool:
    """Print the table. Return whether enough faults were caught."""
    by_module: dict[str, Counter[str]] = {}
    for result in results:
        if result.verdict is not Verdict.SAME:
            column = result.verdict.value
            if result.verdict not in _NOTICED:
                column = "accepted" if name_of(result.mutant) in accepted else "survived"
            by_module.setdefault(result.mutant.module, Counter())[column] += 1
    total: Counter[str] = sum(by_module.values(), Counter())
    table = Table(box=box.SIMPLE)
    for heading in ("module", "faults", "caught", "timeout", "accepted", "survived", "caught %"):
        is_name = heading == "module"
        table.add_column(heading, justify="left" if is_name else "right", no_wrap=is_name)
    for name, counts in [*sorted(by_module.items()), ("all", total)]:
        cells = (counts[column] for column in ("caught", "timeout", "accepted", "survived"))
        table.add_row(name, str(counts.total()), *map(str, cells), f"{100 * _share(counts):.1f}")
    console.print(table)
    is_enough = _share(total) >= CAUGHT_SHARE_MIN
    if not is_enough:
        console.print(f"Less than {100 * CAUGHT_SHARE_MIN:.0f} % were caught: write tests for the surviving faults")
    return is_enough


def _share(counts: Counter[str]) -> float:
    """Return the share of faults that a test noticed. A timeout counts as noticed, an accepted survivor does not."""
    return (counts["caught"] + counts["timeout"]) / max(1, counts.total())
