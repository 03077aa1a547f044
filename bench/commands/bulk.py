"""`python -m bench bulk`: the time and peak memory of `kvstore import` and `kvstore export`."""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

from rich.console import Console

from bench.common import markdown
from bench.common.arguments import between
from bench.common.cluster import MeasuredCluster
from bench.common.results import BenchError

_TIME = "/usr/bin/time"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Import and export records, with three nodes and with an embedded store. Needs GNU time."
    add("--records", type=between(1, 10_000_000), default=200_000, help="number of records (default: %(default)s)")
    add("--value-bytes", type=between(20, 1_000_000), default=100, help="size of each value (default: %(default)s)")


def run(options: argparse.Namespace, console: Console) -> int:
    if not os.path.exists(_TIME):
        raise BenchError(f"{_TIME} is missing: install GNU time")
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory:
        file = Path(directory, "records.jsonl")
        _write_file(file, options.records, options.value_bytes)
        with tempfile.TemporaryDirectory(dir=directory) as data, MeasuredCluster(Path(data)) as cluster:
            rows = _round_trip("cluster", ["--endpoints", cluster.url], file, options.records, console)
        rows += _round_trip("embedded", ["--data-dir", f"{directory}/store"], file, options.records, console)
    title = f"{options.records:,} values of {options.value_bytes:,} bytes"
    console.out(markdown.table((title, "seconds", "CPU seconds", "peak memory, MB"), rows), highlight=False)
    return 0


def _write_file(file: Path, records: int, value_bytes: int) -> None:
    rng = random.Random(1)
    with file.open("w") as output:
        for number in range(records):
            text = rng.randbytes(value_bytes).hex()[: value_bytes - len('{"text":""}')]
            output.write(f'{{"key":"(\\"bulk\\", {number})","value":{{"text":"{text}"}}}}\n')


def _round_trip(name: str, target: list[str], file: Path, records: int, console: Console) -> list[tuple[str, ...]]:
    """Import `file` and export it again, and return a table row for each step."""
    exported = file.with_name("exported.jsonl")
    rows: list[tuple[str, ...]] = []
    for arguments in (["import", str(file)], ["export", "", str(exported), "--force"]):
        step = f"{arguments[0]}, {name}"
        command = [_TIME, "--format", "%e %U %S %M", sys.executable, "-m", "kvstore.cli.main", *arguments, *target]
        environment = os.environ | {"KVSTORE_CLUSTER_FILE": "none"}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if result.returncode or f"{records:,}" not in (result.stdout + result.stderr).split():
            raise BenchError(f"{step} failed: {result.stdout}{result.stderr[-1000:]}")
        elapsed_s, user_s, system_s, peak_kib = map(float, result.stderr.split()[-4:])
        rows.append((step, f"{elapsed_s:.1f}", f"{user_s + system_s:.1f}", f"{peak_kib * 1024 / 1e6:.0f}"))
        console.out(": ".join(rows[-1][:2]), "s", highlight=False)
    return rows
