from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median

from matplotlib.figure import Figure

from bench.common.results import Measurement
from bench.crowd import figures as crowd
from bench.crowd.measure import Result
from bench.failover.trial import Fault, Outcome
from bench.store.workloads import Kind

_WIDTH_INCHES = 10


def throughput(measurements: Sequence[Measurement]) -> Figure:
    """Draw one panel for each workload of the store, with one line for each system."""
    figure = Figure((_WIDTH_INCHES, 6), layout="constrained")
    figure.suptitle("Throughput by number of connections, without pipelining")
    unpipelined = sorted(
        (measurement for measurement in measurements if measurement.pipeline == 1),
        key=lambda measurement: measurement.connections,
    )
    ticks = sorted({measurement.connections for measurement in unpipelined})
    colors: dict[str, str] = {}
    legend = {}
    for position, kind in enumerate(Kind, 1):
        axes = figure.add_subplot(2, 3, position, title=kind, xlabel="connections", ylabel="per second", xscale="log")
        lines: dict[str, dict[int, float]] = {}
        for measurement in unpipelined:
            if measurement.workload == kind:
                lines.setdefault(measurement.system, {})[measurement.connections] = measurement.per_second
        for name, line in lines.items():
            color = colors.setdefault(name, f"C{len(colors)}")
            (legend[name],) = axes.plot(list(line), list(line.values()), "o-", color=color)
        axes.set_xticks(ticks, map(str, ticks))
        axes.minorticks_off()
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
    figure.legend(legend.values(), legend.keys(), loc="outside lower center", ncols=len(legend))
    return figure


def cpu_time(measurements: Sequence[Measurement]) -> Figure:
    """Draw a bar for each workload and system at 64 connections, stacked by process, excluding the generator."""
    bars = [point for point in measurements if (point.connections, point.pipeline) == (64, 1) and point.cpu_us_per_op]
    bars.sort(key=lambda bar: bar.workload)
    figure = Figure((_WIDTH_INCHES, 1.5 + 0.3 * len(bars)), layout="constrained")
    axes = figure.add_subplot(title="CPU time per operation, 64 connections", xlabel="µs")
    names = [f"{bar.workload}: {bar.system}" for bar in bars]
    totals = [0.0] * len(bars)
    for role in dict.fromkeys(role for bar in bars for role in bar.cpu_us_per_op if role != "generator"):
        widths = [bar.cpu_us_per_op.get(role, 0.0) for bar in bars]
        axes.barh(names, widths, left=totals, label=role)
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
    figure.suptitle("Behaviour under overload (bars: medians; dots: individual rounds)")
    scenarios = list(dict.fromkeys(result.scenario for result in results))
    systems = list(dict.fromkeys(result.system for result in results))
    names = (
        crowd.GOODPUT,
        crowd.DRAIN_GOODPUT,
        crowd.FAIRNESS,
        crowd.UNCONFIRMED_CHARGES,
        crowd.P99_LATENCY,
        crowd.QUEUED_BUYERS,
    )
    width = 0.8 / len(systems)
    legend = {}
    for position, name in enumerate(names, 1):
        axes = figure.add_subplot(2, 3, position, title=name.strip("*"))
        rounds: dict[tuple[int, int], list[float]] = {}
        for result in results:
            if name in result.figures:
                bar = scenarios.index(result.scenario), systems.index(result.system)
                rounds.setdefault(bar, []).append(result.figures[name])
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


def failovers(outcomes: Mapping[str, Mapping[Fault, Sequence[Outcome]]]) -> Figure:
    """Draw one panel for each fault, with each system's running total of writes, which is flat during a pause."""
    figure = Figure((_WIDTH_INCHES, 7), layout="constrained")
    figure.suptitle("Writes during a failover (each system's round with the median pause)")
    for position, fault in enumerate(Fault, 1):
        axes = figure.add_subplot(len(Fault), 1, position, title=fault)
        axes.set(xlabel="seconds since the fault", ylabel="writes acknowledged since the fault")
        for name, faults in outcomes.items():
            rounds = sorted(faults[fault], key=lambda outcome: outcome.pause_s)
            outcome = rounds[(len(rounds) - 1) // 2]
            times_s = [time_s for time_s in outcome.acknowledged_s if time_s > -1]
            before_fault = sum(time_s <= 0 for time_s in times_s)
            totals = [total - before_fault for total in range(1, len(times_s) + 1)]
            axes.step(times_s, totals, where="post", label=f"{name}: {outcome.pause_s:.2f} s")
        axes.grid(alpha=0.3)
        axes.legend(title="longest pause", loc="center left", bbox_to_anchor=(1, 0.5))
    return figure
