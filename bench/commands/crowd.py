"""The command line of `python -m bench crowd`, its rounds, and its tables."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.arguments import absolute, between
from bench.common.results import BenchError, Machine, write_json
from bench.crowd.measure import KINDS, Result, Run, Scenario, measure
from bench.crowd.visitors import Habits
from bench.scale_out.quota import SHARE_MIN
from tests.support.rig.process import Process, python

_SCENARIOS = "ample:0.7,ample:2,ample:5,ample:10,scarce:10,sign-ins:5,crawler:10"
_HANGS_S = 3600.0  # a round with the default options takes some minutes


class Crowds(Struct, frozen=True, kw_only=True):
    machine: Machine
    command: str
    results: list[Result]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Visitors arrive through Caddy at a multiple of the shop's capacity. It needs Caddy, and the right to make "
        "cgroups. bench/README.md has the details."
    )

    def add(name: str, kind: Callable[[str], object], default: object, text: str) -> None:
        parser.add_argument(name, type=kind, default=default, help=f"{text} (default: %(default)s)")

    add("--scenarios", _scenarios, _SCENARIOS, "KIND:MULTIPLE of the capacity, with commas between them")
    add("--capacity", between(0, 10_000, float), 0, "purchases a second; 0 measures it in each round")
    add("--arrivals", between(0.5, 600, float), 10, "seconds for which visitors arrive")
    add("--patience", between(0.5, 600, float), 15, "seconds until they give up, before and again after typing")
    add("--typing", between(0, 600, float), 2, "seconds for the checkout form")
    add("--provider", between(0, 60, float), 0, "seconds until the payment provider responds")
    add("--units", between(1, 100_000), 100, "the stock in the scenario `scarce`")
    add("--products", between(10, 99_999), 1000, "in the catalogue")
    add("--page-processes", between(1, 64), 1, "processes of the pages")
    add("--cores", between(SHARE_MIN, 64, float), 1, "the CPU quota that the shop and Caddy share")
    add("--rounds", between(1, 100), 1, "how often each scenario is run")
    add("--plot", absolute, "build/bench/crowd.png", "file for the plot")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, alternately")
    parser.add_argument("--scratch", type=absolute, help="directory for the data (default: temporary)")
    parser.add_argument("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure, print and return 0. Raises BenchError if a run fails, or at the end if an audit found something."""
    from bench.commands import plots  # matplotlib is slow to import, and most commands do not need it

    say = partial(console.out, highlight=False)
    load = Run(
        scenarios=options.scenarios,
        habits=Habits(options.typing, options.patience),
        arrivals_s=options.arrivals,
        provider_s=options.provider,
        capacity=options.capacity,
        units=options.units,
        products=options.products,
        page_processes=options.page_processes,
        cores=options.cores,
    )
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        crowds = Crowds(machine=machine.describe(scratch), command=report.command_line(sys.argv[1:]), results=[])
        systems = {compare.TREE: partial(measure, load)}
        if options.against:
            tree = scratch / "source"
            systems[compare.extract(options.against, tree)] = partial(_measure_tree, tree)
        for turn in range(options.rounds):
            for system in reversed(systems) if turn % 2 else systems:
                with tempfile.TemporaryDirectory(dir=scratch) as data:
                    results = systems[system](Path(data), partial(say, f"round {turn + 1}, {system}:"))
                crowds.results.extend(replace(one, system=system, round=turn) for one in results)
                write_json(options.json, crowds, console)  # a failure in a later round must not lose this one
    heading = f"\n{report.machine_line(crowds.machine)}\n{crowds.command}: the median of the rounds"
    say(heading, *describe(crowds.results), sep="\n\n")
    options.plot.parent.mkdir(parents=True, exist_ok=True)
    plots.crowds(crowds.results).savefig(options.plot)
    say(f"\nthe plot is in {options.plot}")
    if not all(one.is_clean for one in crowds.results):
        raise BenchError("an audit has failed. Its findings are above, with the progress of its round")
    return 0


def describe(results: Sequence[Result]) -> Iterator[str]:
    """Yield a table in Markdown for each system, with a column for each scenario, and then the warnings."""
    for system in dict.fromkeys(one.system for one in results):
        columns: dict[str, list[Result]] = {}
        for one in results:
            if one.system == system:
                columns.setdefault(one.scenario, []).append(one)
        names = dict.fromkeys(
            name for one in sorted(results, key=lambda one: -len(one.figures)) for name in one.figures
        )
        rows = [(name, *(median_of(rounds, name) for rounds in columns.values())) for name in names]
        audits = ("clean" if all(one.is_clean for one in rounds) else "**FAILED**" for rounds in columns.values())
        yield markdown.table((system, *columns), [*rows, ("audit, in all rounds", *audits)])
    for one in results:
        yield from (
            f"**Warning:** {one.system}, round {one.round + 1}, {one.scenario}: {text}" for text in one.warnings
        )


def median_of(rounds: Sequence[Result], name: str) -> str:
    """Return the median of a figure as text, which is empty if no round measured it."""
    values = [one.figures[name] for one in rounds if name in one.figures]
    if not values:
        return ""
    middle = median(values)
    return f"{middle:,.0f}" if middle == round(middle) else markdown.number(middle)


def _measure_tree(tree: Path, data: Path, say: Callable[[str], None]) -> list[Result]:
    """Run one round with the benchmark and the product of another source tree, and the options of this command."""
    results = data / "results.json"
    overrides = ("--against=", "--rounds=1", f"--json={results}", f"--plot={data / 'plot.png'}", f"--scratch={data}")
    command = python("bench", *sys.argv[1:], *overrides)
    child = Process(data / "crowd.log", command, environment={"PYTHONPATH": str(tree)}, directory=tree).start()
    try:
        code = child.reap(_HANGS_S)
    finally:
        child.stop()
    if not results.exists():
        raise BenchError(f"the other commit ended with code {code}. It must have `bench crowd`:\n{child.describe()}")
    for line in child.log().partition("written to")[0].splitlines():
        say(line.removeprefix(f"round 1, {compare.TREE}: "))
    return msgspec.json.decode(results.read_bytes(), type=Crowds).results


def _scenarios(text: str) -> list[Scenario]:
    parts = [one.partition(":") for one in text.split(",")]
    if not all(kind in KINDS and multiple for kind, _, multiple in parts):
        raise argparse.ArgumentTypeError(f"give KIND:MULTIPLE, such as ample:2. The kinds are {', '.join(KINDS)}")
    return [Scenario(kind, between(0.01, 100, float)(multiple)) for kind, _, multiple in parts]
