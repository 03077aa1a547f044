"""`python -m bench report`: run `core`, `visit` and `sale`, and build a report from their JSON files."""

from __future__ import annotations

import argparse
import os
import shutil
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from bench.commands import core, sale, tables, visit
from bench.commands.tables import Summary
from bench.common import markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.markdown import number
from bench.common.results import ROUNDS_MIN, BenchError, merge_rounds, write_json
from bench.peers import postgres_server
from bench.store import clients


class _Needs(NamedTuple):
    programs: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()


_OUR_NEEDS = _Needs(programs=("caddy",), modules=("matplotlib",))
_POSTGRES = ("initdb", "postgres", "psql")
_PEERS = {
    "etcd": _Needs(programs=("etcd", "etcdctl")),
    "fastapi": _Needs(programs=(*_POSTGRES, "pg_basebackup"), modules=("asyncpg", "fastapi", "httptools", "uvicorn")),
    "oscar": _Needs(programs=(*_POSTGRES, "redis-server"), modules=("gunicorn", "oscar", "psycopg", "redis", "sorl")),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Measure the store, visits and paid sales against other systems (the peers), and write a report with plots. "
        "This is slow, and requires `make bench-deps`."
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="one round with short windows")
    add(
        "--peers",
        type=subset_of(_PEERS),
        default=",".join(_PEERS),
        help="systems to compare with, or none (default: %(default)s)",
    )
    add("--rounds", type=between(1, 100), help="rounds per system (default: 5, or 1 with --quick)")
    add("--window", type=between(1, 60), help="seconds per measurement (default: 10, or 2 with --quick)")
    add("--replay", type=Path, metavar="FILE", help="also replay the orders in this CSV file, with tax and documents")
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--out", type=Path, default=Path("build/bench"), help="directory for the report (default: %(default)s)")
    add("--from-json", type=Path, metavar="DIRECTORY", help="build the report from existing JSON files")
    add("--docs", action="store_true", help="with --from-json, update the tables in README.md and performance.md")


def run(options: argparse.Namespace, console: Console) -> int:
    if options.docs and options.from_json is None:
        raise BenchError("--docs needs --from-json, with the results of the commands in docs/store/performance.md")
    options.out.mkdir(parents=True, exist_ok=True)
    if options.from_json is None:
        _check_installed(options.peers)
        _measure(options, console)
    summary = tables.read(options.from_json or options.out)
    page = options.out / "report.md"
    page.write_text("\n\n".join(_paragraphs(summary, options.out)) + "\n", encoding="utf-8")
    console.out(f"\n{tables.overview(summary)}\n\nopen {page}", highlight=False)
    if options.docs:
        for file, name, table in list(tables.published_tables(summary)):  # check all before changing any
            file.write_text(tables.with_table(file.read_text(encoding="utf-8"), name, table), encoding="utf-8")
            console.print(f"updated the '{name}' table in {file.name}", highlight=False)
    return 0


def _check_installed(peers: Sequence[str]) -> None:
    """Raise a BenchError that names every missing program and package, because the run may need one only at its end."""
    needs = [_OUR_NEEDS, *(_PEERS[peer] for peer in peers)]
    path = os.pathsep.join([*os.get_exec_path(), *postgres_server.program_directories()])
    programs = {program for need in needs for program in need.programs if not shutil.which(program, path=path)}
    packages = {module for need in needs for module in need.modules if not find_spec(module)}
    if "etcd" in peers:
        packages |= {style.etcd_library for style in clients.STYLES if not style.etcd_python.exists()}
    missing = {"programs": programs, "Python packages": packages}
    if lines := [f"  {kind}: {', '.join(sorted(names))}\n" for kind, names in missing.items() if names]:
        raise BenchError(
            f"the comparison needs software that is not installed:\n{''.join(lines)}"
            "Install it with `make bench-deps`, or run `make bench` for rough figures without it"
        )


def _measure(options: argparse.Namespace, console: Console) -> None:
    """Run each benchmark and save its results immediately, so that a later failure does not lose them."""
    files = {name: options.out / f"{name}.json" for name in ("core", *tables.SHOPS)}
    for file in files.values():
        file.unlink(missing_ok=True)  # a failure must not leave a mix of old and new results
    window_s = options.window or (2 if options.quick else 10)
    core_options = core.Options(
        peers=("etcd",) if "etcd" in options.peers else (),
        rounds=options.rounds or (1 if options.quick else ROUNDS_MIN),
        window_s=window_s,
        warmup_s=1.0 if options.quick else 2.0,
        scratch=options.scratch,
    )
    write_json(files["core"], core.run(core_options, console), console)
    rounds = f"--rounds={core_options.rounds}"
    sale_peers = "fastapi,fastapi-replicated" if "fastapi" in options.peers else "none"
    shops = {
        "visit": (visit, [rounds, "--cache=on,off", f"--peers={'oscar' if 'oscar' in options.peers else 'none'}"]),
        "sale-whole": (sale, [rounds]),
        "sale-bare": (sale, [rounds, "--bare", f"--peers={sale_peers}"]),
    }
    if options.replay:
        shops["sale-real"] = (sale, [f"--replay={options.replay}"])
    for name, (command, arguments) in shops.items():
        parser = argparse.ArgumentParser()
        command.add_arguments(parser)
        command_options = parser.parse_args(arguments)
        vars(command_options).update(window=window_s, scratch=options.scratch, json=files[name])
        command.run(command_options, console)


def _paragraphs(summary: Summary, out: Path) -> Iterator[str]:
    """Yield the report's paragraphs, and save its plots in `out`."""
    from bench.commands import plots  # matplotlib is slow to import, and most commands do not need it

    merged = merge_rounds(summary.store.measurements)
    yield "# Benchmark report"
    yield tables.overview(summary)
    yield "`bench/README.md` explains each figure."
    sections = [
        ("Throughput by number of connections", "throughput.svg", plots.throughput(merged)),
        ("CPU time per operation", "cpu.svg", plots.cpu_time(merged)),
    ]
    for title, file, figure in sections:
        figure.savefig(out / file)
        yield f"## {title}\n\n![{title}]({file})"
    yield "## All measurements\n\nEach row shows the round with the median throughput."
    yield markdown.table(
        ("workload", "connections x in flight", "system", "per second", "p50 ms", "p99 ms", "p99.9 ms", "CPU µs"),
        [
            (
                result.workload,
                f"{result.connections} x {result.pipeline}",
                result.system,
                *map(number, (result.per_second, result.p50_ms, result.p99_ms, result.p999_ms)),
                ", ".join(f"{role} {number(used)}" for role, used in result.cpu_us_per_op.items()),
            )
            for result in sorted(merged, key=lambda result: (result.workload, result.pipeline, result.connections))
        ],
    )
