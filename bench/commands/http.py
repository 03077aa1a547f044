"""`python -m bench http`: our services, and other services for the same work, under the same HTTP load.

Each round starts every system anew, one at a time: our order service, its peer, our user service, its peers. Every
system has two processes on the same cores, and serves 64 connections of wrk. Every response's status is checked. After
the orders, the store must have given out one item from stock for each response, otherwise the run fails.
"""

from __future__ import annotations

import argparse
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

from bench.commands import report
from bench.common import machine
from bench.common.arguments import absolute
from bench.common.results import BenchError, Measurement, Report
from bench.peers.web import fastapi, flask
from bench.web import people
from bench.web.people import People
from bench.web.shop import OurService
from bench.web.websystem import SKU, WebSystem, Workload
from bench.web.wrk import Wrk
from services.shared.auth.tokens import Audience

OURS = "kvstore's services (3 nodes)"
CONNECTIONS = 64
# Tokens are valid for 600 s. A round measures five systems, and starting each takes some more seconds.
_WINDOW_MAX_S = 60.0
# Each process verifies each token once, then remembers it (services/shared/auth/tokens.py says how many). With a
# thousand users, both processes know all tokens when the warm-up ends. So the window measures the normal state.
_USERS_MAX = 8000
_SCRIPT = Path(__file__).with_name("http.lua")
_PEERS: dict[str, Callable[[], list[WebSystem]]] = {
    "fastapi": lambda: [fastapi.FastApi()],
    "flask": lambda: [flask.Flask(worker_class) for worker_class in flask.WORKER_CLASSES],
}


class Options(Struct, frozen=True, kw_only=True):
    """The options of the command line."""

    peers: tuple[str, ...]
    rounds: int = 3
    window_s: float = 10.0
    warmup_s: float = 2.0
    users: int = 1000
    scratch: Path | None = None
    json: Path | None = None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true", help="windows of 4 s instead of 10")
    parser.add_argument("--peers", default=",".join(_PEERS), help="some of %(default)s; or none")
    parser.add_argument(
        "--rounds", type=int, default=3, help="how often each system is measured (default: %(default)s)"
    )
    parser.add_argument("--window", type=float, help="seconds measured for every system")
    parser.add_argument("--users", type=int, default=1000, help="customers that send requests (default: %(default)s)")
    parser.add_argument(
        "--scratch", type=absolute, help="directory for the data; its disk is measured (default: temporary)"
    )
    parser.add_argument("--json", type=Path, help="also write all results to this file")


def options_of(arguments: argparse.Namespace) -> Options:
    """Return the chosen options. Raises ValueError if they are not possible."""
    options = Options(
        peers=() if arguments.peers == "none" else tuple(arguments.peers.split(",")),
        rounds=arguments.rounds,
        window_s=arguments.window or (4.0 if arguments.quick else 10.0),
        warmup_s=1.0 if arguments.quick else 2.0,
        users=arguments.users,
        scratch=arguments.scratch,
        json=arguments.json,
    )
    if options.rounds < 1 or not 1 <= options.users <= _USERS_MAX or not 1 <= options.window_s <= _WINDOW_MAX_S:
        raise ValueError(
            f"rounds must be at least 1, users 1 to {_USERS_MAX}, and a window 1 to {_WINDOW_MAX_S:.0f} seconds"
        )
    unknown = [name for name in options.peers if name not in _PEERS]
    if unknown:
        raise ValueError(f"no such peer: {', '.join(unknown)}; there are {', '.join(_PEERS)}, and `none`")
    return options


