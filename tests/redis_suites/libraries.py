"""Runs programs that use Redis on the gateway: `python -m tests.redis_suites.libraries --kill-every 10 rq celery`.

Each of them is an ordinary use of one library, in a process of its own (`flows/`). With `--kill-every`, the leader dies
again and again, and each program runs until it has seen that. It must go on as if nothing had happened.

`books` is another one: some tens of clients write, and at the end the books must balance (`books/`).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import redis
from msgspec import Struct
from rich.console import Console

from tests.cluster.harness import ROOT
from tests.patience import PATIENCE_S
from tests.redis_suites.flows import FLOWS
from tests.redis_suites.killed_cluster import Kills, killed_cluster
from tests.redis_suites.packages import python_with_libraries

# Each has a database of its own, which is empty when it begins. More would leave too little of a small machine for the
# nodes.
_TOGETHER = 4
_LINES_SHOWN = 30
# How many kills a program sees.
_KILLS = {"books": 5}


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
        python, "-m", "tests.redis_suites.flows", name, str(port), "--database", str(database),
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


async def run(path: Path, names: Sequence[str], kill_every_s: float, console: Console) -> list[Result]:
    """Run the programs, and print how each has fared. Returns the results in the order in which they came."""
    task = asyncio.current_task()
    assert task is not None, "this is a coroutine"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # so all processes end
    python = await asyncio.to_thread(python_with_libraries)
    waiting, results = list(names), list[Result]()
    async with killed_cluster(path, kill_every_s) as (port, kills):

        async def run_next(database: int) -> None:
            while waiting:
                result = await run_flow(python, waiting.pop(0), port, database, kills)
                results.append(result)
                lines = result.output.splitlines()
                shown = lines[-1:] if result.is_good else ["", *lines[-_LINES_SHOWN:]]
                console.print(f"{'ok' if result.is_good else 'FAILED':6} {result.name:18}", "\n       ".join(shown))

        await asyncio.gather(*(run_next(database) for database in range(_TOGETHER)))
        good = sum(result.is_good for result in results)
        console.print(f"{good} of {len(results)} work; the leader was killed {kills.count} times")
    return results


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.redis_suites.libraries",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"names: {', '.join(FLOWS)}",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all")
    parser.add_argument("--kill-every", type=float, default=0.0, metavar="S", help="kill the leader (default: never)")
    arguments = parser.parse_args()
    names = arguments.names or list(FLOWS)
    if unknown := set(names) - FLOWS.keys():
        parser.error(f"there is no program {', '.join(sorted(unknown))}; --help lists all of them")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    with tempfile.TemporaryDirectory(prefix="kvstore-libraries-") as path:
        try:
            results = asyncio.run(run(Path(path), names, arguments.kill_every, console))
        except (KeyboardInterrupt, asyncio.CancelledError):
            return 130
    return not all(result.is_good for result in results)


if __name__ == "__main__":
    sys.exit(main())
