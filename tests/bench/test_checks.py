"""Tests for the checks that fail a benchmark, such as when the shop loses or duplicates an order."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from bench.commands import report, sale, tables
from bench.commands.compare import Comparison
from bench.common.results import ROUNDS_MIN, BenchError, Measurement
from bench.failover.trial import Fault
from bench.peers import etcd
from bench.peers.web import sale as web_sale
from bench.sale.measure import describe_retries
from bench.sale.shop import check_counts
from services.admin.audit.run import Report

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "discrepancy", [{"paid": 49}, {"orders": 51}, {"charges on the books": 51}, {"jobs due": 52}, {"jobs parked": 1}]
)
def test_unpaid_order_or_leftover_work_fails_despite_clean_audit(discrepancy: dict[str, int]) -> None:
    def check(counts: dict[str, int]) -> None:
        check_counts(Report(1, True, 71, counts, {}, [], True, 0, 1, 0.0), counts["paid"], sales=50)

    consistent = {"paid": 50, "orders": 50, "charges on the books": 50, "jobs due": 2, "jobs parked": 0}
    check(consistent)
    with pytest.raises(BenchError, match="the buyers saw 50 sales"):
        check(consistent | discrepancy)


def test_published_ratio_needs_five_rounds_and_shows_its_range() -> None:
    def ratios(rounds: int) -> list[str]:
        rates = {"ours, cache on": [80, 90, 100, 110, 60], "peer, cache on": [10, 10, 10, 10, 5]}
        rates |= {"ours, cache off": [2] * 5, "peer, cache off": [4, 4, 4, 1, 6]}
        measurements = [
            Measurement(
                system=system, workload="", connections=1, seconds=1, operations=1, per_second=rate,
                cpu_us_per_op={"leader": 1} if system.startswith("ours") else {},
            )
            for system, system_rates in rates.items()
            for rate in system_rates[:rounds]
        ]  # fmt: skip
        run = Comparison(machine=Mock(), command="", measurements=measurements)
        return [row[3] for row in tables._shop_rows("visits", run, ROUNDS_MIN)]

    assert ratios(5) == ["10.0 (8.00 to 12.0) times as fast", "**2.00 (0.50 to 3.00) times slower**"]
    with pytest.raises(BenchError, match="--rounds 5"):
        ratios(4)


def test_readme_shows_medians_both_etcd_setups_and_replicated_postgresql() -> None:
    def rounds(system: str, middle: int, *points: tuple[str, int]) -> list[Measurement]:
        return [
            Measurement(
                system=system, workload=workload, connections=connections, seconds=1, operations=1, per_second=rate,
                p99_ms=rate / 10,
            )
            for workload, connections in points or [("sale", 1)]
            for rate in (1, 2, middle, 5000, 6000)
        ]  # fmt: skip

    points = ("put", 1), ("put", 256), ("get", 64)
    store = Mock(measurements=rounds(report.OURS, 200, *points) + rounds(etcd.SYSTEM, 300, *points))
    single, replicated = (name for name, _ in web_sale.SYSTEMS.values())
    sales = Mock(measurements=rounds(sale.OURS, 400) + rounds(replicated, 500) + rounds(single, 600))
    pauses_s = {"kvstore": 1, "shop": 1.5, "etcd": 3, "etcd-tuned": 2, "patroni": 20}
    outcomes = {system: {Fault.FREEZE: [Mock(pause_s=pause_s, slowest_s=6)]} for system, pause_s in pauses_s.items()}
    summary = tables.Summary(store=store, shops={"sale-whole": sales, "sale-bare": sales})
    table = tables._format_highlights(summary, Mock(outcomes=outcomes, versions={"etcd": "etcd 3.4"}))
    page = " ".join(tables.with_table(tables.README.read_text(encoding="utf-8"), "figures", table).split())
    assert "| 1.00 s | etcd: 3.00 s, tuned 2.00 s; PostgreSQL with Patroni: 20.0 s |" in page
    assert "| 1.50 s; slowest purchase 6.00 s |" in page
    assert "| put, 256 connections | 200/s, p99 20.0 ms | etcd: 300/s, p99 30.0 ms |" in page
    assert "without them | 400/s | FastAPI + asyncpg + PostgreSQL (3 nodes): 500/s |" in page


@pytest.mark.parametrize(("version", "is_outdated"), [("3.4.23", True), ("3.5.0", False), ("3.10.1", False)])
def test_outdated_etcd_gets_a_warning(version: str, is_outdated: bool) -> None:
    assert bool(etcd.version_warning(f"etcd {version}")) is is_outdated


@pytest.mark.parametrize(
    ("commit", "sales_commit", "cores", "store_etcd", "failover_etcd", "message"),
    [
        ("a", "b", 2, "etcd 3.5.30", "etcd 3.5.30", "different commits"),
        ("a-dirty", "a-dirty", 2, "etcd 3.5.30", "etcd 3.5.30", "uncommitted changes"),
        ("a", "a", 4, "etcd 3.5.30", "etcd 3.5.30", "different machines"),
        ("a", "a", 2, "etcd 3.4.23", "etcd 3.5.30", "different versions of etcd"),
        ("a", "a", 2, "etcd 3.4.23", "etcd 3.4.23", "flatters kvstore"),
        ("a", "a", 2, "etcd 3.5.30", "etcd 3.5.30", "'failover of kvstore' has 19 rounds"),
    ],
)
def test_misleading_results_are_not_published(
    commit: str, sales_commit: str, cores: int, store_etcd: str, failover_etcd: str, message: str
) -> None:
    machine = Mock(cpu="Xeon", cores=2)
    store = Mock(commit=commit, machine=machine, etcd_version=store_etcd)
    sales = Mock(commit=sales_commit, machine=Mock(cpu="Xeon", cores=cores))
    outcomes = {"kvstore": {Fault.FREEZE: [Mock()] * 19}}
    failovers = Mock(commit=commit, machine=machine, versions={"etcd": failover_etcd}, outcomes=outcomes)
    shops: dict[str, Comparison] = {"sale-whole": sales, "sale-bare": sales}
    with pytest.raises(BenchError, match=message):
        list(tables.published_tables(tables.Summary(store=store, slow_disk=store, failover=failovers, shops=shops)))


def test_retries_distinguish_admission_control_from_failures() -> None:
    assert describe_retries({}, webhooks=0) == "retried nothing"
    assert describe_retries({"overloaded": 1352, "store_unavailable": 2}, webhooks=3) == (
        "retried 1,352 requests that the shop's admission control deferred (normal at full load), "
        "2 requests that failed with store_unavailable, 3 webhooks"
    )


def test_failover_caption_identifies_our_code_only_by_its_commit() -> None:
    versions = {"kvstore": "kvstore 3.5.0", "etcd": "etcd 3.5.30", "etcd-tuned": "etcd 3.5.30"}
    table = tables._format_failover(Mock(commit="abc", versions=versions, outcomes={}))
    assert table.startswith("Commit abc, against etcd 3.5.30.\n")