def run(options: Options, console: Console) -> Report:
    """Measure and print. Raises BenchError if a system is not installed, a request is refused or a process ends."""
    wrk = Wrk("wrk")
    systems: list[WebSystem] = [OurService(OURS, Workload.ORDERS), OurService(OURS, Workload.USERS)]
    systems += [system for name in options.peers for system in _PEERS[name]()]
    # Systems with the same workload are measured one after the other, ours first.
    systems.sort(key=lambda system: list(Workload).index(system.workload))
    started = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name)
        os.chmod(scratch, 0o711)  # PostgreSQL runs as another user, and must reach its own directory below this one
        described = machine.describe(scratch)
        measurements = tuple(_rounds(systems, options, wrk, scratch, console))
    result = Report(
        machine=described,
        command=report.command_line(sys.argv[1:]),
        started=started,
        window_s=options.window_s,
        warmup_s=options.warmup_s,
        generator_ceiling=(),
        measurements=measurements,
    )
    report.show(result, console, ours=OURS)
    if options.json is not None:
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(result), indent=2) + b"\n")
        console.print(f"written to {options.json}")
    return result


def _rounds(
    systems: Sequence[WebSystem], options: Options, wrk: Wrk, scratch: Path, console: Console
) -> Iterator[Measurement]:
    """Yield the measurement of each system in each round."""
    for turn in range(options.rounds):
        directory = scratch / f"round-{turn}"
        directory.mkdir(mode=0o711)
        everyone = people.make(options.users)
        for number, system in enumerate(systems):
            below = directory / str(number)
            below.mkdir()
            with ExitStack() as stack:
                stack.callback(system.stop)
                system.start(below, everyone)
                one = measure(system, everyone, options, wrk, below)
            console.print(
                f"{time.strftime('%H:%M:%S')} round {turn + 1}: {one.system}, {one.workload}: "
                f"{one.per_second:,.0f}/s, p50 {one.p50_ms or 0:.2f} ms",
                highlight=False,
                style="dim",
            )
            yield msgspec.structs.replace(one, round=turn)


def measure(system: WebSystem, everyone: People, options: Options, wrk: Wrk, scratch: Path) -> Measurement:
    """Load a running system and return the figures. Raises BenchError."""
    customers = scratch / "customers"
    everyone.write(customers, Audience.USERS if system.workload is Workload.USERS else Audience.SERVICES)
    who = f"{system.name}, {system.workload}"

    def arguments() -> list[str]:
        if system.workload is Workload.USERS:
            return ["user", str(customers)]
        # Two runs of wrk must not use the same Idempotency-Key. wrk adds a number of 12 digits to this, which gives the
        # length of a UUID.
        return ["order", str(customers), SKU, secrets.token_hex(12)]

    taken_before = system.taken()
    warmup = wrk.load(who, system.url, _SCRIPT, arguments(), CONNECTIONS, options.warmup_s)
    before, busy_before, tool_before = system.cpu_seconds(), machine.busy_seconds(), machine.tools_seconds()
    result = wrk.load(who, system.url, _SCRIPT, arguments(), CONNECTIONS, options.window_s)
    after, busy, tool = system.cpu_seconds(), machine.busy_seconds(), machine.tools_seconds()
    system.check()
    if system.workload is Workload.ORDERS:
        check_taken(who, system.taken() - taken_before, warmup.requests + result.requests)
    seconds, count = result.duration_us / 1e6, result.requests
    used = {part: spent - before[part] for part, spent in after.items()}
    used["generator"] = tool - tool_before
    return Measurement(
        system=system.name,
        workload=system.workload,
        connections=CONNECTIONS,
        seconds=seconds,
        operations=count,
        per_second=count / seconds,
        p50_ms=result.p50_us / 1e3,
        p99_ms=result.p99_us / 1e3,
        p999_ms=result.p999_us / 1e3,
        cpu_us_per_op={part: spent * 1e6 / count for part, spent in used.items()},
        others_cores=max(0.0, busy - busy_before - sum(used.values())) / seconds,
    )


def check_taken(who: str, taken: int, answered: int) -> None:
    """Raise BenchError unless each accepted order took one unit from stock.

    Up to `2 * CONNECTIONS` more may be taken: by orders that were in flight when wrk ended, in the warm-up and
    in the window.
    """
    if not answered <= taken <= answered + 2 * CONNECTIONS:
        raise BenchError(f"{who}: {answered} orders got the status 201, but {taken} were taken from stock")
