"""`python -m bench failover`: alternates between the systems, and reports their pauses and their lost writes."""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec import Struct
from rich.console import Console

from bench.commands import report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.processes import current_commit
from bench.common.results import ROUNDS_MIN, BenchError, Machine, write_json
from bench.failover.ours import Shop, Store
from bench.failover.peers import EtcdPeer, PatroniPeer
from bench.failover.trial import SLOW_S, Fault, Outcome, System, Timing, measure

SYSTEMS: dict[str, System] = {
    "kvstore": Store(),
    "kvstore-400": Store("--election-ms=400"),  # the same minimum timeout as etcd-tuned
    "shop": Shop(),
    "etcd": EtcdPeer(),
    "etcd-tuned": EtcdPeer("--election-timeout=500"),  # etcd counts ticks of 100 ms, so this means 400 to 900 ms
    "patroni": PatroniPeer(),
}
# The default, and the minimum to publish. Random election timeouts make a pause vary twofold, so it takes 20 trials to
# compare ours with a tuned etcd's. A trial of Patroni takes a minute.
ROUNDS = {"kvstore": 20, "kvstore-400": 20, "shop": ROUNDS_MIN, "etcd": ROUNDS_MIN, "etcd-tuned": 20, "patroni": 3}
OURS = ("kvstore", "kvstore-400", "shop")


class FailoverReport(Struct, frozen=True, kw_only=True):
    machine: Machine
    commit: str
    command: str
    versions: dict[str, str]  # by system
    outcomes: dict[str, dict[Fault, list[Outcome]]]  # by system and fault, one for each round


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Kill or freeze the leader during steady writes. See bench/README.md."
    add("--systems", type=subset_of(SYSTEMS), default=",".join(SYSTEMS), help="what to measure (default: %(default)s)")
    default_rounds = ", ".join(f"{count} for {name}" for name, count in ROUNDS.items())
    add("--rounds", type=between(1, 100), help=f"trials per system and fault (default: {default_rounds})")
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--plot", type=Path, default="build/bench/failover.png", help="file for the plot (default: %(default)s)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    from bench.commands import plots  # matplotlib is slow to import, and most commands do not need it

    if not options.systems:
        raise BenchError("--systems must name at least one system")
    log = partial(console.out, highlight=False)
    rounds = {name: options.rounds or ROUNDS[name] for name in options.systems}
    result = measure_rounds(rounds, options.scratch, log)
    log("", report.format_machine(result.machine), *dict.fromkeys(result.versions.values()), sep="\n")
    log(f"\n{format_outcomes(result.outcomes)}\n")
    write_json(options.json, result, console)
    options.plot.parent.mkdir(parents=True, exist_ok=True)
    plots.failovers(result.outcomes).savefig(options.plot)
    log(f"plot saved to {options.plot}")
    check_our_writes(result.outcomes)
    return 0


def measure_rounds(rounds: Mapping[str, int], scratch: Path | None, log: Callable[..., None]) -> FailoverReport:
    """Run the given number of trials for each system and fault. Raises BenchError."""
    systems = list(rounds)
    new_directory = partial(tempfile.TemporaryDirectory, prefix="kvstore-bench-", dir=scratch)
    with new_directory() as directory:
        result = FailoverReport(
            machine=machine.describe(Path(directory)),
            commit=current_commit(),
            command=report.command_line(sys.argv[1:]),
            versions={name: SYSTEMS[name].version() for name in systems},
            outcomes={name: {fault: [] for fault in Fault} for name in systems},
        )
    for round_index, fault in itertools.product(range(max(rounds.values())), Fault):
        for name in reversed(systems) if round_index % 2 else systems:
            if round_index >= rounds[name]:
                continue
            log(f"round {round_index + 1} of {rounds[name]}, {fault}, {name}: ", end="")
            with new_directory() as directory:
                outcome = measure(SYSTEMS[name], fault, Path(directory), Timing())
            result.outcomes[name][fault].append(outcome)
            log(f"{outcome.pause_s:.2f} s; {outcome.failed} failed, {outcome.lost} lost, {outcome.repeated} repeated")
    return result


def check_our_writes(outcomes: Mapping[str, Mapping[Fault, Sequence[Outcome]]]) -> None:
    for name in OURS:
        for fault, rounds in outcomes.get(name, {}).items():
            if any(outcome.lost or outcome.repeated for outcome in rounds):
                raise BenchError(f"{name} lost or repeated a write after a {fault}")


def format_outcomes(outcomes: Mapping[str, Mapping[Fault, Sequence[Outcome]]]) -> str:
    header = (
        "fault",
        "system",
        "rounds",
        "pause, s: median (range)",
        "slowest write, s",
        "writes",
        f"over {SLOW_S:g} s",
        "failed",
        "lost",
        "repeated",
    )
    rows = [(fault, name, *_format_rounds(outcomes[name][fault])) for fault in Fault for name in outcomes]
    return markdown.table(header, rows)


def _format_rounds(rounds: Sequence[Outcome]) -> tuple[str, ...]:
    pauses_s = [outcome.pause_s for outcome in rounds]
    return (
        str(len(rounds)),
        f"{median(pauses_s):.2f} ({min(pauses_s):.2f} to {max(pauses_s):.2f})",
        f"{max(outcome.slowest_s for outcome in rounds):.2f}",
        f"{sum(len(outcome.acknowledged_s) + outcome.failed for outcome in rounds):,}",
        f"{sum(outcome.slow for outcome in rounds):,}",
        f"{sum(outcome.failed for outcome in rounds):,}",
        f"{sum(outcome.lost for outcome in rounds):,}",
        f"{sum(outcome.repeated for outcome in rounds):,}",
    )
