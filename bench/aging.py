"""`python -m bench aging`: does a request cost more after many deletions, and does the disk shrink?

Two stores of one node each have the same records. One of them has also put and deleted many others. Both get the same
requests in turn, right after the deletions. The cost is the processor time of the node's loop.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from statistics import median

import redis
from rich.console import Console
from rich.table import Table

import kvstore
from bench.arguments import between
from bench.cluster import Cluster, environment, serve_command
from bench.processes import Server, accepts, free_ports, wait_until
from bench.redis_gateway import start_gateway

RATIO_MAX = 3.0
"""The cost of a request after the deletions, divided by its cost on a new store. That is promised."""
# The state of an emptied store, and a log of three segments: its tail of 64 to 96 MiB may lie in three.
DISK_MIB_MAX = 32 + 3 * 64
SHRINKS_WITHIN_S = 300.0
_MIB = 1024 * 1024
_ROUNDS, _REQUESTS = 5, 40
# Records that one request puts or deletes, and the size of the sorted set.
_TOGETHER = 500
# Jobs that stay in the queue with random keys.
_WAITING = 100
_JOB, _CLAIM, _TRIES, _DONE = b"queue/job/", b"queue/claim/", b"queue/tries/", b"queue/done/"


class Store:
    """One node with a gateway, and the cases. `age_…` deletes `_TOGETHER` records. The others are measured."""

    def __init__(self, scratch: Path, ends: contextlib.ExitStack) -> None:
        scratch.mkdir()
        peer_port, port = free_ports(2)
        address, self.directory = f"127.0.0.1:{port}", scratch / "data"
        command = serve_command("n1", self.directory, f"n1=127.0.0.1:{peer_port}/{address}")
        self._node = Server("the node", command, scratch / "node.log", environment=environment())
        ends.callback(self._node.stop)
        wait_until("the node to listen", lambda: accepts(port) or None, [self._node])
        self.kv = ends.enter_context(kvstore.connect_sync(address, timeout_s=60))
        self._lease = ends.enter_context(self.kv.lease(3600))
        self._redis = ends.enter_context(redis.Redis(port=start_gateway(Cluster([address]), scratch, ends)))
        self._numbers, self._chance = count(2), random.Random(1)
        self._add_members()
        self._put([self._random_key() for _ in range(_WAITING)])

    def cost_us(self, request: Callable[[Store], object]) -> float:
        """Return the processor time of the node's loop for one request, in microseconds."""
        began_ns = self._loop_ns()
        for _ in range(_REQUESTS):
            request(self)
        return (self._loop_ns() - began_ns) / _REQUESTS / 1000

    def _loop_ns(self) -> int:
        # Only the main thread: a compaction that runs at the same time is not a cost of these requests.
        return int(Path(f"/proc/{self._node.pid}/schedstat").read_text().split()[0])

    def disk_mib(self) -> float:
        size_bytes = 0
        for path in self.directory.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # a compaction has just removed it
                size_bytes += path.stat().st_blocks * 512
        return size_bytes / _MIB

    def _put(self, keys: list[bytes]) -> None:
        self.kv.txn(success=[kvstore.Put(key, b"job") for key in keys])

    def _put_and_delete(self, keys: list[bytes]) -> None:
        self._put(keys)
        self.kv.txn(success=[kvstore.Delete(key) for key in keys])

    def _random_key(self) -> bytes:
        return b"random/%016x" % self._chance.getrandbits(64)

    def _add_members(self) -> None:
        numbers = [next(self._numbers) for _ in range(_TOGETHER)]
        self._redis.zadd("board", {f"player{number}": number + self._chance.randrange(1000) for number in numbers})

    def age_queue(self) -> None:
        self._put_and_delete([b"jobs/%012d" % next(self._numbers) for _ in range(_TOGETHER)])

    def empty_queue(self) -> object:
        return self.kv.range(prefix=b"jobs/", limit=1)

    def age_random_queue(self) -> None:
        self._put_and_delete([self._random_key() for _ in range(_TOGETHER)])

    def random_queue(self) -> object:
        return self.kv.range(prefix=b"random/", limit=1)

    def age_worker(self) -> None:
        kinds = (_JOB, _CLAIM, _TRIES)
        self._put_and_delete([kinds[at % 3] + b"%d" % next(self._numbers) for at in range(_TOGETHER)])

    def job(self) -> None:
        """Add a job, find it with two scans, claim it and finish it, as a queue does that is written by hand."""
        kv, name = self.kv, b"%d" % next(self._numbers)
        job, claim, tries, done = (prefix + name for prefix in (_JOB, _CLAIM, _TRIES, _DONE))
        kv.txn([kvstore.absent(job), kvstore.absent(done)], [kvstore.Put(job, b""), kvstore.Delete(b"queue/failed/")])
        list(kv.scan(prefix=_CLAIM, keys_only=True))
        found = next(kv.scan(prefix=_JOB))
        claimed = kv.txn(
            [kvstore.unchanged(job, found.mod_revision), kvstore.absent(claim)],
            [kvstore.Put(claim, b"", lease=self._lease.id), kvstore.Add(tries, 1), kvstore.Range(tries)],
        )
        kv.txn(
            [kvstore.unchanged(claim, claimed.revision)],
            [*(kvstore.Delete(key) for key in (job, claim, tries)), kvstore.Put(done, name)],
        )

    def age_board(self) -> None:
        self._add_members()
        self._redis.zremrangebyrank("board", 0, -_TOGETHER - 1)

    def top_ten(self) -> object:
        return self._redis.zrevrange("board", 0, 9), self._redis.zrange("board", 0, 9)


