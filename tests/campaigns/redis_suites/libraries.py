"""Runs programs that use Redis on the gateway: `python -m
tests.campaigns.redis_suites.libraries --kill-every 10 rq celery`.

Each of them is an ordinary use of one library, in a process of its own (`flows/`). With `--kill-every`, the leader dies
again and again, and each program runs until it has seen that. It must go on as if nothing had happened.

`books` is another one: some tens of clients write, and at the end the books must balance (`books/`).

The names with `-load` are job queues under load, each on a cluster of its own with three gateways (`load/`). No job may
be lost, fail, or run twice. `bullmq-speed` compares BullMQ's time through one gateway with that on a Redis server.

`monitoring` checks what `redis_exporter` and `redis-cli --stat` show (`monitoring.py`).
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
from tests.campaigns.redis_suites.flows import FLOWS
from tests.campaigns.redis_suites.killed_cluster import Kills, killed_cluster
from tests.campaigns.redis_suites.load.queues import QUEUES
from tests.campaigns.redis_suites.load.runs import Show, beside_redis, under_load
from tests.campaigns.redis_suites.monitoring import watched_by_tools
from tests.campaigns.redis_suites.packages import Missing, python_with_libraries
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import ROOT

# Each has a database of its own, which is empty when it begins. More would leave too little of a small machine for the
# nodes.
_TOGETHER = 4
_LINES_SHOWN = 60
# How many kills a program sees.
_KILLS = {"books": 5}
_SPEED = "bullmq-speed"
_NAMES = (*FLOWS, "monitoring", *QUEUES, _SPEED)


class Result(Struct, frozen=True):
    """`output` is what the program has printed."""

    name: str
    is_good: bool
    output: str


async def run_flow(python: Path, name: str, port: int, database: int, kills: Kills) -> Result:
    """Run one program until it has seen enough kills."""
    with redis.Redis(port=port, db=database) as client:
        await asyncio.to_thread(client.flushdb)
    process = await asyncio.create_subprocess_exec(
        python, "-m", "tests.campaigns.redis_suites.flows", name, str(port), "--database", str(database),
        cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, start_new_session=True,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    assert process.stdin is not None
    assert process.stdout is not None
    reading = asyncio.create_task(process.stdout.read())
    ended, killed = asyncio.create_task(process.wait()), asyncio.create_task(kills.more(_KILLS.get(name, 1)))
    try:
        await asyncio.wait([ended, killed], return_when=asyncio.FIRST_COMPLETED)
        process.stdin.close()  # this tells the program to end after its present round
        await asyncio.wait([ended], timeout=PATIENCE_S)
    finally:
        killed.cancel()
        with suppress(ProcessLookupError):  # all have ended by themselves
            os.killpg(process.pid, signal.SIGKILL)  # also ends workers that the program has started
    output = (await reading).decode(errors="replace").strip()
    return Result(name, await ended == 0, output)


async def run_flows(names: Sequence[str], kill_every_s: float, report: Callable[[Result], None]) -> int:
    """Run the programs on one cluster, and report each. Return how often the leader was killed."""
    python = await asyncio.to_thread(python_with_libraries)
    waiting = list(names)
    with tempfile.TemporaryDirectory(prefix="kvstore-libraries-") as path:
        async with killed_cluster(Path(path), kill_every_s) as ((port,), kills):

            async def run_next(database: int) -> None:
                while waiting:
                    report(await run_flow(python, waiting.pop(0), port, database, kills))

            await asyncio.gather(*(run_next(database) for database in range(_TOGETHER)))
    return kills.count


async def run_load(name: str, options: argparse.Namespace, show: Show) -> Result:
    """Run a job queue under load, compare its speed, or check the tools for monitoring."""
    try:
        if name == "monitoring":
            return Result(name, *await watched_by_tools())
        if name == _SPEED:
            return Result(name, *await beside_redis(options.jobs, options.rounds, show))
        return Result(name, *await under_load(QUEUES[name], options.jobs, options.kill_every, show))
    except Missing as error:
        return Result(name, False, str(error))


async def run(names: Sequence[str], options: argparse.Namespace, console: Console) -> bool:
    """Run the programs, and print how each has fared. Return whether all work."""
    task = asyncio.current_task()
    assert task is not None, "this is a coroutine"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # so all processes end
    results = list[Result]()

    def show(name: str, text: str, verdict: str = "") -> None:
        console.print(f"{verdict:6} {name:18}", text)

    def report(result: Result) -> None:
        results.append(result)
        lines = result.output.splitlines()
        shown = lines[-1:] if result.is_good else ["", *lines[-_LINES_SHOWN:]]
        show(result.name, "\n       ".join(shown), "ok" if result.is_good else "FAILED")

    if flows := [name for name in names if name in FLOWS]:
        console.print(f"the leader was killed {await run_flows(flows, options.kill_every, report)} times")
    for name in names:
        if name not in FLOWS:
            report(await run_load(name, options, partial(show, name)))
    good = sum(result.is_good for result in results)
    console.print(f"{good} of {len(results)} work")
    return good == len(results)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.redis_suites.libraries",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"names: {', '.join(_NAMES)}",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all; light: those without load")
    parser.add_argument("--kill-every", type=float, default=0.0, metavar="S", help="kill the leader (default: never)")
    parser.add_argument("--jobs", type=between(10, 10**7), default=20_000, help="under load (default: %(default)s)")
    parser.add_argument("--rounds", type=between(1, 100), default=3, help=f"of {_SPEED} (default: %(default)s)")
    arguments = parser.parse_args()
    names = list(FLOWS) if arguments.names == ["light"] else arguments.names or _NAMES
    if unknown := set(names) - set(_NAMES):
        parser.error(f"there is no program {', '.join(sorted(unknown))}; --help lists all of them")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    try:
        return not asyncio.run(run(names, arguments, console))
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130


if __name__ == "__main__":
    sys.exit(main())
