"""`python -m bench scale-out --leader`: rounds and the result table."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.results import BenchError, Machine, write_json
from bench.rig.environment import ROOT
from bench.rig.process import Process, python
from bench.scale_out import ceiling
from bench.scale_out.leader import RUN_FILE, SAMPLES_FILE, Run, Samples
from bench.scale_out.traffic import Workload

_WINDOW_S = 10.0  # twice the lifetime of a cached page
_TIMEOUT_S = 7200.0  # a round with the longest window takes an hour


class LeaderReport(Struct, frozen=True, kw_only=True):
    machine: Machine
    command: str
    run: Run
    rounds: dict[str, list[Samples]]  # by source tree, starting with the working tree


def run(options: argparse.Namespace, console: Console) -> int:
    log = partial(console.out, highlight=False)
    settings = Run(
        share=options.share,
        window_s=options.window or _WINDOW_S,
        products=options.products,
        has_cache=not options.no_cache,
    )
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        trees = {compare.WORKING_TREE: ROOT}
        if options.against:
            trees[compare.extract_with_our_bench(options.against, scratch / "source")] = scratch / "source"
        result = LeaderReport(
            machine=machine.describe(scratch),
            command=report.command_line(sys.argv[1:]),
            run=settings,
            rounds={system: [] for system in trees},
        )
        for round_index in range(options.rounds):
            for system in reversed(trees) if round_index % 2 else trees:
                log(f"round {round_index + 1}, {system}")
                with tempfile.TemporaryDirectory(dir=scratch) as data:
                    result.rounds[system].append(_measure_tree(trees[system], settings, Path(data)))
                write_json(options.json, result, console)  # a failure in a later round must not lose this one
    heading = f"\n{report.format_machine(result.machine)}\n{result.command}: median (lowest to highest) of the rounds"
    limit = f"The leader was limited to {settings.share:g} of a core. All audits were clean."
    log(heading, limit, format_table(result), *warnings(result), sep="\n\n")
    return 0


def format_table(result: LeaderReport) -> str:
    """Format the figures as Markdown. With two trees, add the ratios between their figures in the same round."""
    trees = [[ceiling.figures(samples, result.run.share) for samples in rounds] for rounds in result.rounds.values()]
    has_ratio = len(trees) == 2
    rows = []
    for workload, names in trees[0][0].items():
        for name in names:
            columns = [[figures[workload][name] for figures in rounds] for rounds in trees]
            if has_ratio:
                columns.append([_ratio(ours, theirs) for ours, theirs in zip(*columns, strict=True)])
            rows.append((workload, name, *map(_format_cell, columns)))
    return markdown.table(("workload", "figure", *result.rounds, *(["ratio"] if has_ratio else [])), rows)


def warnings(result: LeaderReport) -> Iterator[str]:
    for system, rounds in result.rounds.items():
        for workload in Workload:
            prefix = f"**Warning:** {system}, {workload}:"
            count = sum(samples[workload].throttled < ceiling.THROTTLED_MIN for samples in rounds)
            if count and workload is not Workload.VISITS:
                yield f"{prefix} the leader was not the bottleneck in {count} of {len(rounds)} rounds. Lower --share."
            if retries := sum(samples[workload].retries for samples in rounds):
                yield (
                    f"{prefix} {retries:,} requests were rejected, usually by admission control, "
                    "and the cost includes their retries."
                )


def _ratio(ours: float | None, theirs: float | None) -> float | None:
    return None if ours is None or theirs is None or theirs <= 0 else ours / theirs


def _format_cell(values: Sequence[float | None]) -> str:
    known = [value for value in values if value is not None]
    return compare.format_spread(known) if len(known) == len(values) else "n/a"


def _measure_tree(tree: Path, settings: Run, data: Path) -> Samples:
    (data / RUN_FILE).write_bytes(msgspec.json.encode(settings))
    command = python("bench.scale_out.leader", str(data))
    child = Process(data / "leader.log", command, environment={"PYTHONPATH": str(tree)}, directory=tree).start()
    try:
        if child.reap(_TIMEOUT_S) != 0:
            raise BenchError(f"the round failed:\n{child.describe()}")
    finally:
        child.stop()
    return msgspec.json.decode((data / SAMPLES_FILE).read_bytes(), type=Samples)