_CASES: dict[str, tuple[Callable[[Store], None], Callable[[Store], object]]] = {
    "first job of an empty queue": (Store.age_queue, Store.empty_queue),
    f"first of {_WAITING} jobs with random keys": (Store.age_random_queue, Store.random_queue),
    "a job of a queue with claims": (Store.age_worker, Store.job),
    f"top and bottom ten of a sorted set of {_TOGETHER}": (Store.age_board, Store.top_ten),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--deletions",
        type=between(_TOGETHER, 100_000_000),
        nargs="+",
        default=[10_000, 100_000, 1_000_000],
        help="measure each case after each of these numbers of deletions (default: %(default)s)",
    )
    parser.add_argument(
        "--size", type=between(0, 8192), default=1024, help="MiB to fill and delete; 0: none (default: %(default)s)"
    )


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure and print. Return 1 if a cost is above `RATIO_MAX`, or the disk does not shrink. Raises BenchError."""
    table = Table("request", "deletions", "new store, µs", "after the deletions, µs", "ratio")
    is_met = True
    with contextlib.ExitStack() as ends:
        scratch = Path(ends.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-")))
        with contextlib.ExitStack() as both:
            new, aged = Store(scratch / "new", both), Store(scratch / "aged", both)
            for name, deletions, new_us, aged_us in _costs(new, aged, sorted(options.deletions), console):
                is_met &= aged_us <= RATIO_MAX * new_us
                table.add_row(name, f"{deletions:,}", f"{new_us:,.0f}", f"{aged_us:,.0f}", f"{aged_us / new_us:.2f}")
        shutil.rmtree(scratch / "aged")
        console.print(table)
        if options.size:
            is_met &= _disk_shrinks(Store(scratch / "full", ends), options.size, console)
    promise = f"at most {RATIO_MAX:g} times the cost of a new store, and at most {DISK_MIB_MAX} MiB on an emptied disk"
    console.print(f"{'Met' if is_met else 'Not met'}: {promise}.", highlight=False)
    return 0 if is_met else 1


def _costs(new: Store, aged: Store, steps: list[int], console: Console) -> Iterator[tuple[str, int, float, float]]:
    """Yield the case, the deletions so far, and the median microseconds on the new and on the aged store."""
    for name, (age, request) in _CASES.items():
        deleted = 0
        for deletions in steps:
            while deleted < deletions:
                age(aged)
                deleted += _TOGETHER
                if deleted % 250_000 == 0 and deleted < deletions:
                    console.print(f"{name}: {deleted:,} of {deletions:,} deletions", highlight=False)
            rounds = [(new.cost_us(request), aged.cost_us(request)) for _ in range(_ROUNDS)]
            new_us, aged_us = (median(costs) for costs in zip(*rounds, strict=True))
            console.print(f"{name}: {aged_us / new_us:.2f} times after {deleted:,} deletions", highlight=False)
            yield name, deleted, new_us, aged_us


def _disk_shrinks(store: Store, size_mib: int, console: Console) -> bool:
    """Fill the store, delete all, compact, and return whether its directory becomes small in time."""
    console.print(f"disk: {store.disk_mib():,.0f} MiB when new. Writing {size_mib:,} MiB", highlight=False)
    value = random.randbytes(_MIB // 64)
    for part in range(size_mib):
        store.kv.txn(success=[kvstore.Put(b"data/%06d/%02d" % (part, at), value) for at in range(64)])
    console.print(f"disk: {store.disk_mib():,.0f} MiB when full. Deleting all", highlight=False)
    revision = max(store.kv.delete_prefix(b"data/%06d/" % part).revision for part in range(size_mib))
    store.kv.compact(revision)
    began = time.monotonic()
    while store.disk_mib() > DISK_MIB_MAX and time.monotonic() < began + SHRINKS_WITHIN_S:
        time.sleep(0.5)
    left_mib, took_s = store.disk_mib(), time.monotonic() - began
    console.print(f"disk: {left_mib:,.0f} MiB, {took_s:.0f} s after the history was compacted", highlight=False)
    return left_mib <= DISK_MIB_MAX
