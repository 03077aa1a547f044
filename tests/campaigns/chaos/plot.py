"""Plots throughput and latency over time, in strips short enough for a one-second outage to be visible."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import matplotlib

matplotlib.use("Agg")

from matplotlib.figure import Figure
from matplotlib.patches import Patch

from tests.campaigns.chaos.meter import LATENCY_WINDOW_S, THROUGHPUT_WINDOW_S, FaultSpan
from tests.campaigns.chaos.report import Statistics
from tests.campaigns.runner import format_duration

STRIP_DURATION_S = 240.0
# The Okabe-Ito palette, which is safe for most colour-blind readers.
_CATEGORY_COLOURS = {
    "leader killed": "#D55E00",
    "killed or paused": "#E69F00",
    "network": "#56B4E9",
    "disk": "#CC79A7",
    "members, restarts, leadership transfer": "#009E73",
}
_THROUGHPUT_COLOUR = "#404040"
_P50_COLOUR = "#0072B2"
_P99_COLOUR = "#B03A2E"


def fault_category(kind: str) -> str:
    if kind == "kill the leader":
        return "leader killed"
    if kind.startswith(("kill", "pause")):
        return "killed or paused"
    if "disk" in kind:
        return "disk"
    if kind.startswith(("rolling", "transfer", "a node", "a dead node", "several nodes", "the cluster")):
        return "members, restarts, leadership transfer"
    return "network"


def draw(report: Statistics, subject: str, path: Path) -> None:
    strip_count = max(1, math.ceil(report.lasted_s / STRIP_DURATION_S))
    length_s = max(report.lasted_s, 1.0) / strip_count
    figure = Figure(figsize=(18, 1.2 + 3.6 * strip_count), layout="constrained")
    heights = [height for _ in range(strip_count) for height in (1.4, 1.0)]
    axes: Any = figure.subplots(2 * strip_count, 1, squeeze=False, gridspec_kw={"height_ratios": heights})
    # Queued requests complete in a burst after an outage. Exclude those peaks, or they would flatten the rest.
    rates = sorted(report.throughput.per_second)
    top = 1.6 * max(rates[int(0.98 * (len(rates) - 1))] if rates else 0.0, 10.0)
    for number in range(strip_count):
        start = number * length_s
        throughput_axis = axes[2 * number, 0]
        latency_axis = axes[2 * number + 1, 0]
        _draw_throughput(throughput_axis, report, start, length_s, top)
        _draw_latency(latency_axis, report, start, length_s)
        for axis in (throughput_axis, latency_axis):
            axis.set_xlim(start, start + length_s)
            axis.margins(x=0)
            axis.spines[["top", "right"]].set_visible(False)
            axis.xaxis.set_major_locator(matplotlib.ticker.MultipleLocator(_tick_interval_s(length_s)))
        throughput_axis.tick_params(labelbottom=False)
        latency_axis.xaxis.set_major_formatter(lambda value, _: format_duration(value))
        _draw_faults(throughput_axis, latency_axis, report.spans, start, start + length_s, top)
    axes[-1, 0].set_xlabel("minutes since the start of the campaign")
    figure.suptitle(f"kvstore under faults: {subject}, {len(report.spans)} faults", fontsize=14, fontweight="bold")
    lines = [
        Patch(color=_THROUGHPUT_COLOUR, label="acknowledged operations per second (100 ms windows)"),
        Patch(color=_P50_COLOUR, label="latency p50 (1 s windows)"),
        Patch(color=_P99_COLOUR, label="latency p99"),
    ]
    bands = [Patch(color=colour, alpha=0.45, label=category) for category, colour in _CATEGORY_COLOURS.items()]
    figure.legend(handles=[*lines, *bands], loc="outside lower center", ncols=4, frameon=False, fontsize=10)
    figure.savefig(path)


def _draw_throughput(axis: Any, report: Statistics, start: float, length_s: float, top: float) -> None:
    values = report.throughput.per_second[
        int(start / THROUGHPUT_WINDOW_S) : math.ceil((start + length_s) / THROUGHPUT_WINDOW_S)
    ]
    timestamps = [start + (i + 0.5) * THROUGHPUT_WINDOW_S for i in range(len(values))]
    axis.fill_between(timestamps, values, step="mid", color=_THROUGHPUT_COLOUR, alpha=0.25, linewidth=0)
    axis.step(timestamps, values, where="mid", color=_THROUGHPUT_COLOUR, linewidth=0.6)
    axis.set_ylim(0, top)
    axis.set_ylabel("ops/s")


def _draw_latency(axis: Any, report: Statistics, start: float, length_s: float) -> None:
    window = slice(int(start / LATENCY_WINDOW_S), math.ceil((start + length_s) / LATENCY_WINDOW_S))
    for series, colour in ((report.latency.p50_ms, _P50_COLOUR), (report.latency.p99_ms, _P99_COLOUR)):
        values = [math.nan if value is None else value for value in series[window]]
        timestamps = [start + (i + 0.5) * LATENCY_WINDOW_S for i in range(len(values))]
        axis.plot(timestamps, values, color=colour, linewidth=1.2)
    axis.set_yscale("log")
    axis.set_ylim(0.5, 20_000)
    axis.set_yticks([1, 10, 100, 1000, 10_000], ["1 ms", "10 ms", "100 ms", "1 s", "10 s"])
    axis.minorticks_off()
    axis.grid(axis="y", color="#dddddd", linewidth=0.6)


def _draw_faults(
    throughput_axis: Any, latency_axis: Any, spans: list[FaultSpan], start: float, end: float, top: float
) -> None:
    last_label_x = -math.inf
    row = 0
    for span in spans:
        if span.struck_at >= end or span.ended_at < start:
            continue
        colour = _CATEGORY_COLOURS[fault_category(span.kind)]
        # Wide enough to be visible.
        left, right = span.struck_at, max(span.ended_at, span.struck_at + 0.3)
        for axis in (throughput_axis, latency_axis):
            axis.axvspan(left, right, color=colour, alpha=0.30, linewidth=0)
        if left >= start:
            # Stagger labels that would overlap.
            row = 1 - row if left - last_label_x < 0.012 * (end - start) else 0
            last_label_x = left
            y = top * (1.0 + 0.07 * row)
            throughput_axis.text(
                left, y, str(span.number), fontsize=7, color="#222222", ha="left", va="bottom", clip_on=False
            )


def _tick_interval_s(length_s: float) -> float:
    return next(step for step in (1, 2, 5, 10, 15, 30, 60) if length_s / step <= 25)
