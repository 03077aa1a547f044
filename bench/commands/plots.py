"""Plots for `python -m bench report` and `python -m bench crowd`."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from matplotlib.figure import Figure

from bench.common.results import Measurement
from bench.crowd import figures as crowd
from bench.crowd.measure import Result
from bench.store.workloads import Kind

_WIDTH_INCHES = 10


def throughput(measurements: Sequence[Measurement]) -> Figure:
    """Draw one panel for each workload of the store, with one line for each system."""
    figure = Figure((_WIDTH_INCHES, 6), layout="constrained")
    figure.suptitle("Throughput by number of connections, without pipelining")
    plain = sorted((one for one in measurements if one.pipeline == 1), key=lambda one: one.connections)
    ticks = sorted({one.connections for one in plain})
    colors: dict[str, str] = {}
    legend = {}
    for place, kind in enumerate(Kind, 1):
        axes = figure.add_subplot(2, 3, place, title=kind, xlabel="connections", ylabel="per second", xscale="log")
        lines: dict[str, dict[int, float]] = {}
        for one in plain:
            if one.workload == kind:
                lines.setdefault(one.system, {})[one.connections] = one.per_second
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
    """Draw a bar for each workload and system at 64 connections, stacked by process, excluding the generator."""
    shown = [one for one in measurements if (one.connections, one.pipeline) == (64, 1) and one.cpu_us_per_op]
    shown.sort(key=lambda one: one.workload)
    figure = Figure((_WIDTH_INCHES, 1.5 + 0.3 * len(shown)), layout="constrained")
    axes = figure.add_subplot(title="CPU time per operation, 64 connections", xlabel="µs")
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
