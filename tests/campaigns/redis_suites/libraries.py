"""Run Redis libraries against the gateway.

    python -m tests.campaigns.redis_suites.libraries --kill-every 10 rq celery

Most names are flows: a typical use of one library, in its own process (`flows/`). With `--kill-every`, the leader is
killed repeatedly, and each flow must keep working through a failover. The other names are:

- `books`: dozens of clients write concurrently, and no write may be lost or applied twice (`flows/books/`).
- `*-load`: a job queue under load, on its own cluster with three gateways (`load/`). No job may be lost, fail or run
  twice.
- `bullmq-speed`: compares BullMQ's speed on one gateway with its speed on Redis.
- `monitoring`: checks the output of `redis_exporter` and `redis-cli --stat` (`monitoring.py`).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import redis
from msgspec import Struct
from rich.console import Console

from bench.common.arguments import between
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from tests.campaigns.redis_suites.cluster import LeaderKiller, open_cluster
from tests.campaigns.redis_suites.flows import FLOWS
from tests.campaigns.redis_suites.load.queues import QUEUES
from tests.campaigns.redis_suites.load.runs import LogFunction, compare_with_redis, run_load_test
from tests.campaigns.redis_suites.monitoring import check_monitoring
from tests.campaigns.redis_suites.packages import NotInstalled, python_with_libraries

# Concurrent flows, each with its own database. More would starve the nodes on a small machine.
_CONCURRENCY = 4
_TAIL_LINES = 60
# Flows that must survive more than one leader kill.
_REQUIRED_KILLS = {"books": 5}
_SPEED_TEST = "bullmq-speed"
_NAMES = (*FLOWS, "monitoring", *QUEUES, _SPEED_TEST)


class Result(Struct, frozen=True):
    name: str
    passed: bool
    output: str


async def run_flow(python: Path, name: str, port: int, database: int, killer: LeaderKiller) -> Result:
    """Run one flow until it exits or has survived enough leader kills."""
    with redis.Redis(port=port, db=database) as client:
        await asyncio.to_thread(client.flushdb)
    process = await asyncio.create_subprocess_exec(
        python, "-m", "tests.campaigns.redis_suites.flows", name, str(port), "--database", str(database),
        cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, start_new_session=True,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    assert process.stdin is not None
    assert process.stdout is not None
    read_task = asyncio.create_task(process.stdout.read())
    exit_task = asyncio.create_task(process.wait())
    kills_task = asyncio.create_task(killer.wait_for_kills(_REQUIRED_KILLS.get(name, 1)))
    try:
        await asyncio.wait([exit_task, kills_task], return_when=asyncio.FIRST_COMPLETED)
        process.stdin.close()  # asks the flow to stop after its current round
        await asyncio.wait([exit_task], timeout=PATIENCE_S)
    finally:
        kills_task.cancel()
        with suppress(ProcessLookupError):  # already exited
            os.killpg(process.pid, signal.SIGKILL)  # includes any workers that the flow started
    output = (await read_task).decode(errors="replace").strip()
    return Result(name, await exit_task == 0, output)


async def run_flows(names: Sequence[str], kill_every_s: float, report: Callable[[Result], None]) -> int:
    """Run the flows on one cluster and report each result. Return the number of leader kills."""
    python = await asyncio.to_thread(python_with_libraries)
    pending = list(names)
    with tempfile.TemporaryDirectory(prefix="kvstore-libraries-") as path:
        async with open_cluster(Path(path), kill_every_s) as ((port,), killer):

            async def run_pending(database: int) -> None:
                while pending:
                    report(await run_flow(python, pending.pop(0), port, database, killer))

            await asyncio.gather(*(run_pending(database) for database in range(_CONCURRENCY)))
    return killer.count


async def run_standalone(name: str, options: argparse.Namespace, log: LogFunction) -> Result:
    """Run a check that needs its own cluster: monitoring, the speed comparison or a load test."""
    try:
        if name == "monitoring":
            return Result(name, *await check_monitoring())
        if name == _SPEED_TEST:
            return Result(name, *await compare_with_redis(options.jobs, options.rounds, log))
        return Result(name, *await run_load_test(QUEUES[name], options.jobs, options.kill_every, log))
    except NotInstalled as error:
        return Result(name, False, str(error))


async def run(names: Sequence[str], options: argparse.Namespace, console: Console) -> bool:
    task = asyncio.current_task()
    assert task is not None, "must run inside a task"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # cancellation kills the subprocesses
    results = list[Result]()

    def show(name: str, text: str, verdict: str = "") -> None:
        console.print(f"{verdict:6} {name:18}", text)

    def report(result: Result) -> None:
        results.append(result)
        lines = result.output.splitlines()
        tail = lines[-1:] if result.passed else ["", *lines[-_TAIL_LINES:]]
        show(result.name, "\n       ".join(tail), "ok" if result.passed else "FAILED")

    if flows := [name for name in names if name in FLOWS]:
        console.print(f"the leader was killed {await run_flows(flows, options.kill_every, report)} times")
    for name in names:
        if name not in FLOWS:
            report(await run_standalone(name, options, partial(show, name)))
    passed = sum(result.passed for result in results)
    console.print(f"{passed} of {len(results)} passed")
    return passed == len(results)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.redis_suites.libraries",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"names: {', '.join(_NAMES)}",
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="checks to run, or 'light' for just the flows (default: all)"
    )
    parser.add_argument(
        "--kill-every", type=float, default=0.0, metavar="S", help="seconds between leader kills (default: never)"
    )
    parser.add_argument(
        "--jobs", type=between(10, 10**7), default=20_000, help="jobs per load test (default: %(default)s)"
    )
    parser.add_argument(
        "--rounds", type=between(1, 100), default=3, help=f"rounds of {_SPEED_TEST} (default: %(default)s)"
    )
    arguments = parser.parse_args()
    names = list(FLOWS) if arguments.names == ["light"] else arguments.names or _NAMES
    if unknown := set(names) - set(_NAMES):
        parser.error(f"unknown names: {', '.join(sorted(unknown))} (see --help)")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    try:
        return not asyncio.run(run(names, arguments, console))
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130


if __name__ == "__main__":
    sys.exit(main())
