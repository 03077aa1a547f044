"""`python -m bench costly`: how many of its sequential puts does a key keep beside one costly key?

Three nodes and a gateway run all the time. For each case, the puts are counted first alone, and then while another
process repeats costly requests with another access key.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console
from rich.table import Table

import kvstore
from bench.cluster import Cluster, environment
from bench.processes import Server, wait_until
from bench.redis_gateway import start_gateway
from kvstore.protocol.model import ANYBODY, Block, Put, RunCommands, SetAccess
from kvstore.protocol.secret import hash_of
from kvstore.redis.reply import encode

SHARE_MIN = 1 / 3
"""The part of its throughput that a key keeps beside any one other key. That is promised."""
_SECRET = "secret-of-all-keys-of-this-benchmark"
_CASES = {
    "union": "SUNIONSTORE of 2 x 20,000 members, through the gateway",
    "reader": "40 SINTERCARD as one write, by a key that may only read",
    "channels": "80 PUBSUB CHANNELS *x with 50,000 channels (the puts are SETs at this gateway)",
    "scans": "counts of 20,000 records, 12 at a time",
    "flood": "puts, 2,000 at a time",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--window", type=float, default=10.0, help="seconds for each figure (default: %(default)s)")
    parser.add_argument("--cases", default=",".join(_CASES), help="some of %(default)s")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure and print. Return 1 if a key keeps less than promised, otherwise 0. Raises BenchError."""
    table, shares = Table("the costly key repeats", "puts alone", "beside it", "kept"), []
    with contextlib.ExitStack() as ends:
        scratch = Path(ends.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-")))
        cluster = Cluster([])
        ends.callback(cluster.stop)
        cluster.start(scratch)
        _fill(cluster)
        port, endpoints = start_gateway(cluster, scratch, ends), ",".join(cluster.endpoints)
        kv = ends.enter_context(kvstore.connect_sync(f"kvstore://other:{_SECRET}@{endpoints}"))
        redis = _redis(port, "other", ends)
        for case in options.cases.split(","):
            put = (lambda: redis(b"SET k v", 1)) if case == "channels" else (lambda: kv.put(b"k", b"v"))
            alone = _per_second(put, options.window / 2)
            log = scratch / f"{case}.log"
            command = [sys.executable, "-m", __name__, case, endpoints, str(port)]
            costly = Server("the costly client", command, log, environment=environment())
            ends.callback(costly.stop)
            wait_until("the costly client", lambda log=log: log.read_text() or None, [costly])  # type: ignore[misc]
            beside = _per_second(put, options.window)
            costly.check()
            costly.stop()
            _per_second(put, options.window / 2)  # the nodes still have requests of the costly client
            shares.append(beside / alone)
            table.add_row(_CASES[case], f"{alone:,.0f}/s", f"{beside:,.0f}/s", f"{shares[-1]:.2f}")
    console.print(table)
    return int(min(shares) < SHARE_MIN)


def _fill(cluster: Cluster) -> None:
    everything, secret = (b"",), hash_of(_SECRET)
    cluster.prepare([SetAccess(ANYBODY, True, admin=True), SetAccess("reader", True, everything, secret=secret)])
    cluster.prepare(SetAccess(name, True, everything, everything, secret=secret) for name in ("other", "costly"))
    cluster.prepare(Put(b"record/%d" % number, b"") for number in range(20_000))
    for key in (b"a", b"b"):
        members = [b"%b%d" % (key, number) for number in range(20_000)]
        cluster.prepare([RunCommands(b"redis/", (Block(0, 2, ((b"SADD", key, *members),)),))])


def _per_second(put: Callable[[], object], window_s: float) -> float:
    count, began = 0, time.monotonic()
    while time.monotonic() < began + window_s:
        put()
        count += 1
    return count / (time.monotonic() - began)


def _redis(port: int, name: str, ends: contextlib.ExitStack) -> Callable[[bytes, int], object]:
    """Log in at the gateway. Return a function that sends commands, and waits for this many lines of replies."""
    connection = ends.enter_context(socket.create_connection(("127.0.0.1", port)))
    replies = ends.enter_context(connection.makefile("rb"))

    def ask(commands: bytes, lines: int) -> object:
        connection.sendall(commands + b"\r\n")
        return [replies.readline() for _ in range(lines)]

    ask(f"AUTH {name} {_SECRET}".encode(), 1)
    return ask


async def _be_costly(case: str, endpoints: str, port: int, ends: contextlib.ExitStack) -> None:
    redis = _redis(port, "costly", ends)
    if case == "channels":
        subscribe = encode([b"SUBSCRIBE", *(b"channel%d" % number for number in range(50_000))], 2)
        _redis(port, "costly", ends)(subscribe[:-2], 6 * 50_000)
    reads = RunCommands(b"redis/", (Block(0, 2, ((b"SINTERCARD", b"2", b"a", b"b"),)),) * 40)
    kv = kvstore.connect(f"kvstore://{'reader' if case == 'reader' else 'costly'}:{_SECRET}@{endpoints}")
    print("ready", flush=True)
    while True:
        if case == "union":
            redis(b"SUNIONSTORE c a b", 1)
        elif case == "channels":
            redis(b"\r\n".join([b"PUBSUB CHANNELS *x"] * 80), 80)
        elif case == "reader":
            await asyncio.gather(kv.run_commands(reads, writes=True), return_exceptions=True)
        elif case == "scans":
            await asyncio.gather(
                *[kv.range(b"record/", b"record0", count_only=True) for _ in range(12)], return_exceptions=True
            )
        else:
            await asyncio.gather(*[kv.put(b"flood/%d" % n, b"") for n in range(2000)], return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(_be_costly(sys.argv[1], sys.argv[2], int(sys.argv[3]), contextlib.ExitStack()))
