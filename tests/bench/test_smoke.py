"""Runs each command of `python -m bench` at its smallest size, and checks that it measures something.

The figures only have to be positive, because their size depends on the machine.
"""

from __future__ import annotations

import functools
import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from bench.common.results import BenchError
from bench.rig.process import Process, python
from bench.scale_out.quota import Quota
from tests.support.skips import needs_git

pytestmark = pytest.mark.slow

_TIMEOUT_S = 600.0  # shorter than the time limit of a test, so that a hanging command is reported with its output
_MINIMAL_OPTIONS = {
    "core": "--quick --brief --peers none --keys 50 --window 0.5",
    "sale": "--buyers 4 --window 0.5",
    "visit": "--products 10 --visitors 4 --window 0.5",
    "crowd": "--scenarios scarce:5,sign-ins:1,crawler:1 --capacity 2 --arrivals 1 --typing 0 --patience 120 --units 3 "
    "--products 10 --page-processes 2 --bots 1 --api-bots 1 --tls",
    "scale-out": "--up-to 2 --share 0.5 --products 10 --bare --window 0.5",
    "compare": "HEAD --workloads put --peers none --window 1",
}

Results = Callable[[str], Path]


def run_bench(directory: Path, arguments: str, **variables: str) -> str:
    """Run `python -m bench` with all its files in `directory`, assert that it succeeds, and return its output."""
    # pytest-benchmark disables timing if it detects an xdist worker.
    environment = {"TMPDIR": str(directory), "PYTEST_XDIST_WORKER": None, **variables}
    command = python("bench", *arguments.split())
    process = Process(directory / "bench.log", command, environment=environment, directory=directory).start()
    try:
        assert process.reap(_TIMEOUT_S) == 0, process.describe()
    finally:
        process.stop()  # on SIGTERM, the command stops the servers that it started
    return process.log()


def needs(*programs: str) -> pytest.MarkDecorator:
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"{', '.join(missing)} not installed: run make bench-deps")


def needs_cgroups() -> pytest.MarkDecorator:
    try:
        Quota(0.5)
    except (BenchError, OSError) as error:
        return pytest.mark.skipif(True, reason=f"cannot limit CPU time, and `make bench-deps` does not help: {error}")
    return pytest.mark.skipif(False, reason="")


def read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """Return a function that runs a command and returns its JSON file. Each runs once, so `report` reuses the files."""

    @functools.cache
    def run(command: str) -> Path:
        directory = tmp_path_factory.mktemp(command)
        run_bench(directory, f"{command} {_MINIMAL_OPTIONS[command]} --rounds 1 --json results.json")
        return directory / "results.json"

    return run


@pytest.mark.parametrize(
    "command",
    [
        "core",
        "sale",
        pytest.param("visit", marks=needs("caddy")),
        pytest.param("scale-out", marks=needs_cgroups()),
        pytest.param("compare", marks=needs_git),
    ],
)
def test_throughput_is_measured(results: Results, command: str) -> None:
    rates = [measurement["per_second"] for measurement in read_json(results(command))["measurements"]]
    assert min(rates, default=0) > 0


@needs("strace")
def test_sync_delay_reaches_the_nodes(tmp_path: Path) -> None:
    options = f"{_MINIMAL_OPTIONS['core']} --workloads put --sync-delay 20 --window 2 --rounds 1"
    run_bench(tmp_path, f"core {options} --json results.json")
    assert min(measurement["p50_ms"] for measurement in read_json(tmp_path / "results.json")["measurements"]) > 20


@needs_cgroups()
def test_leader_is_measured_under_each_workload(tmp_path: Path) -> None:
    run_bench(tmp_path, "scale-out --leader --share 0.5 --products 10 --window 0.5 --rounds 1 --json results.json")
    (samples,) = read_json(tmp_path / "results.json")["rounds"]["working tree"]
    assert [sample["total"]["leader_s"] > 0 for sample in samples.values()] == [True] * 4


@needs("caddy")
def test_crowd_counts_buyers_and_other_visitors(results: Results) -> None:
    scarce, *mixed_traffic = (result["figures"] for result in read_json(results("crowd"))["results"])
    assert (scarce["buyers"], scarce["buyers confirmed"], scarce["buyers who gave up"]) == (12, 3, 0)
    assert (scarce["images and stylesheets loaded"], scarce["images and stylesheets that failed"]) == (10 * 6, 0)
    assert scarce["**charged without confirmation**"] == 0
    assert [(figures["buyers confirmed"], figures["of these, served"]) for figures in mixed_traffic] == [(1, 2), (1, 2)]
    assert (results("crowd").parent / "build/bench/crowd.png").exists()


