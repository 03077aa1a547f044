"""Command line of the simulation: run a campaign, replay a seed, or shrink a failing run."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from rich.console import Console

from tests.campaigns.simulation.faults.aims import AIMS
from tests.campaigns.simulation.faults.lifecycle import NODES_MAX
from tests.campaigns.simulation.faults.nemesis import FAULTS
from tests.campaigns.simulation.report.campaign import campaign
from tests.campaigns.simulation.report.outcome import Options, Outcome
from tests.campaigns.simulation.report.shrink import shrink
from tests.campaigns.simulation.report.terminal import Display, highlight_line, print_outcome, print_summary

EPILOG = """
Exits with 0 on success, 1 on a violation or if a full campaign has too little coverage, and 130 if interrupted.
docs/develop/testing.md explains the output, and docs/develop/simulation.md how to add a fault or a check."""


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.simulation",
        description=(
            "Simulate whole clusters in virtual time while injecting faults. Each run is determined by its seed."
        ),
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--seeds", type=int, metavar="N", help="run a campaign of N seeds on all cores")
    mode.add_argument("--seed", type=int, metavar="SEED", help="replay one seed and print its event log")
    mode.add_argument("--shrink", type=int, metavar="SEED", help="look for the smallest run with the same violation")
    parser.add_argument("--first", type=int, default=1, metavar="SEED", help="the campaign's first seed (default: 1)")
    parser.add_argument(
        "--nodes",
        type=int,
        choices=range(1, NODES_MAX + 1),
        help="the initial size of the cluster (default: chosen by the seed)",
    )
    parser.add_argument(
        "--duration",
        type=float,
        metavar="S",
        help="virtual seconds of load and faults (default: 60, unless set by --aim)",
    )
    parser.add_argument(
        "--mutant", default="", metavar="NAME", help="run against this mutant instead of the unmodified code"
    )
    parser.add_argument(
        "--aim",
        metavar="NAME",
        help="preset of faults and workloads from faults/aims.py (default: the one that --mutant uses)",
    )
    parser.add_argument(
        "--without",
        metavar="KINDS",
        help="comma-separated faults to exclude (default: none, unless set by --aim)",
    )
    parser.add_argument("--jobs", type=int, metavar="N", help="number of processes (default: one per core)")
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first violation")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results of the campaign to this file")
    parser.add_argument("--verbose", action="store_true", help="also print every network message during a replay")
    options = parser.parse_args(arguments)
    options.jobs = options.jobs or len(os.sched_getaffinity(0))
    options.aim = _resolve_aim(parser, options.mutant, options.aim)
    aim = AIMS[options.aim]
    options.duration = aim.duration_s if options.duration is None else options.duration
    if options.jobs < 1 or options.duration <= 0 or (options.seeds is not None and options.seeds < 1):
        parser.error("--seeds, --jobs and --duration must be greater than 0")
    without = aim.without
    if options.without is not None:
        without = tuple(kind.strip() for kind in options.without.split(",") if kind.strip())
    options.without = without
    _check_faults(parser, options.without)
    return options


def _resolve_aim(parser: argparse.ArgumentParser, mutant: str, aim: str | None) -> str:
    if aim is not None and aim not in AIMS:
        parser.error(f"no such aim: {aim}; choose from: {', '.join(filter(None, AIMS))}")
    if not mutant:
        return aim or ""
    from tests.campaigns.simulation.faults.mutants import MUTANTS

    if mutant not in MUTANTS:
        parser.error(f"no such mutant: {mutant}; choose from: {', '.join(MUTANTS)}")
    return MUTANTS[mutant].aim if aim is None else aim


def _check_faults(parser: argparse.ArgumentParser, kinds: tuple[str, ...]) -> None:
    unknown = [kind for kind in kinds if kind not in FAULTS]
    if unknown:
        parser.error(f"no such fault: {', '.join(unknown)}; choose from: {', '.join(FAULTS)}")


def main(arguments: list[str]) -> int:
    options = parse_args(arguments)
    # Avoid wrapping tables when the output is redirected.
    console = Console() if sys.stdout.isatty() else Console(width=200)
    if options.seed is not None:
        return replay(options, console)
    if options.shrink is not None:
        return shrink(_load_runner(), _run_options(options, options.shrink), options.jobs, console)
    return run_campaign(options, console)


def _load_runner() -> Callable[[Options], Outcome]:
    # Imported lazily, because it loads the whole product and would slow down --help.
    from tests.campaigns.simulation.cluster.world import run

    return run


def _run_options(options: argparse.Namespace, seed: int) -> Options:
    return Options(
        seed=seed,
        nodes=options.nodes or AIMS[options.aim].nodes_for(seed),
        duration_s=options.duration,
        mutant=options.mutant,
        without=options.without,
        aim=options.aim,
    )


def run_campaign(options: argparse.Namespace, console: Console) -> int:
    seeds = range(options.first, options.first + options.seeds)
    runs = [_run_options(options, seed) for seed in seeds]
    with Display(console, len(runs)) as display:
        summary = campaign(
            _load_runner(),
            runs,
            options.jobs,
            on_outcome=display.on_outcome,
            tick=display.tick,
            fail_fast=options.fail_fast,
        )
    print_summary(console, summary)
    if options.json:
        options.json.write_bytes(summary.to_json())
    return summary.exit_code


def replay(options: argparse.Namespace, console: Console) -> int:
    from tests.campaigns.simulation.cluster.world import run
    from tests.campaigns.simulation.report.tracing import tracing

    run_options = _run_options(options, options.seed)
    started_at = time.perf_counter()

    def print_line(line: str) -> None:
        if console.is_terminal:
            console.print(highlight_line(line), soft_wrap=True)
        else:
            print(line)

    with tracing(print_line, every_message=options.verbose):
        outcome = run(run_options, print_line)
    print_outcome(console, outcome, time.perf_counter() - started_at)
    return 1 if outcome.rule else 0


def _raise_interrupt(_signal: int, _frame: object) -> NoReturn:
    raise KeyboardInterrupt


def entry_point() -> int:
    """Run `main` with a fixed hash seed, so that sets of strings iterate in a reproducible order."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        sys.stdout.flush()
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
    signal.signal(signal.SIGTERM, _raise_interrupt)  # so that SIGTERM also stops the workers
    try:
        return main(sys.argv[1:])
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader closed the pipe (`| head`). Redirect stdout, or Python would fail again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


if __name__ == "__main__":
    sys.exit(entry_point())
