"""`python -m bench redis-sizes`: does the gateway hold with contested keys, large commands and large sorted sets?

It runs on three nodes with one gateway, through redis-py. Each check also fails if there was an election meanwhile.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any

from redis import Redis, RedisError, ResponseError
from rich.console import Console

from bench.arguments import between, some_of
from bench.cluster import Caller, Cluster
from bench.processes import wait_until
from bench.redis_gateway import start_gateway

SHARE_MIN = 0.25
"""The rate of a script beside clients that write its key, as a share of its rate alone. That is promised."""
RANK_RATIO_MAX = 5.0
"""The time for a rank in 100,000 members, divided by that in 1,000. That is promised."""
_PUSHERS = 4
_POP = "return redis.call('LPOP', KEYS[1])"
# The script pops fewer in a second. So the list is never empty, and each run writes.
_JOBS_PER_S = 5_000
_RANKS = 100
# Keys or members that one request prepares.
_TOGETHER = 1_000
# redis-py's default. It also holds for the measured commands.
_TIMEOUT_S = 5.0


class Broken(Exception):
    """A promise does not hold."""


def _connect(port: int, database: int = 0) -> Redis:
    """Return a client that repeats nothing, so that no error stays hidden."""
    return Redis.from_url(f"redis://127.0.0.1:{port}/{database}", socket_timeout=_TIMEOUT_S)


def _parts(size: int) -> Iterator[range]:
    return (range(first, min(first + _TOGETHER, size)) for first in range(0, size, _TOGETHER))


def _expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Broken(f"{what} is {found!s:.80}, and not {wanted!s:.80}")


def _timed(call: Callable[[], Any]) -> tuple[Any, float]:
    """Return the result, and the time in milliseconds."""
    began = time.perf_counter()
    return call(), 1000 * (time.perf_counter() - began)


def _fill_sorted_set(client: Redis, key: str, size: int) -> None:
    for part in _parts(size):
        client.zadd(key, {f"member:{number}": number for number in part})


def _push(port: int, database: int, stop: Event) -> int:
    """Push until `stop` is set. Return how often."""
    pushed = 0
    with _connect(port, database) as client:
        client.incr("pushers")
        # A look at `stop` asks another process. So it is rare.
        while pushed % 20 or not stop.is_set():
            client.rpush("jobs", "job")
            pushed += 1
    return pushed


class Checks:
    """Each check gets an empty database. It returns what it has measured, or raises `Broken` or `RedisError`."""

    def __init__(self, port: int, database: int, window_s: float) -> None:
        self.client = _connect(port, database)
        self._push = partial(_push, port, database)
        self._window_s = window_s

    def _pops_per_second(self) -> float:
        pop, began, pops = self.client.register_script(_POP), time.perf_counter(), 0
        while (passed_s := time.perf_counter() - began) < self._window_s:
            _expect("what the script pops", pop(["jobs"]), b"job")
            pops += 1
        return pops / passed_s

    def script(self) -> str:
        client, context = self.client, multiprocessing.get_context("fork")
        for part in _parts(round(2 * _JOBS_PER_S * self._window_s)):
            client.rpush("jobs", *["job"] * len(part))
        client.eval(_POP, 1, "jobs")  # the first script starts a process
        alone = self._pops_per_second()
        with context.Manager() as manager, ProcessPoolExecutor(_PUSHERS, context) as pool:
            stop = manager.Event()
            pushers = [pool.submit(self._push, stop) for _ in range(_PUSHERS)]
            try:
                wait_until("the clients that push", lambda: client.get("pushers") == b"%d" % _PUSHERS or None)
                disturbed = self._pops_per_second()
            finally:
                stop.set()
            pushed = sum(pusher.result() for pusher in pushers)
        told = (
            f"a script pops {alone:,.0f} times a second alone, and {disturbed:,.0f} times while {_PUSHERS} clients "
            f"push {pushed:,} jobs: a share of {disturbed / alone:.2f} (at least {SHARE_MIN})"
        )
        if disturbed < SHARE_MIN * alone:
            raise Broken(told)
        return told

    def zremrangebyscore(self) -> str:
        _fill_sorted_set(self.client, "dead", 20_000)
        removed, ms = _timed(lambda: self.client.zremrangebyscore("dead", "-inf", "(13000"))
        _expect("the reply", removed, 13_000)
        _expect("the rest", self.client.zrange("dead", 0, -1), [b"member:%d" % n for n in range(13_000, 20_000)])
        return f"ZREMRANGEBYSCORE of 13,000 members: {ms:,.0f} ms"

    def xadd(self) -> str:
        for part in _parts(30_000):
            pipeline = self.client.pipeline(transaction=False)
            for number in part:
                pipeline.xadd("events", {"number": number})
            pipeline.execute()
        _, ms = _timed(lambda: self.client.xadd("events", {"number": 30_000}, maxlen=1_000, approximate=False))
        entries: Any = self.client.xrange("events")
        left = [int(fields[b"number"]) for _, fields in entries]
        _expect("the rest", left, list(range(29_001, 30_001)))
        return f"XADD MAXLEN 1000 on 30,000 entries: {ms:,.0f} ms"

    def sunionstore(self) -> str:
        for turn, part in enumerate(_parts(30_000)):
            self.client.sadd(f"set:{turn % 2}", *part)
        stored, ms = _timed(lambda: self.client.sunionstore("union", ["set:0", "set:1"]))
        _expect("the reply", stored, 30_000)
        _expect("the union", sorted(map(int, self.client.smembers("union"))), list(range(30_000)))
        return f"SUNIONSTORE of 30,000 members: {ms:,.0f} ms"

    def pipeline(self) -> str:
        pipeline = self.client.pipeline()
        for number in range(12_000):
            pipeline.set(f"key:{number}", number)
        replies, ms = _timed(pipeline.execute)
        _expect("the reply", replies, [True] * 12_000)
        _expect("the number of keys", self.client.dbsize(), 12_000)
        return f"a default pipeline (a transaction) of 12,000 commands: {ms:,.0f} ms"

    def values(self) -> str:
        values = {f"key:{number}": b"%010d" % number * 1_000 for number in range(200)}
        pipeline = self.client.pipeline()
        for key, value in values.items():
            pipeline.set(f"other:{key}", value)
        _, pipeline_ms = _timed(pipeline.execute)
        _, ms = _timed(lambda: self.client.mset(values))
        for prefix in ("", "other:"):
            _expect("what MGET returns", self.client.mget([prefix + key for key in values]), list(values.values()))
        return f"200 values of 10 kB: {ms:,.0f} ms with MSET, and {pipeline_ms:,.0f} ms in a transaction"

    def keys(self) -> str:
        for part in _parts(110_000):
            self.client.mset({f"key:{number}": number for number in part})
        found, ms = _timed(self.client.keys)
        _expect("the reply", sorted(found), sorted(b"key:%d" % number for number in range(110_000)))
        return f"KEYS * on 110,000 keys: {ms:,.0f} ms"

    def oversize(self) -> str:
        connection_id = self.client.client_id()
        try:
            self.client.set("large", bytes(7_000_000))
        except ResponseError as error:
            _expect("the id of the connection afterwards", self.client.client_id(), connection_id)
            return f"a value of 7 MB gets an error: {error}"
        raise Broken("a value of 7 MB got no error")

    def rank(self) -> str:
        sizes, told, ratios = (1_000, 100_000), [], []
        for size in sizes:
            _fill_sorted_set(self.client, f"scores:{size}", size)
        for name, ask in (("ZREVRANK", self._ask_rank), ("a page of 10", self._ask_page)):
            # Both sizes are asked in turn, at places from a quarter to three quarters of the set.
            places = [[(size, size // 4 + size * turn // (2 * _RANKS)) for size in sizes] for turn in range(_RANKS)]
            times = [[_timed(partial(ask, *place))[1] for place in pair] for pair in places]
            small, large = map(median, zip(*times, strict=True))
            ratios.append(large / small)
            told.append(f"{name} {large:.2f} ms and {small:.2f} ms, {large / small:.1f} times")
        text = f"in 100,000 members and in 1,000: {'; '.join(told)} (at most {RANK_RATIO_MAX:g})"
        if max(ratios) > RANK_RATIO_MAX:
            raise Broken(text)
        return text

    def _ask_rank(self, size: int, place: int) -> None:
        _expect("the rank", self.client.zrevrank(f"scores:{size}", f"member:{place}"), size - 1 - place)

    def _ask_page(self, size: int, place: int) -> None:
        wanted = [b"member:%d" % number for number in range(place, place + 10)]
        _expect("the page", self.client.zrange(f"scores:{size}", place, place + 9), wanted)


_NAMES = tuple(name for name in vars(Checks) if not name.startswith("_"))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--checks", type=some_of(_NAMES), default=_NAMES, help=f"some of {','.join(_NAMES)}")
    parser.add_argument(
        "--window", type=between(0.5, 60, float), default=5.0, help="seconds for each rate (default: %(default)s)"
    )


def _term(cluster: Cluster) -> int:
    """Return the highest term of the nodes. Each election raises it."""
    terms = []
    for address in cluster.endpoints:
        with contextlib.closing(Caller(address)) as caller:
            caller.hello()
            terms.append(caller.status().term)
    return max(terms)


def run(options: argparse.Namespace, console: Console) -> int:
    """Run the checks and print each. Return 1 if one does not hold, otherwise 0. Raises BenchError."""
    verdicts = []
    with contextlib.ExitStack() as ends:
        scratch = Path(ends.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-")))
        cluster = Cluster([])
        ends.callback(cluster.stop)
        cluster.start(scratch)
        port = start_gateway(cluster, scratch, ends)
        first_term = _term(cluster)
        for database, name in enumerate(options.checks):
            checks, term = Checks(port, database, options.window), _term(cluster)
            try:
                with checks.client:
                    holds, told = True, getattr(checks, name)()
            except (Broken, RedisError) as error:
                holds, told = False, str(error)
            if _term(cluster) != term:
                holds, told = False, f"{told}; there was an election"
            verdicts.append(holds)
            line = f"{'ok' if holds else 'FAILED':6} {name:16} {told}"
            console.print(line, highlight=False, markup=False, soft_wrap=True)
        elections = _term(cluster) - first_term
    console.print(f"{sum(verdicts)} of {len(verdicts)} hold; elections: {elections}", highlight=False)
    return int(elections > 0 or not all(verdicts))
