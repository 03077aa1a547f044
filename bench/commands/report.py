"""Console output for benchmark results."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from rich.console import Console
from rich.table import Table

from bench.common.results import Machine, Measurement, Report, merge_rounds

OURS = "kvstore (3 nodes)"
GIVEN = "kvstore (at the given endpoints)"
_WORKLOADS = ("put", "get", "get-local", "order-hot", "order-1000")


def show(report: Report, console: Console) -> None:
    console.print(
        f"\n{machine_line(report.machine)}\n{report.started}: {report.command}; {report.window_s:g} s windows, "
        f"{report.warmup_s:g} s warm-up",
        highlight=False,
    )
    merged = merge_rounds(report.measurements)
    console.print(_table(merged))
    for one in report.generator_ceiling:
        cpu = one.cpu_us_per_op["generator"]
        console.print(
            f"generator alone ({one.workload}, {one.connections} x {one.pipeline}): {one.per_second:,.0f}/s against a "
            f"stub server, {cpu:.1f} µs of CPU per request, or {1e6 / cpu:,.0f}/s per core",
            highlight=False,
        )
    if warning := noise(merged):
        console.print(f"[yellow]{warning} They are marked with *.[/yellow]", highlight=False)


def machine_line(machine: Machine) -> str:
    return (
        f"{machine.cpu}, {machine.cores} cores (shared by nodes and load), {machine.kernel}, "
        f"Python {machine.python}, {machine.filesystem}, fdatasync p50 {machine.fdatasync_512_p50_ms:.2f} ms (512 B), "
        f"{machine.fdatasync_4096_p50_ms:.2f} ms (4 KiB)"
    )


def noise(measurements: Sequence[Measurement]) -> str:
    """Return a warning if other processes disturbed any measurement, or an empty string."""
    noisy = [one.others_cores for one in measurements if one.others_cores is not None and one.others_cores > 0.1]
    if not noisy:
        return ""
    return (
        f"Other processes used up to {max(noisy):.2f} cores during {len(noisy)} of {len(measurements)} measurements, "
        "which understate the throughput."
    )


def _table(merged: Sequence[Measurement]) -> Table:
    table = Table(title="Each row shows the round with the median throughput", title_justify="left")
    for column in ("workload", "conns", "system"):
        table.add_column(column, no_wrap=True)
    for column in ("per second", "speed-up", "p50 ms", "p99 ms", "p99.9 ms"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("CPU µs per operation")
    ours = {(one.workload, one.connections, one.pipeline): one for one in merged if one.system == OURS}
    last = None
    for one in sorted(merged, key=lambda one: _order(one)):
        point = (one.workload, one.connections, one.pipeline)
        if last is not None and point != last:
            table.add_section()
        last = point
        mine = ours.get(point)
        ratio = f"{mine.per_second / one.per_second:.2f}x" if mine is not None and one.system != OURS else ""
        table.add_row(
            one.workload,
            f"{one.connections} x {one.pipeline}" if one.pipeline > 1 else str(one.connections),
            one.system,
            f"{one.per_second:,.0f}{'*' if (one.others_cores or 0.0) > 0.1 else ''}",
            ratio,
            *("" if value is None else f"{value:.3f}" for value in (one.p50_ms, one.p99_ms, one.p999_ms)),
            ", ".join(f"{name} {value:.1f}" for name, value in one.cpu_us_per_op.items()),
            style="bold" if one.system == OURS else None,
        )
    return table


def _order(one: Measurement) -> tuple[int, int, int, bool, str, str]:
    rank = _WORKLOADS.index(one.workload)
    return rank, one.pipeline, one.connections, one.system != OURS, one.system, one.workload


def command_line(arguments: Sequence[str]) -> str:
    return shlex.join(["python", "-m", "bench", *arguments])
