"""The plots of `python -m bench report` and `python -m bench crowd`. Each function returns one figure."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from bench.commands.tail import Tail
from bench.common.results import Measurement
from bench.crowd import figures as crowd
from bench.crowd.measure import Result
from bench.store.paced import Latencies
from bench.store.workloads import Kind

_WIDTH_INCHES = 10


def throughput(measurements: Sequence[Measurement]) -> Figure:
    """Draw one panel for each workload of the store, with one line for each system or variant of the workload."""
    figure = Figure((_WIDTH_INCHES, 6), layout="constrained")
    figure.suptitle("Throughput over connections, one request in flight on each")
    plain = sorted((one for one in measurements if one.pipeline == 1), key=lambda one: one.connections)
    ticks = sorted({one.connections for one in plain})
    colors: dict[str, str] = {}
    legend = {}
    for place, kind in enumerate(Kind, 1):
        axes = figure.add_subplot(2, 3, place, title=kind, xlabel="connections", ylabel="per second", xscale="log")
        lines: dict[str, dict[int, float]] = {}
        for one in plain:
            if one.workload.partition(",")[0] == kind:
                lines.setdefault(one.system + one.workload.removeprefix(kind), {})[one.connections] = one.per_second
        for name, line in lines.items():
            color = colors.setdefault(name, f"C{len(colors)}")
            (legend[name],) = axes.plot(list(line), list(line.values()), "o-", color=color)
        axes.set_xticks(ticks, map(str, ticks))
        axes.minorticks_off()
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
    figure.legend(legend.values(), legend.keys(), loc="center", bbox_to_anchor=(0.84, 0.26), fontsize="small")
    return figure


def cpu_time(measurements: Sequence[Measurement]) -> Figure:
    """Draw one bar for each workload and system at 64 connections, divided by process. Leaves out the generator."""
    shown = [one for one in measurements if (one.connections, one.pipeline) == (64, 1) and one.cpu_us_per_op]
    shown.sort(key=lambda one: one.workload)
    figure = Figure((_WIDTH_INCHES, 1.5 + 0.3 * len(shown)), layout="constrained")
    axes = figure.add_subplot(title="CPU time for each operation, 64 connections", xlabel="µs")
    names, totals = [f"{one.workload}: {one.system}" for one in shown], [0.0] * len(shown)
    for part in dict.fromkeys(part for one in shown for part in one.cpu_us_per_op if part != "generator"):
        widths = [one.cpu_us_per_op.get(part, 0.0) for one in shown]
        axes.barh(names, widths, left=totals, label=part)
        totals = [total + width for total, width in zip(totals, widths, strict=True)]
    for row, total in enumerate(totals):
        axes.text(total, row, f" {total:,.0f}", verticalalignment="center")
    axes.set_xlim(0, 1.12 * max(totals))
    axes.invert_yaxis()
    figure.legend(loc="outside lower right", ncols=5)
    return figure


def latency(steps: Sequence[Latencies]) -> Figure:
    figure, axes = _milliseconds("Latency over load, open loop", "planned writes per second")
    rates = [step.per_second for step in steps]
    axes.plot(rates, [step.p999_ms for step in steps], "o-", label="p99.9")
    axes.plot(rates, [step.p99_ms for step in steps], "o-", label="p99")
    axes.plot(rates, [step.p50_ms for step in steps], "o-", label="p50")
    axes.set_xlim(left=0)
    figure.legend(loc="outside right upper")
    return figure


def timeline(tail: Tail) -> Figure:
    figure, axes = _milliseconds("The highest latency in each second, first round", "seconds")
    first = tail.ours[0]
    axes.plot([one.at_s for one in first.slowest], [one.latency_ms for one in first.slowest], linewidth=1)
    if tail.etcd_p999_ms is not None:
        axes.axhline(tail.etcd_p999_ms, color="gray", linestyle="--", label="etcd's p99.9")
    spans = [*(span for span, _ in first.phases), *first.jobs]
    # Phases fill the whole height. Flushes and compactions are marks at the bottom.
    heights = {"backup": (0.0, 1.0), "join": (0.0, 1.0), "flush": (0.0, 0.03), "compaction": (0.03, 0.03)}
    for color, (name, height) in enumerate(heights.items(), 1):
        if bars := [(span.begin_s, span.end_s - span.begin_s) for span in spans if span.name == name]:
            axes.broken_barh(
                bars, height, transform=axes.get_xaxis_transform(), color=f"C{color}", alpha=0.3, label=name
            )
    figure.legend(loc="outside right upper")
    return figure


def crowds(results: Sequence[Result]) -> Figure:
    """Draw one panel for each main figure, with a bar for the median of each scenario and system."""
    figure = Figure((_WIDTH_INCHES + 2, 7), layout="constrained")
    figure.suptitle("Crowds at multiples of the capacity: bars are medians, and dots are rounds")
    scenarios = list(dict.fromkeys(one.scenario for one in results))
    systems = list(dict.fromkeys(one.system for one in results))
    names = (crowd.GOODPUT, crowd.DRAINING, crowd.EARLIEST, crowd.UNCONFIRMED, crowd.P99, crowd.WAITED)
    width, legend = 0.8 / len(systems), {}
    for place, name in enumerate(names, 1):
        axes = figure.add_subplot(2, 3, place, title=name.strip("*"))
        rounds: dict[tuple[int, int], list[float]] = {}
        for one in results:
            if name in one.figures:
                bar = scenarios.index(one.scenario), systems.index(one.system)
                rounds.setdefault(bar, []).append(one.figures[name])
        for (scenario, system), values in rounds.items():
            x = scenario - 0.4 + (system + 0.5) * width
            (legend[systems[system]],) = axes.bar(x, median(values), width, color=f"C{system}")
            axes.plot([x] * len(values), values, "k.", markersize=4, clip_on=False)
        axes.set_xticks(range(len(scenarios)), scenarios, rotation=40, horizontalalignment="right")
        axes.set_xlim(-0.5, len(scenarios) - 0.5)
        axes.set_ylim(0, max(1, axes.get_ylim()[1]))
        axes.grid(axis="y", alpha=0.3)
    figure.legend(legend.values(), legend.keys(), loc="outside lower center", ncols=len(systems))
    return figure


def _milliseconds(title: str, along: str) -> tuple[Figure, Axes]:
    figure = Figure((_WIDTH_INCHES, 4), layout="constrained")
    axes = figure.add_subplot(title=title, xlabel=along, ylabel="ms", yscale="log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    return figure, axes
