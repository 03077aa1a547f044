from __future__ import annotations

import argparse
import sys
from pathlib import Path

from rich.console import Console

from bench import micro
from bench.commands import (
    bulk,
    catalogue,
    compare,
    core,
    crowd,
    failover,
    features,
    imports,
    indexes,
    once,
    redis_gateway,
    rough,
    sale,
    scale_out,
    summary,
    visit,
)
from bench.commands.core import Options
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.exits import exit_code
from bench.common.results import ROUNDS_MIN, Report
from bench.store.workloads import Kind


def main() -> int:
    """Run a benchmark and return the exit code, which is 2 if the run failed."""
    parser = argparse.ArgumentParser(prog="python -m bench", description="Benchmarks of kvstore; see bench/README.md.")
    commands = parser.add_subparsers(dest="command", required=True)
    core_parser = commands.add_parser("core", help="compare a three-node cluster with etcd")
    core_parser.add_argument("--quick", action="store_true", help="measure for 4 s instead of 10 s")
    core_parser.add_argument(
        "--peers", choices=("etcd", "none"), default="etcd", help="the store to compare with (default: %(default)s)"
    )
    core_parser.add_argument(
        "--brief", action="store_true", help="measure only the main workloads and connection counts"
    )
    core_parser.add_argument(
        "--workloads",
        type=subset_of(tuple(Kind)),
        default=",".join(Kind),
        help="comma-separated workloads (default: %(default)s)",
    )
    core_parser.add_argument("--rounds", type=int, default=ROUNDS_MIN, help="rounds per system (default: %(default)s)")
    core_parser.add_argument("--window", type=float, help="seconds per measurement")
    core_parser.add_argument("--keys", type=int, default=2000, help="number of keys (default: %(default)s)")
    core_parser.add_argument(
        "--generators", type=int, default=1, help="load generator processes (default: %(default)s)"
    )
    core_parser.add_argument(
        "--sync-delay",
        type=between(0, 50, float),  # with slower syncs, our leader may step down
        default=0.0,
        metavar="MS",
        help="add this many milliseconds to every sync of both stores, as on a cloud disk; needs strace",
    )
    core_parser.add_argument(
        "--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)"
    )
    core_parser.add_argument("--json", type=Path, help="also write all results to this file")
    redis_gateway.add_arguments(commands.add_parser("redis", help="compare the Redis gateway with a Redis server"))
    failover.add_arguments(commands.add_parser("failover", help="measure the pause in writes when the leader fails"))
    features.add_arguments(commands.add_parser("features", help="time each feature against etcd, SQLite or PostgreSQL"))
    sale.add_arguments(commands.add_parser("sale", help="measure paid sales per second and their CPU cost"))
    visit.add_arguments(commands.add_parser("visit", help="measure storefront visits per second and their CPU cost"))
    crowd.add_arguments(commands.add_parser("crowd", help="overload the shop with visitors, through its proxy"))
    catalogue.add_arguments(commands.add_parser("catalogue", help="measure a shop with 100,000 products"))
    imports.add_arguments(commands.add_parser("import", help="measure an import of 50,000 rows of products"))
    bulk.add_arguments(commands.add_parser("bulk", help="measure `kvstore import` and `kvstore export`"))
    indexes.add_arguments(commands.add_parser("indexes", help="measure the CPU time of inserts and of index pages"))
    once.add_arguments(commands.add_parser("once", help="measure what a once key adds to a transaction"))
    scale_out.add_arguments(
        commands.add_parser("scale-out", help="measure scaling over 1, 2 and 4 throttled processes")
    )
    compare.add_arguments(commands.add_parser("compare", help="compare the working tree with a commit"))
    summary.add_arguments(commands.add_parser("report", help="run core, visit and sale, and write a report with plots"))
    rough.add_arguments(commands.add_parser("rough", help="run core, failover and sale briefly, without peers"))
    commands.add_parser("micro", help="run the micro-benchmarks; other arguments are passed to pytest")
    options, extra_arguments = parser.parse_known_args()
    # Use a wide console when the output is redirected, so that tables are not wrapped.
    console = Console() if sys.stdout.isatty() else Console(width=180)
    if options.command == "micro":
        return exit_code(lambda: micro.run(extra_arguments), console)
    if extra_arguments:
        parser.error(f"unrecognized arguments: {' '.join(extra_arguments)}")
    handlers = {
        "redis": redis_gateway.run,
        "failover": failover.run,
        "features": features.run,
        "sale": sale.run,
        "visit": visit.run,
        "crowd": crowd.run,
        "catalogue": catalogue.run,
        "import": imports.run,
        "bulk": bulk.run,
        "indexes": indexes.run,
        "once": once.run,
        "scale-out": scale_out.run,
        "compare": compare.run,
        "report": summary.run,
        "rough": rough.run,
    }
    if options.command in handlers:
        return exit_code(lambda: handlers[options.command](options, console), console)
    try:
        core_options = Options(
            peers=() if options.peers == "none" else (options.peers,),
            rounds=options.rounds,
            is_brief=options.brief,
            window_s=options.window or (4.0 if options.quick else 10.0),
            warmup_s=1.0 if options.quick else 2.0,
            keys=options.keys,
            generators=options.generators,
            kinds=tuple(Kind(kind) for kind in options.workloads),
            sync_delay_ms=options.sync_delay,
            scratch=options.scratch,
            json=options.json,
        )
        if (
            min(core_options.rounds, core_options.keys, core_options.generators) < 1
            or not 0.5 <= core_options.window_s <= 600
        ):
            raise ValueError("--rounds, --keys and --generators must be at least 1, and --window between 0.5 and 600")
    except ValueError as error:
        parser.error(str(error))

    return exit_code(lambda: _success_code(core.run(core_options, console)), console)


def _success_code(_: Report) -> int:
    return 0


if __name__ == "__main__":
    sys.exit(main())
