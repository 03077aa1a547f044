"""`python -m bench crowd`: options, rounds and result tables."""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from pathlib import Path
from statistics import median

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between
from bench.common.results import BenchError, Machine, write_json
from bench.crowd.figures import TIMELINE_STEP_S
from bench.crowd.measure import KINDS, Result, Run, Scenario, measure
from bench.crowd.shop import PROXIES
from bench.crowd.visitors import BROWSER_CONNECTIONS, VisitorTiming
from bench.rig.process import Process, python

_DEFAULT_SCENARIOS = "ample:0.7,ample:2,ample:5,ample:10,scarce:10000people,sign-ins:5,crawler:10"
_SCENARIO_PATTERN = re.compile(rf"({'|'.join(KINDS)}):(?:([\d.]+)|([1-9]\d*)people)(?::([1-9]\d*)s)?")
_TIMEOUT_S = 7200.0  # a round with the default options takes a quarter of an hour


class CrowdReport(Struct, frozen=True, kw_only=True):
    machine: Machine
    command: str
    results: list[Result]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Visitors arrive through Caddy or nginx at a multiple of the shop's capacity. See bench/README.md."
    )

    def add(name: str, parse: Callable[[str], object], default: object, help_text: str) -> None:
        parser.add_argument(name, type=parse, default=default, help=f"{help_text} (default: %(default)s)")

    add(
        "--scenarios",
        _parse_scenarios,
        _DEFAULT_SCENARIOS,
        "comma-separated scenarios, such as ample:5,ample:10:120s,scarce:900people, or none",
    )
    add("--capacity", between(0, 10_000, float), 0, "the shop's capacity in purchases per second, or 0 to measure it")
    add("--window", between(0.5, 600, float), 15, "duration of the capacity measurement, in seconds")
    add("--arrivals", between(0.5, 600, float), 60, "duration of the arrival phase, in seconds")
    add("--drain", between(0, 3600, float), 60, "seconds after the last arrival until queued visitors leave")
    add(
        "--patience", between(0.5, 3600, float), 600, "seconds a buyer waits for the checkout, and for the confirmation"
    )
    add("--typing", between(0, 600, float), 2, "seconds spent filling in the checkout form, except in `limited`")
    add("--provider", between(0, 60, float), 0, "seconds until the payment provider responds")
    add("--units", between(1, 100_000), 500, "units in stock in `scarce` and `limited`")
    add("--bots", between(0, 10_000), 100, "late bots that use the pages in `scarce` and `limited`")
    add("--api-bots", between(0, 10_000), 20, "late bots that use the API in `scarce` and `limited`")
    add("--polling-bots", between(0, 10_000), 5, "bots, and as many API bots, that poll across the start in `limited`")
    add("--pay-within-minutes", between(0.25, 30, float), 30, "the order service's option; `limited` gets at most 10")
    add("--hammerers", between(0, 100), 20, "percentage of the visitors who keep reloading")
    add("--photos", between(0, 10), 4, "photos of the product on sale")
    add("--connections", between(1, BROWSER_CONNECTIONS), BROWSER_CONNECTIONS, "parallel connections per browser")
    add("--products", between(10, 99_999), 1000, "catalogue size")
    add("--page-processes", between(1, 64), 1, "storefront processes")
    add("--service-processes", between(1, 64), 1, "processes each of the user service, order service and worker")
    add("--cores", between(1, 64), 1, "cores that the shop and its proxy share")
    add("--rounds", between(1, 100), 1, "rounds per scenario")
    add("--plot", absolute_path, "build/bench/crowd.png", "file for the plot")
    parser.add_argument(
        "--kill-leader",
        type=between(0, 3600, float),
        nargs="+",
        default=(),
        metavar="SECONDS",
        help="kill the store's leader at these times in each scenario",
    )
    parser.add_argument("--proxy", choices=PROXIES, default="caddy", help="reverse proxy (default: %(default)s)")
    parser.add_argument("--tls", action="store_true", help="use TLS, with a full handshake for every connection")
    parser.add_argument("--via-cart", action="store_true", help='buy through the cart page instead of with "Buy now"')
    parser.add_argument("--against", metavar="COMMIT", help="compare with this commit in alternating rounds")
    parser.add_argument("--scratch", type=absolute_path, help="directory for the data (default: temporary)")
    parser.add_argument("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    from bench.commands import plots  # matplotlib is slow to import, and most commands do not need it

    log = partial(console.out, highlight=False)
    load = Run(
        scenarios=options.scenarios,
        timing=VisitorTiming(options.typing, options.patience),
        arrivals_s=options.arrivals,
        provider_s=options.provider,
        capacity=options.capacity,
        units=options.units,
        products=options.products,
        page_processes=options.page_processes,
        service_processes=options.service_processes,
        leader_kills_s=options.kill_leader,
        cores=options.cores,
        drain_s=options.drain,
        window_s=options.window,
        proxy=options.proxy,
        has_tls=options.tls,
        photos=options.photos,
        connections=options.connections,
        via_cart=options.via_cart,
        bots=options.bots,
        api_bots=options.api_bots,
        polling_bots=options.polling_bots,
        pay_within_minutes=options.pay_within_minutes,
        hammerers_percent=options.hammerers,
    )
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        crowd_report = CrowdReport(
            machine=machine.describe(scratch), command=report.command_line(sys.argv[1:]), results=[]
        )
        systems = {compare.WORKING_TREE: partial(measure, load)}
        if options.against:
            tree = scratch / "source"
            systems[compare.extract_with_our_bench(options.against, tree)] = partial(_measure_tree, tree)
        for round_index in range(options.rounds):
            for system in reversed(systems) if round_index % 2 else systems:
                with tempfile.TemporaryDirectory(dir=scratch) as data:
                    results = systems[system](Path(data), partial(log, f"round {round_index + 1}, {system}:"))
                crowd_report.results.extend(replace(result, system=system, round=round_index) for result in results)
                write_json(options.json, crowd_report, console)  # a failure in a later round must not lose this one
    heading = f"\n{report.format_machine(crowd_report.machine)}\n{crowd_report.command}: the median of the rounds"
    log(heading, *format_results(crowd_report.results), sep="\n\n")
    if plotted := [result for result in crowd_report.results if result.timelines]:
        options.plot.parent.mkdir(parents=True, exist_ok=True)
        plots.crowds(plotted).savefig(options.plot)
        log(f"\nplot saved to {options.plot}")
    if not all(result.is_clean for result in crowd_report.results):
        raise BenchError("an audit failed. See the output above for details")
    return 0


def format_results(results: Sequence[Result]) -> Iterator[str]:
    for system in dict.fromkeys(result.system for result in results):
        columns: dict[str, list[Result]] = {}
        for result in results:
            if result.system == system:
                columns.setdefault(result.scenario, []).append(result)
        names = dict.fromkeys(name for result in results for name in result.figures)
        rows = [(name, *(format_median(rounds, name) for rounds in columns.values())) for name in names]
        rows.append(("the generator kept up, in all rounds", *map(_format_validity, columns.values())))
        audits = ("clean" if all(result.is_clean for result in rounds) else "**FAILED**" for rounds in columns.values())
        yield markdown.table((system, *columns), [*rows, ("audit, in all rounds", *audits)])
        timelines = {
            f"{scenario}: {name}": [
                f"{median(value for value in step if value is not None):.0f}"
                for step in zip_longest(*(result.timelines[name] for result in rounds))
            ]
            for scenario, rounds in columns.items()
            for name in rounds[0].timelines
        }
        if steps := list(zip_longest(*timelines.values(), fillvalue="")):
            rows = [(str(number * TIMELINE_STEP_S), *step) for number, step in enumerate(steps)]
            yield markdown.table(("time, s", *timelines), rows)
    for result in results:
        yield from (
            f"**Warning:** {result.system}, round {result.round + 1}, {result.scenario}: {text}"
            for text in result.warnings
        )


def format_median(rounds: Sequence[Result], name: str) -> str:
    """Format the median of a figure, or return an empty string if no round measured it."""
    values = [result.figures[name] for result in rounds if name in result.figures]
    if not values:
        return ""
    middle = median(values)
    return f"{middle:,.0f}" if middle == round(middle) else markdown.number(middle)


def _format_validity(rounds: Sequence[Result]) -> str:
    invalid_count = sum(not result.has_kept_up for result in rounds)
    return f"**NO: {invalid_count} of {len(rounds)} invalid**" if invalid_count else "yes"


def _measure_tree(tree: Path, data: Path, log: Callable[[str], None]) -> list[Result]:
    """Run one round with the current options, using another source tree's shop and proxy configuration."""
    results = data / "results.json"
    overrides = ("--against=", "--rounds=1", f"--json={results}", f"--plot={data / 'plot.png'}", f"--scratch={data}")
    command = python("bench", *sys.argv[1:], *overrides)
    child = Process(data / "crowd.log", command, environment={"PYTHONPATH": str(tree)}, directory=tree).start()
    try:
        code = child.reap(_TIMEOUT_S)
    finally:
        child.stop()
    if not results.exists():
        raise BenchError(f"the other commit exited with code {code}. It may be too old:\n{child.describe()}")
    for line in child.log().partition("written to")[0].splitlines():
        log(line.removeprefix(f"round 1, {compare.WORKING_TREE}: "))
    return msgspec.json.decode(results.read_bytes(), type=CrowdReport).results


def _parse_scenarios(text: str) -> list[Scenario]:
    scenarios = []
    for name in () if text == "none" else text.split(","):
        if not (match := _SCENARIO_PATTERN.fullmatch(name)):
            raise argparse.ArgumentTypeError(
                f"invalid scenario {name}: expected KIND:MULTIPLE, where KIND is one of {', '.join(KINDS)}"
            )
        kind, multiple, people, seconds = match.groups("0")
        scenarios.append(Scenario(name, kind, between(0, 100, float)(multiple), int(people), int(seconds)))
    return scenarios
