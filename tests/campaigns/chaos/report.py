from __future__ import annotations

import msgspec

from bench.common.results import percentile
from tests.campaigns.chaos.meter import (
    FaultSpan,
    KindSummary,
    Latency,
    Meter,
    Throughput,
    latency,
    summarise_by_kind,
    throughput,
)
from tests.campaigns.runner import format_duration, table

PLOT_FILENAME = "chaos.svg"


class Statistics(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements that are written to `report.json`."""

    lasted_s: float
    kinds: list[KindSummary]
    acknowledged: int
    unknown: int
    unavailable: int
    refused: int
    per_second: float
    p50_ms: float
    p99_ms: float
    longest_calm_s: float
    longest_lag_s: float
    spans: list[FaultSpan]
    throughput: Throughput
    latency: Latency


def compute_statistics(
    meter: Meter, spans: list[FaultSpan], lasted_s: float, baseline_gap_s: float, lag_s: float
) -> Statistics:
    latencies = sorted(meter.latency_s)
    return Statistics(
        lasted_s=lasted_s,
        kinds=summarise_by_kind(spans),
        acknowledged=len(latencies),
        unknown=meter.unknown,
        unavailable=meter.unavailable,
        refused=meter.refused,
        per_second=len(latencies) / lasted_s if lasted_s else 0.0,
        p50_ms=1000 * percentile(latencies, 0.5) if latencies else 0.0,
        p99_ms=1000 * percentile(latencies, 0.99) if latencies else 0.0,
        longest_calm_s=baseline_gap_s,
        longest_lag_s=lag_s,
        spans=spans,
        throughput=throughput(meter.acknowledged_at, lasted_s),
        latency=latency(meter.acknowledged_at, meter.latency_s, lasted_s),
    )


def render_details(stats: Statistics) -> list[str]:
    kinds = [
        (k.name, k.count, *(f"{seconds:.2f}" for seconds in (k.median_s, k.p95_s, k.longest_s, k.slowest_s)))
        for k in stats.kinds
    ]
    faults = [
        (s.number, format_duration(s.struck_at), s.kind, s.note, f"{s.ended_at - s.struck_at:.1f} s",
         f"after {s.whole_at - s.ended_at:.1f} s", f"{s.unavailable_s:.2f} s")
        for s in stats.spans
    ]  # fmt: skip
    return [
        *table(
            "Unavailability by kind of fault",
            "fault | count | median | p95 | longest | slowest operation of any client",
            [*kinds, ("(no fault)", "", "", "", f"{stats.longest_calm_s:.2f}", "")],
            "All values are in seconds. Unavailability is the longest gap between the acknowledged writes of a "
            "client that writes continuously, from injection until all nodes have recovered. If a fault stops a "
            "majority or keeps clients from the leader, the gap is at least as long as the fault. The client process "
            f"itself stalled for up to {stats.longest_lag_s:.2f} s, which limits the precision of these figures.",
        ),
        "## Load",
        "",
        f"{stats.acknowledged} operations were acknowledged in {stats.lasted_s / 60:.1f} minutes "
        f"({stats.per_second:.0f} per second, latency p50 {stats.p50_ms:.1f} ms, p99 {stats.p99_ms:.0f} ms, including "
        f"faults). Another {stats.unknown} had an unknown outcome, {stats.unavailable} had no effect, and "
        f"{stats.refused} were rejected. Workers sleep between operations, so this is not the store's peak throughput.",
        "",
        f"![Throughput and latency over time, with the faults]({PLOT_FILENAME})",
        "",
        *table("Individual faults", "# | time | fault | target | duration | recovered | unavailable", faults),
    ]
