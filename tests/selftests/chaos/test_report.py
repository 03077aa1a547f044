"""Tests the figures and the report with invented data."""

from __future__ import annotations

import xml.etree.ElementTree as ElementTree
from pathlib import Path

import msgspec
import pytest

from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.meter import Kind, Span, by_kind, latency, longest_gap, slowest, throughput
from tests.campaigns.chaos.report import Statistics
from tests.campaigns.chaos.schedule import ROUND

# An acknowledgement every tenth of a second, except for an outage from 10 to 12.
ACKNOWLEDGED = [at / 10 for at in range(101)] + [12 + at / 10 for at in range(100)]


@pytest.mark.parametrize(
    ("begin", "end", "gap_s"),
    [
        (0.0, 9.0, 0.1),
        (9.95, 10.0, 0.1),
        (5.0, 15.0, 2.0),
        (10.5, 11.0, 2.0),  # the span lies within the gap, and clients saw the whole gap
        (12.05, 14.0, 0.1),
        (21.0, 25.0, 3.1),  # no acknowledgement came after it
        (-3.0, 5.0, 3.0),
    ],
)
def test_the_longest_gap_that_overlaps_a_span(begin: float, end: float, gap_s: float) -> None:
    assert longest_gap(ACKNOWLEDGED, begin, end) == pytest.approx(gap_s, abs=0.11)


def test_without_any_acknowledgement_the_whole_span_is_a_gap() -> None:
    assert longest_gap([], 3.0, 5.0) == 2.0


def spans(kind: str, *unavailable_s: float) -> list[Span]:
    return [
        Span(number, kind, "n1", 10.0 * number, 10.0 * number + 2, 10.0 * number + 4, gap_s, 2 * gap_s)
        for number, gap_s in enumerate(unavailable_s, start=1)
    ]


def test_median_p95_and_longest_by_kind() -> None:
    found = by_kind([*spans("b", 5.0), *spans("a", *(number / 100 for number in range(100, 0, -1)))])
    assert found == [Kind("a", 100, 0.5, 0.95, 1.0, 2.0), Kind("b", 1, 5.0, 5.0, 5.0, 10.0)]


def test_the_slowest_operation_that_ended_in_a_span() -> None:
    assert slowest([1.0, 2.0, 3.0, 4.0], [0.9, 0.1, 0.3, 0.8], 1.5, 3.0) == 0.3
    assert slowest([1.0, 2.0], [0.9, 0.1], 2.5, 3.0) == 0.0


def test_throughput_and_latency_by_window() -> None:
    acknowledged_at = [0.01, 0.02, 0.15, 1.95]
    assert throughput(acknowledged_at, 0.35).per_second == [20.0, 10.0, 0.0, 0.0]
    found = latency(acknowledged_at, [0.001, 0.002, 0.003, 0.5], 3.0)
    assert found.p50_ms == [2.0, 500.0, None]
    assert found.p99_ms == [3.0, 500.0, None]


def finished(out: Path, lasted_s: float = 500.0) -> Chaos:
    chaos = Chaos.parse(Options, ["--minutes", "2", "--seed", "7", "--out", str(out)])
    chaos.spans = [*spans("kill the leader", 0.2, 0.4, 0.3), *spans("isolate the leader", 1.0)]
    chaos.judged, chaos.digest, chaos.lasted_s = {"ledger": 1, "bank": 4}, "0123456789abcdef0123", lasted_s
    for at in range(int(10 * lasted_s)):
        chaos.meter.operation(at / 10, at / 10 + 0.002)
    return chaos


def test_the_report_has_promises_measurements_and_the_command(tmp_path: Path) -> None:
    text = finished(tmp_path).markdown()
    assert "All is well." in text
    assert "python -m tests.campaigns.chaos --minutes 2 --seed 7" in text
    assert "| kill the leader | 3 | 0.30 | 0.40 | 0.40 | 0.80 |" in text
    assert "| at least 3 leader kills | 3 | yes |" in text
    assert "| histories of `bank` hold | 4 judged | yes |" in text
    assert "| 2 | 0:20 | kill the leader | n1 | 2.0 s | after 2.0 s | 0.40 s |" in text


def test_a_report_begins_with_the_violations(tmp_path: Path) -> None:
    failed = finished(tmp_path)
    failed.found("replicas are equal", "they are not")
    failed.digest = ""
    text = failed.markdown()
    assert "FAILED: 1 violations" in text
    assert text.index("replicas are equal: they are not") < text.index("## Promises")
    assert "| replicas equal at the end | not compared | **no** |" in text


@pytest.mark.parametrize("lasted_s", [3.0, 500.0])
def test_a_written_report_can_be_read_again_and_has_an_image(lasted_s: float, tmp_path: Path) -> None:
    chaos = finished(tmp_path, lasted_s)
    chaos.write_report()
    written = msgspec.json.decode((tmp_path / "report.json").read_bytes())
    assert msgspec.convert(written["statistics"], Statistics) == chaos.statistics()
    assert (tmp_path / "report.md").read_text() == chaos.markdown()
    image = (tmp_path / "chaos.svg").read_text()
    ElementTree.fromstring(image)
    assert "kvstore under faults" in image


def test_every_kind_of_fault_has_a_colour() -> None:
    from tests.campaigns.chaos.plot import (
        sort_of,  # matplotlib is slow to import, and each worker of pytest reads this file
    )

    sorts = {sort_of(entry.fault.kind) for entry in ROUND}
    assert sorts == {"leader killed", "killed or paused", "network", "disk", "members, restarts, leadership transfer"}
