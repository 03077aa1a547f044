from __future__ import annotations

import shlex
from collections.abc import Sequence

from rich.console import Console
from rich.table import Table

from bench.common.results import Machine, Measurement, Report, merge_rounds
from bench.store.workloads import Kind

OURS = "kvstore (3 nodes)"


def print_report(report: Report, console: Console) -> None:
    console.print(
        f"\n{format_machine(report.machine)}\n{report.started}: {report.command}; {report.window_s:g} s windows, "
        f"{report.warmup_s:g} s warm-up",
        highlight=False,
    )
    merged = merge_rounds(report.measurements)
    console.print(_table(merged))
    for ceiling in report.generator_ceiling:
        cpu = ceiling.cpu_us_per_op["generator"]
        console.print(
            f"load generator limit ({ceiling.workload}, {ceiling.connections} x {ceiling.pipeline}): "
            f"{ceiling.per_second:,.0f}/s against a stub server, {cpu:.1f} µs of CPU per request, "
            f"or {1e6 / cpu:,.0f}/s per core",
            highlight=False,
        )
    if warning := noise_warning(merged):
        console.print(f"[yellow]{warning} They are marked with *.[/yellow]", highlight=False)


def format_machine(machine: Machine) -> str:
    return (
        f"{machine.cpu}, {machine.cores} cores (shared by nodes and load), {machine.kernel}, "
        f"Python {machine.python}, {machine.filesystem}, fdatasync p50 {machine.fdatasync_512_p50_ms:.2f} ms (512 B), "
        f"{machine.fdatasync_4096_p50_ms:.2f} ms (4 KiB)"
    )


def noise_warning(measurements: Sequence[Measurement]) -> str:
    background_cores = [
        result.others_cores for result in measurements if result.others_cores is not None and result.others_cores > 0.1
    ]
    if not background_cores:
        return ""
    return (
        f"Other processes used up to {max(background_cores):.2f} cores "
        f"during {len(background_cores)} of {len(measurements)} measurements. "
        "Those results may be too low."
    )


def _table(merged: Sequence[Measurement]) -> Table:
    table = Table(title="Each row shows the round with the median throughput", title_justify="left")
    for column in ("workload", "conns", "system"):
        table.add_column(column, no_wrap=True)
    for column in ("per second", "speed-up", "p50 ms", "p99 ms", "p99.9 ms"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("CPU µs per operation")
    ours = {
        (result.workload, result.connections, result.pipeline): result for result in merged if result.system == OURS
    }
    previous_point = None
    for result in sorted(merged, key=_sort_key):
        point = (result.workload, result.connections, result.pipeline)
        if previous_point is not None and point != previous_point:
            table.add_section()
        previous_point = point
        our_result = ours.get(point)
        ratio = f"{our_result.per_second / result.per_second:.2f}x" if our_result and result.system != OURS else ""
        table.add_row(
            result.workload,
            f"{result.connections} x {result.pipeline}" if result.pipeline > 1 else str(result.connections),
            result.system,
            f"{result.per_second:,.0f}{'*' if (result.others_cores or 0.0) > 0.1 else ''}",
            ratio,
            *("" if value is None else f"{value:.3f}" for value in (result.p50_ms, result.p99_ms, result.p999_ms)),
            ", ".join(f"{name} {value:.1f}" for name, value in result.cpu_us_per_op.items()),
            style="bold" if result.system == OURS else None,
        )
    return table


def _sort_key(result: Measurement) -> tuple[int, str, int, int, bool, str]:
    rank = list(Kind).index(Kind(result.workload.partition(",")[0]))
    return rank, result.workload, result.pipeline, result.connections, result.system != OURS, result.system


def command_line(arguments: Sequence[str]) -> str:
    return shlex.join(["python", "-m", "bench", *arguments])
