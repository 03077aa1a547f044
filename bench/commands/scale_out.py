"""`python -m bench scale-out`: options, rounds and result tables."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, leader, report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.markdown import number
from bench.common.results import BenchError, Measurement, write_json
from bench.scale_out.curves import CURVES, Curve, Settings
from bench.scale_out.quota import SHARE_MIN, Quota
from bench.visit.measure import Run

# At this share, four order services plus the nodes, the provider and the load use about half of a two-core machine.
_DEFAULT_CPU_SHARE = 0.08
_PROCESS_COUNTS = (1, 2, 4, 8, 16)  # a queue has 16 partitions, so further workers would get no jobs
_SATURATION_THRESHOLD = 0.85  # the utilisation of a machine or a quota above which requests start to queue


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = (
        "Measure throughput with 1, 2 and 4 processes, each limited to a small share of a core. Requires permission "
        "to create cgroups. See docs/operate/scale.md."
    )
    add("--curves", type=subset_of(CURVES), default=tuple(CURVES), help=f"any of {','.join(CURVES)} (default: all)")
    add(
        "--share",
        type=between(SHARE_MIN, 1, float),
        default=_DEFAULT_CPU_SHARE,
        help="cores per process (default: %(default)s)",
    )
    add(
        "--up-to",
        type=int,
        choices=_PROCESS_COUNTS[1:],
        default=4,
        help="maximum number of processes (default: %(default)s)",
    )
    add("--rounds", type=between(1, 100), default=3, help="rounds per point (default: %(default)s)")
    add(
        "--window",
        type=between(0.5, 600, float),
        help="seconds per measurement (default: 3 to 10, depending on the curve)",
    )
    add("--products", type=between(10, 99_999), default=Run().products, help="catalogue size (default: %(default)s)")
    add("--bare", action="store_true", help="sell without tax, shipping, coupon, invoice or emails")
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")
    add("--leader", action="store_true", help="instead of the curves, limit the leader and extrapolate its ceiling")
    add("--against", metavar="COMMIT", help="with --leader, compare with this commit in alternating rounds")
    add("--no-cache", action="store_true", help="with --leader, disable the page cache")


def run(options: argparse.Namespace, console: Console) -> int:
    log = partial(console.out, highlight=False)
    quota = Quota(options.share)
    if options.leader:
        if options.bare:
            raise BenchError("--leader measures only whole purchases. Omit --bare")
        return leader.run(options, console)
    if options.against or options.no_cache:
        raise BenchError("--against and --no-cache require --leader")
    counts = [count for count in _PROCESS_COUNTS if count <= options.up_to]
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        host = machine.describe(scratch)
        result = compare.Comparison(machine=host, command=report.command_line(sys.argv[1:]), measurements=[])
        parts = []
        for name in options.curves:
            curve, log_curve = CURVES[name], partial(log, f"{name}:")
            settings = Settings(
                quota=quota,
                processes_max=options.up_to,
                window_s=options.window or curve.window_s,
                products=options.products,
                is_bare=options.bare,
                directory=scratch / name,
                log=log_curve,
            )
            settings.directory.mkdir()
            points: dict[int, list[Measurement]] = {count: [] for count in counts}
            with curve.running(settings) as measure:
                for round_index in range(options.rounds):
                    for count in reversed(counts) if round_index % 2 else counts:
                        point = replace(
                            measure(count),
                            system=f"{count} of {' and '.join(curve.throttled_roles)}",
                            round=round_index,
                        )
                        log_curve(f"round {round_index + 1}, {point.system}: {number(point.per_second)}/s")
                        points[count].append(point)
                        result.measurements.append(point)
            parts.append(format_curve(curve, points, quota.share, host.cores))
    heading = f"\n{report.format_machine(host)}\n{result.command}: median (lowest to highest) of the rounds"
    log(heading, *parts, report.noise_warning(result.measurements), sep="\n\n")
    write_json(options.json, result, console)
    return 0


def format_curve(curve: Curve, points: dict[int, list[Measurement]], share: float, cores: int) -> str:
    """Format a curve and its warnings as Markdown.

    `points` maps each process count to its rounds. Ratios are relative to a single process in the same round.
    """
    cores_used = {count: _cores_used(rounds) for count, rounds in points.items()}
    roles = list(cores_used[max(cores_used)])
    throttled_roles = [role for role in roles if role.partition(" ")[0] in curve.throttled_roles]
    other_roles = [role for role in roles if role not in throttled_roles]

    def column(count: int) -> Iterator[str]:
        rounds = points[count]
        yield compare.format_spread([result.per_second for result in rounds])
        yield compare.format_spread(
            [result.per_second / base.per_second for result, base in zip(rounds, points[1], strict=True)]
        )
        yield number(median(result.p50_ms or 0 for result in rounds))
        yield number(median(result.p99_ms or 0 for result in rounds))
        for role in throttled_roles:
            yield f"{cores_used[count][role] / share:.0%}" if int(role.partition(" ")[2]) <= count else ""
        yield from (f"{cores_used[count][role]:.2f}" for role in other_roles)
        yield f"{median(map(_machine_cores, rounds)):.2f}"

    def warnings(count: int) -> Iterator[str]:
        if (busy_cores := max(map(_machine_cores, points[count]))) > _SATURATION_THRESHOLD * cores:
            yield f"the machine was saturated ({busy_cores:.2f} of {cores} cores), limiting throughput. Lower --share"
        if max(cores_used[count].get(role, 0) for role in throttled_roles) < _SATURATION_THRESHOLD * share:
            yield "no throttled process used its full quota, so the bottleneck was elsewhere"

    names = ["per second", "**speed-up**", "p50 ms", "p99 ms", *(f"{role}: quota used" for role in throttled_roles)]
    names += [*(f"{role}: cores" for role in other_roles), f"total cores used (of {cores})"]
    table = markdown.table(("", *map(str, points)), zip(names, *map(column, points), strict=True))
    limits = f"Limited to {share:g} of a core each: {', '.join(throttled_roles)}. No other process was limited."
    warning_lines = [
        f"**Warning:** at a process count of {count}, {text}." for count in points for text in warnings(count)
    ]
    return "\n\n".join((f"**{curve.title}.** {limits}", table, *warning_lines))


def _cores_used(rounds: Sequence[Measurement]) -> dict[str, float]:
    roles = rounds[0].cpu_us_per_op
    return {role: median(result.cpu_us_per_op[role] * result.per_second / 1e6 for result in rounds) for role in roles}


def _machine_cores(result: Measurement) -> float:
    return sum(result.cpu_us_per_op.values()) * result.per_second / 1e6 + (result.others_cores or 0)