@needs("caddy")
def test_bots_buy_if_there_is_enough_stock(tmp_path: Path) -> None:
    options = f"{_MINIMAL_OPTIONS['crowd']} --scenarios scarce:1 --units 100"
    run_bench(tmp_path, f"crowd {options} --json results.json")
    (result,) = read_json(tmp_path / "results.json")["results"]
    assert (result["figures"]["bots' wins"], result["figures"]["API bots' wins"]) == (1, 1)


@needs("cc", "redis-server", "redis-cli")
def test_redis_measures_the_gateway_and_redis(tmp_path: Path) -> None:
    output = run_bench(tmp_path, "redis --tests incr --connections 4 --rounds 1 --window 0.5")
    assert len(re.findall(r" [1-9][\d,]*/s ", output)) == 2, output


def test_catalogue_measures_a_restart_and_each_page(tmp_path: Path) -> None:
    output = run_bench(tmp_path, "catalogue --products 10 --idle 0.5")
    assert all(row in output for row in ("| home page available", "| /staff/export", "| all")), output


def test_import_measures_both_formats(tmp_path: Path) -> None:
    output = run_bench(tmp_path, "import --rows 20 --rounds 1")
    assert all(row in output for row in ("| CSV", "| workbook")), output


@needs("time")
def test_bulk_measures_both_directions_with_both_stores(tmp_path: Path) -> None:
    output = run_bench(tmp_path, "bulk --records 1000")
    for store in ("cluster", "embedded"):
        assert f"| import, {store} " in output
        assert f"| export, {store} " in output


def test_features_times_the_embedded_store_and_sqlite(tmp_path: Path) -> None:
    options = "--only ^embedded.blocking:.(get|put|read.*)$ --scale 0.01 --window 0.001 --rounds 1"
    output = run_bench(tmp_path, f"features {options} --json results.json")
    timings = read_json(tmp_path / "results.json")["timings"]
    assert len(timings) == 3
    for name, timing in timings.items():
        assert min(*timing["ours_s"], *timing["theirs_s"]) > 0
        assert f"| {name} " in output


def test_micro_times_a_function(tmp_path: Path) -> None:
    # `make test-integration` runs all of bench/micro, but without timing.
    run_bench(
        tmp_path, "micro -k test_decode_put -p no:cacheprovider --benchmark-max-time=0.01 --benchmark-json=micro.json"
    )
    (benchmark,) = read_json(tmp_path / "micro.json")["benchmarks"]
    assert benchmark["stats"]["ops"] > 0


def test_rough_run_needs_no_program_and_leaves_nothing_to_publish(tmp_path: Path) -> None:
    output = run_bench(tmp_path, "rough --window 0.5", PATH=str(tmp_path))
    page = (tmp_path / "build/bench/rough/report.md").read_text(encoding="utf-8")
    for text in (output, page):
        assert all(part in text for part in ("| put", "| get", "| paid sales", "| lost machine", "are rough")), text
    files = {file.name for file in (tmp_path / "build").rglob("*") if file.is_file()}
    assert files == {"report.md", "failover.png"}


@needs("caddy")
def test_report_presents_the_results_of_other_commands(results: Results, tmp_path: Path) -> None:
    # Without `--from-json`, it would repeat these commands at sizes that take several minutes.
    for command, name in {"core": "core", "visit": "visit", "sale": "sale-whole"}.items():
        shutil.copy(results(command), tmp_path / f"{name}.json")
    run_bench(tmp_path, "report --from-json . --out .")
    page = (tmp_path / "report.md").read_text(encoding="utf-8")
    for row in (
        "visits",
        "whole sales",
        "put, 256",
        "get, 1 connection, during",
        "get, 64 asyncio",
        "put, one blocking",
    ):
        (rate,) = re.findall(rf"^\| \**{row}[^|]*\| +([\d,.]+)/s", page, re.MULTILINE)
        assert float(rate.replace(",", "")) > 0
    assert {plot.name for plot in tmp_path.glob("*.svg")} == {"throughput.svg", "cpu.svg"}
